//! The prefix cache's eviction policy. It identifies prefixes by their page keys, and is independent of how they are
//! stored.
//!
//! [`Retention`] remembers recent *chats*: the pages of each one's latest request, and the positions at which its next
//! prompt is likely to diverge. A request that continues a chat replaces it, so a tool loop of any length counts once.
//!
//! A prompt resumes from the last [`Point`] before it diverges. The cost of evicting a point is therefore the number of
//! tokens since the previous point, times the chance that a prompt would resume from it. A store evicts the point with
//! the lowest cost per unit of memory freed.

use super::requests::Turns;

/// The most tokens between two points of a chat, as long as memory allows.
pub(super) const STRIDE: usize = 256;
/// The next turn may render this many of a prompt's last tokens differently, such as the assistant's header or an
/// opening `<think>`.
pub const PROMPT_MARGIN: usize = 16;
/// The most chats tracked, which bounds the cost of an eviction. It is four times a node's limit on concurrent
/// requests.
const CHATS_MAX: usize = 128;

// The weights here and in `Outlook::likely_forks` are estimates, checked on the traces in `admission`'s tests.
/// The relative likelihood that a prompt diverges somewhere other than at a likely fork. Such positions are modelled as
/// a uniform distribution plus one that peaks at the prompt's end, each with this weight.
const ANYWHERE: f64 = 0.1;
/// A chat's weight falls to a quarter once this many others are more recent.
const RECENT_CHATS: f64 = 2.0;

/// The end of a prefix from which a session can resume. Points are ordered by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Point {
    /// In tokens, a nonzero multiple of the page size.
    pub(super) position: usize,
    /// The key of the page that ends there.
    pub(super) key: u64,
}

/// The positions at which other prompts are likely to diverge from a session.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Forks {
    /// The position at which the session diverged from the prefix cache.
    pub(super) cached: usize,
    pub(super) prompt_end: usize,
    pub(super) turns: Turns,
}

impl Forks {
    /// The length of the part of the prompt that the next turn repeats.
    pub(super) fn repeated(self) -> usize {
        self.prompt_end.saturating_sub(PROMPT_MARGIN)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChatId(u64);

#[derive(Debug)]
struct Chat {
    id: ChatId,
    /// The keys of its cached pages, in order.
    keys: Vec<u64>,
    forks: Forks,
    /// The forks of the chat's first request.
    first: Forks,
    is_running: bool,
    /// The request that [rewrote](Sequel::Rewrites) this chat.
    rewritten_by: Option<ChatId>,
}

/// How a prompt continues a chat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sequel {
    /// The prompt starts with the chat's previous prompt.
    Extends,
    /// The prompt has a new user message, and diverges after the previous user message. It may be a side question
    /// during a tool loop, so the old chat is kept until a later request continues the new prompt.
    Rewrites,
}

/// The facts about a chat that predict its next prompt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outlook {
    pub(super) forks: Forks,
    /// The forks of the chat's first request.
    pub(super) first: Forks,
    /// The end of its cached pages, in tokens.
    pub(super) end: usize,
}

impl Outlook {
    /// The positions at which the next prompt is likely to diverge, each with its relative likelihood.
    fn likely_forks(&self) -> [(usize, f64); 7] {
        let Turns { system_end, user_start, user_end } = self.forks.turns;
        [
            // The next turn keeps the reply, or rewrites it.
            (self.end, 0.5),
            (self.forks.repeated(), 0.5),
            // The user writes again, and the template drops the reasoning since the last message.
            (if user_end > 0 { user_end } else { self.first.repeated() }, 0.25),
            // A new chat shares the system prompt, or whatever this one shared with an earlier chat.
            (system_end, 0.25),
            (self.first.cached, 0.25),
            // The last message or the last step is replaced.
            (user_start, 0.1),
            (self.forks.cached, 0.05),
        ]
    }

