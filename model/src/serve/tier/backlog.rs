//! Decides which chat is written next, and whether a resume point is worth its bytes. Does no I/O.
//!
//! Pages are written once, but every turn of a chat has new resume points, of 63 MiB each in Qwen3.6. Writing them all
//! would wear the disk, so a large point that saves few tokens is deferred, and usually replaced by the next turn's.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use coel_kernels::tally::{Tallied, Tally};

use crate::serve::pools::PageChain;

/// A chat counts as paused after this long without a request.
const PAUSE: Duration = Duration::from_secs(60);
/// A chat is written completely once it has been paused for this long, so that a later crash loses nothing of it.
const DEFERRAL_MAX: Duration = Duration::from_secs(3600);
/// The most chats in the backlog: twice a node's limit on concurrent requests.
const CHATS_MAX: usize = 64;
/// The most tokens in the backlog, which take 9 MiB. It allows for `CHATS_MAX` contexts of
/// the default size.
const TOKENS_MAX: usize = 2 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    Routine,
    /// The chat has paused, or is about to be evicted.
    Paused,
    /// The pools are about to be emptied, or the chat has been idle for a long time.
    Last,
}

impl Urgency {
    /// The minimum number of prefill tokens that a resume point of `bytes` must save to be written. For Qwen3.6 at
    /// `Routine` urgency, this is about a minute of prefill on a CPU.
    pub(super) fn gain_min(self, bytes: usize) -> usize {
        match self {
            Self::Routine => bytes / (32 << 10),
            Self::Paused => bytes / (256 << 10),
            Self::Last => 0,
        }
    }
}

struct Chat {
    chain: PageChain,
    _tokens: Tally,
    /// The Unix time of its last use. An `Instant` may not advance while the machine sleeps.
    used_ms: u64,
    pauses_at: Instant,
    /// The urgency with which it was last written. `None`, which compares below any urgency, until its first write.
    served: Option<Urgency>,
    is_hastened: bool,
    /// Whether a later prompt continues this chat. That prompt's session then protects the pages from eviction.
    is_continued: bool,
}

impl Chat {
    fn urgency(&self, flushes: bool, now: Instant) -> Urgency {
        if flushes || self.pauses_at + DEFERRAL_MAX <= now {
            Urgency::Last
        } else if self.is_hastened || self.pauses_at <= now {
            Urgency::Paused
        } else {
            Urgency::Routine
        }
    }

    /// Whether nothing protects its pages from eviction, and it has not yet been written as a paused chat.
    fn is_at_risk(&self) -> bool {
        !self.is_continued && self.served < Some(Urgency::Paused)
    }

    /// The number of leading pages that the chat's next prompt will repeat. `None` if they cover only the system
    /// prompt, which other chats share.
    fn repeated_pages(&self, page_tokens: usize) -> Option<usize> {
        let pages = (self.chain.forks.repeated() / page_tokens).min(self.chain.numbers.len());
        (pages * page_tokens > self.chain.forks.turns.system_end).then_some(pages)
    }

    /// Whether `next` contains all of this chat's pages, or is the next turn of a chat that has been written once.
    fn is_replaced_by(&self, next: &PageChain, page_tokens: usize) -> bool {
        let repeats = |pages: usize| next.numbers.starts_with(&self.chain.numbers[..pages]);
        let is_next_turn = self.served.is_some() && next.forks.prompt_end > self.chain.forks.prompt_end;
        repeats(self.chain.numbers.len()) || (is_next_turn && self.repeated_pages(page_tokens).is_some_and(repeats))
    }
}

/// The chats that are not fully written.
pub(super) struct Backlog {
    page_tokens: usize,
    /// Most recent first.
    chats: VecDeque<Chat>,
}

impl Backlog {
    pub(super) fn new(page_tokens: usize) -> Self {
        Self { page_tokens, chats: VecDeque::new() }
    }

    pub(super) fn clear(&mut self) {
        self.chats.clear();
    }

    pub(super) fn extend(&mut self, chains: Vec<PageChain>, now: Instant, used_ms: u64) {
        for chain in chains {
            self.chats.retain(|chat| !chat.is_replaced_by(&chain, self.page_tokens));
            // Drop the oldest chats, so that the new one fits within both limits.
            self.chats.truncate(CHATS_MAX - 1);
            let mut tokens = chain.tokens.len();
            self.chats.retain(|chat| {
                tokens += chat.chain.tokens.len();
                tokens <= TOKENS_MAX
            });
            let pauses_at = now + PAUSE;
            self.chats.push_front(Chat {
                _tokens: Tally::new(Tallied::PromptCache, size_of_val(&chain.tokens[..])),
                chain,
                used_ms,
                pauses_at,
                served: None,
                is_hastened: false,
                is_continued: false,
            });
        }
    }

    pub(super) fn note_prompt(&mut self, tokens: &[u32]) {
        for chat in &mut self.chats {
            let repeated = chat.repeated_pages(self.page_tokens).map(|pages| pages * self.page_tokens);
            chat.is_continued |= repeated.is_some_and(|end| tokens.starts_with(&chat.chain.tokens[..end]));
        }
    }