    /// The cumulative distribution of [`ANYWHERE`] at `position`. It has a constant offset, so use only differences.
    fn anywhere_before(&self, position: usize) -> f64 {
        let end = self.forks.prompt_end;
        let length = end.max(self.end);
        let near_end = STRIDE as f64 / (STRIDE + end.saturating_sub(position)) as f64;
        ANYWHERE * (position.min(length) as f64 / length as f64 + near_end)
    }

    /// The expected prefill tokens that each of the chat's points saves, weighted by the chat's recency. `positions`
    /// ascend.
    pub(super) fn savings(self, age: usize, positions: &[usize]) -> impl Iterator<Item = f64> {
        let forks = self.likely_forks();
        positions.iter().enumerate().map(move |(index, &position)| {
            let previous = positions[..index].last().copied().unwrap_or(0);
            let next = positions.get(index + 1).copied().unwrap_or(usize::MAX);
            // A prompt that diverges between this point and the next resumes from this one.
            let served = forks.iter().filter(|(fork, _)| (position..next).contains(fork));
            let mut weight: f64 = served.map(|(_, weight)| weight).sum();
            // Other positions count only if evicting the point would leave a gap longer than the stride.
            if next - previous > STRIDE {
                weight += self.anywhere_before(next) - self.anywhere_before(position);
            }
            Chat::weight(age) * weight * (position - previous) as f64
        })
    }
}

impl Chat {
    fn outlook(&self, page_tokens: usize) -> Outlook {
        Outlook { forks: self.forks, first: self.first, end: self.keys.len() * page_tokens }
    }

    /// A chat's weight by recency. `age` is the number of chats used since, not a time or a request count, so waiting
    /// for a sub-agent ages a chat by one.
    fn weight(age: usize) -> f64 {
        (1.0 + age as f64 / RECENT_CHATS).powi(-2)
    }

    /// Classifies a prompt that starts with the pages of `keys`. Returns `None` if it does not continue this chat.
    fn sequel(&self, keys: &[u64], next: Forks, page_tokens: usize) -> Option<Sequel> {
        let Forks { prompt_end, turns, .. } = self.forks;
        // A match must extend past the prefix that this chat shares with others, such as the system prompt.
        let shared = turns.system_end.max(self.first.cached) / page_tokens;
        let agrees_until = |position: usize| {
            let pages = position / page_tokens;
            pages > shared && keys.get(pages - 1).is_some_and(|key| self.keys.get(pages - 1) == Some(key))
        };
        if next.prompt_end > prompt_end && agrees_until(self.forks.repeated()) {
            return Some(Sequel::Extends);
        }
        (next.turns.user_start > turns.user_end && agrees_until(turns.user_end)).then_some(Sequel::Rewrites)
    }
}

#[derive(Debug)]
pub(super) struct Retention {
    page_tokens: usize,
    /// Most recently used first.
    chats: Vec<Chat>,
    opened: u64,
}

impl Retention {
    pub(super) fn new(page_tokens: usize) -> Self {
        Self { page_tokens, chats: Vec::new(), opened: 0 }
    }

    /// Starts a request whose prompt begins with the pages of `keys`. Also returns the keys of the chats that it
    /// replaces.
    pub(super) fn open(&mut self, keys: Vec<u64>, forks: Forks) -> (ChatId, Vec<u64>) {
        self.opened += 1;
        let id = ChatId(self.opened);
        let mut sequels = Vec::new();
        for chat in self.chats.iter().filter(|chat| !chat.is_running) {
            if let Some(sequel) = chat.sequel(&keys, forks, self.page_tokens) {
                sequels.push((chat.id, sequel));
            }
        }
        let sequel_of = |id: ChatId| sequels.iter().find(|(chat, _)| *chat == id).map(|(_, sequel)| *sequel);
        let mut first = forks;
        let mut dropped = Vec::new();
        self.chats.retain_mut(|chat| {
            let Some(sequel) = sequel_of(chat.id) else { return true };
            first = chat.first;
            let is_replaced = match sequel {
                Sequel::Extends => true,
                // A rewritten chat is replaced once a prompt also continues the request that rewrote it.
                Sequel::Rewrites => {
                    let earlier_rewrite = chat.rewritten_by.replace(id);
                    earlier_rewrite.and_then(sequel_of).is_some()
                }
            };
            if is_replaced {
                dropped.append(&mut chat.keys);
            }
            !is_replaced
        });
        self.chats.insert(0, Chat { id, keys, forks, first, is_running: true, rewritten_by: None });
        (id, dropped)
    }

    /// Sets the key of a running chat's page `index`, and returns the keys that this replaces. An unchanged key
    /// replaces itself. If the key has changed, all later keys are removed too.
    pub(super) fn extend(&mut self, id: ChatId, index: usize, key: u64) -> Vec<u64> {
        let age = self.age(id);
        let keys = &mut self.chats[age].keys;
        if keys.get(index) == Some(&key) { vec![key] } else { keys.splice(index.., [key]).collect() }
    }

    /// Records a further prompt in a running chat's session.
    pub(super) fn set_forks(&mut self, id: ChatId, forks: Forks) {
        let age = self.age(id);
        self.chats[age].forks = forks;
    }

    /// Ends a request. Forgets evicted pages and surplus chats, and returns their keys.
    pub(super) fn close(&mut self, id: ChatId, is_cached: impl Fn(u64) -> bool) -> Vec<u64> {
        let age = self.age(id);
        let mut dropped = Vec::new();
        // Make it the most recently used chat.
        self.chats[..=age].rotate_right(1);
        self.chats[0].is_running = false;
        for chat in self.chats.iter_mut().filter(|chat| !chat.is_running) {
            let cached = chat.keys.partition_point(|key| is_cached(*key));
            dropped.extend(chat.keys.drain(cached..));
        }
        self.chats.retain(|chat| chat.is_running || !chat.keys.is_empty());
        if self.chats.len() > CHATS_MAX {
            // Forget the ended chat with the fewest pages, weighted by recency.
            let ended = self.chats.iter().enumerate().filter(|(_, chat)| !chat.is_running);
            let values = ended.map(|(age, chat)| (age, Chat::weight(age) * chat.keys.len() as f64));
            if let Some((age, _)) = values.min_by(|(_, a), (_, b)| a.total_cmp(b)) {
                dropped.extend(self.chats.remove(age).keys);
            }
        }
        dropped
    }

    /// The keys of a running chat's pages.
    pub(super) fn keys(&self, id: ChatId) -> &[u64] {
        &self.chats[self.age(id)].keys
    }

    /// The page boundaries within its prompt at which a running chat should have points.
    pub(super) fn wanted(&self, id: ChatId) -> [usize; 6] {
        let [_reply_end, forks @ ..] = self.chats[self.age(id)].outlook(self.page_tokens).likely_forks();
        forks.map(|(position, _)| position - position % self.page_tokens)
    }

    /// The point to evict, with its expected savings per unit of memory. `points` lists all of a store's points in
    /// order, each with the memory that its eviction frees, or `None` if it cannot be evicted.
    pub(super) fn cheapest(&self, points: &[(Point, Option<usize>)]) -> Option<(Point, f64)> {
        let mut savings = vec![0.0_f64; points.len()];
        let page_tokens = self.page_tokens;
        for (age, chat) in self.chats.iter().enumerate() {
            let is_own = |point: &Point| chat.keys.get(point.position / page_tokens - 1) == Some(&point.key);
            let own = points.iter().zip(&mut savings).filter(|((point, _), _)| is_own(point));
            let (positions, sums): (Vec<_>, Vec<_>) = own.map(|((point, _), sum)| (point.position, sum)).unzip();
            for (sum, saving) in sums.into_iter().zip(chat.outlook(page_tokens).savings(age, &positions)) {
                *sum += saving;
            }
        }
        let values = points.iter().zip(savings);
        let values = values.filter_map(|(&(point, size), saving)| Some((point, saving / size? as f64)));
        values.min_by(|(_, a), (_, b)| a.total_cmp(b))
    }

    fn age(&self, id: ChatId) -> usize {
        self.chats.iter().position(|chat| chat.id == id).expect("a running chat is never forgotten")
    }
}

#[cfg(test)]
mod tests;