    /// An upper bound on the number of pages whose eviction would lose data that is not on disk yet.
    pub(super) fn pages_at_risk(&self) -> usize {
        self.chats.iter().filter(|chat| chat.is_at_risk()).map(|chat| chat.chain.numbers.len()).sum()
    }

    /// Treats the chats with [pages at risk](Self::pages_at_risk) as paused.
    pub(super) fn hasten(&mut self) {
        self.chats.iter_mut().filter(|chat| chat.is_at_risk()).for_each(|chat| chat.is_hastened = true);
    }

    /// Calls `write` with the most recent chat that is due, and the time of its last use. The chat stays in the backlog
    /// if `write` reports that it deferred a resume point.
    pub(super) fn serve<T>(
        &mut self,
        flushes: bool,
        now: Instant,
        write: impl FnOnce(&PageChain, Urgency, u64) -> (T, bool),
    ) -> Option<T> {
        let index = self.chats.iter().position(|chat| chat.served < Some(chat.urgency(flushes, now)))?;
        let chat = &mut self.chats[index];
        let urgency = chat.urgency(flushes, now);
        chat.served = Some(urgency);
        let (written, has_deferred) = write(&chat.chain, urgency, chat.used_ms);
        if !has_deferred || urgency == Urgency::Last {
            self.chats.remove(index);
        }
        Some(written)
    }

    /// The time at which a chat's urgency next rises.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let delay = |chat: &Chat| if chat.served < Some(Urgency::Paused) { Duration::ZERO } else { DEFERRAL_MAX };
        self.chats.iter().map(|chat| chat.pauses_at + delay(chat)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::retention::Forks;

    /// A page chain with one token per page: `prompt`, then a reply that no later prompt repeats.
    fn chain(prompt: std::ops::Range<u32>) -> PageChain {
        let forks = Forks { prompt_end: prompt.len(), ..Forks::default() };
        let tokens = Vec::from_iter(prompt.chain([9999]));
        PageChain {
            numbers: tokens.iter().copied().map(u64::from).collect(),
            keys: vec![0; tokens.len()],
            tokens,
            forks,
        }
    }

    fn due(backlog: &mut Backlog, flushes: bool, now: Instant) -> Vec<(usize, Urgency)> {
        let defer = |chain: &PageChain, urgency, _: u64| ((chain.forks.prompt_end, urgency), true);
        std::iter::from_fn(|| backlog.serve(flushes, now, defer)).collect()
    }

    #[test]
    fn only_the_last_turn_of_a_chat_has_its_deferred_points_written() {
        let (mut backlog, now) = (Backlog::new(1), Instant::now());
        for prompt in [0..100, 500..550, 0..200] {
            backlog.extend(vec![chain(prompt.clone())], now, 0);
            assert_eq!(due(&mut backlog, false, now), [(prompt.len(), Urgency::Routine)]);
        }
        backlog.note_prompt(&chain(0..300).tokens);
        assert_eq!(backlog.pages_at_risk(), 51, "a chat does not evict itself");
        backlog.hasten();
        assert_eq!(due(&mut backlog, false, now), [(50, Urgency::Paused)]);
        assert_eq!((backlog.pages_at_risk(), backlog.deadline()), (0, Some(now + PAUSE)));
        assert_eq!(due(&mut backlog, false, now + PAUSE), [(200, Urgency::Paused)]);
        let idle_at = now + PAUSE + DEFERRAL_MAX;
        assert_eq!(backlog.deadline(), Some(idle_at));
        assert_eq!(due(&mut backlog, false, idle_at), [(200, Urgency::Last), (50, Urgency::Last)]);
        backlog.extend(vec![chain(700..730)], idle_at, 0);
        assert_eq!(due(&mut backlog, true, idle_at), [(30, Urgency::Last)]);
        assert_eq!(backlog.deadline(), None);
    }

    #[test]
    fn long_chats_displace_the_oldest_ones() {
        let (mut backlog, now) = (Backlog::new(1), Instant::now());
        for first in 0..3 {
            backlog.extend(vec![chain(first..TOKENS_MAX as u32 / 2 - 1)], now, first.into());
        }
        assert_eq!(Vec::from_iter(backlog.chats.iter().map(|chat| chat.used_ms)), [2, 1]);
    }

    #[test]
    fn a_flush_reports_each_chats_own_last_use() {
        let (mut backlog, now) = (Backlog::new(1), Instant::now());
        backlog.extend(vec![chain(0..100)], now, 1_000);
        backlog.extend(vec![chain(500..550)], now + PAUSE, 61_000);
        let flushed = std::iter::from_fn(|| backlog.serve(true, now + DEFERRAL_MAX, |_, _, used_ms| (used_ms, false)));
        assert_eq!(Vec::from_iter(flushed), [61_000, 1_000]);
    }
}
