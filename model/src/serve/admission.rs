//! Admission control and preemption for the paged KV cache. Does no I/O.
//!
//! [`Admission`] tracks each session's tokens and KV pages. Pages are allocated as a session grows, not reserved for
//! its capacity.
//!
//! - Sessions are admitted in FIFO order, with pages for their tokens plus [`HEADROOM_TOKENS`], starting from the
//!   longest cached prefix.
//! - A session waits for a prefix that another is prefilling, if that saves at least half of its own prefill.
//! - A session may overtake one that waits for pages only by reserving its full capacity. A waiting session is
//!   overtaken at most [`PASSES_MAX`] times.
//! - When pages run out, the youngest session that can still grow is preempted, or else the youngest of all. The oldest
//!   is never preempted, so it always finishes. A session is never preempted while it is in a batch.
//! - A preempted session keeps its queue position, and recomputes whatever is no longer cached.
//! - A page enters the prefix cache once its rows and all earlier ones were computed under a known expert
//!   *arrangement*, which identifies the kernel class and precision of every expert.
//!
//! Sliding-window layers have smaller pools, in which a session holds its window and one batch of rows. After every
//! batch, a long request releases the pages that left its window and allocates new ones. If none is free, it waits or
//! preempts like any session that grows.
//!
//! With recurrent layers, admission also needs state slots, which a session holds as long as its pages (`state_pool`).
//!
//! Operations that cannot be undone, such as caching a page, are deferred for unverified draft tokens (`drafts`).
//!
//! On the stages of a pipeline, requests are ordered by their priority instead of their age, and a session waits
//! instead of preempting itself (`stages`).
//!
//! A prefix on disk is restored into the pages of an admitted session (`storing`).
//!
//! Invariants: a page has one writer, and is read-only once cached; a session keeps its pages while it is in a batch.
//! The module is independent of the device and of the caller.

use std::{collections::BTreeMap, mem};

use coel_kernels::images::ImageLayout;

use super::{
    ids::{RequestId, SessionId},
    lineage::{Input, Keys},
    pages::{Pages, pages_for},
    pools::{Found, PageChain, Pools, Shortage},
    requests::Terms,
    results::Origin,
    state_pool::Pass,
};
use crate::nn::{kv_cache::WindowPages, window::Window};

mod drafts;
mod long;
mod sequence;
mod stages;
mod storing;

use sequence::{Pending, Sequence, Tail};
pub(crate) use stages::{Held, Role};
pub(super) use storing::Query;

/// Extra tokens allocated at admission, so that a session does not need another page immediately.
pub const HEADROOM_TOKENS: usize = 64;
/// The most sessions that may overtake one that waits for pages.
pub const PASSES_MAX: usize = 32;

/// A request to append tokens to a session.
#[derive(Debug)]
pub struct Request {
    pub id: RequestId,
    pub session: SessionId,
    /// The session's maximum length, in tokens.
    pub capacity: usize,
    /// Length of the prefix to keep. Later tokens are discarded.
    pub past: usize,
    /// Tokens to append after `past`.
    pub tokens: Vec<u32>,
    /// Outputs are needed for every row, not only the last.
    pub every_row: bool,
}

/// An admitted request, ready to be scheduled.
#[derive(Debug, PartialEq, Eq)]
pub struct Start {
    pub request: RequestId,
    pub session: SessionId,
    pub rows: usize,
    /// Tokens of the request that were found in the prefix cache.
    pub cached: usize,
    /// Kernel classes and precisions that computed the cached pages.
    pub origin: Origin,
}

/// Updates for the scheduler.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub start: Vec<Start>,
    /// Preempted requests, which are queued again.
    pub stop: Vec<RequestId>,
}

/// A session's next chunk, with its position and page table.
#[derive(Debug, PartialEq, Eq)]
pub struct Rows {
    pub tokens: Vec<u32>,
    pub past: usize,
    pub pages: Vec<u32>,
    /// Whether the chunk completes the request.
    pub last: bool,
}

/// The sessions of an engine and their pages.
#[derive(Debug)]
pub struct Admission {
    pages: Pools,
    keys: Keys,
    role: Role,
    /// The page chains of removed and preempted sessions, for the disk tier. `None` without one.
    chains: Option<Vec<PageChain>>,
    /// See [`hold_entries`](Self::hold_entries).
    holds_entries: bool,
    evicted: Vec<RequestId>,
    sequences: BTreeMap<SessionId, Sequence>,
    /// Whether [`admit`](Self::admit) needs to run again.
    changed: bool,
    /// Counts releases of pages or queue positions. Admission is retried only after it changes.
    releases: u64,
    preempted: u64,
}

impl Admission {
    #[cfg(test)]
    pub fn new(kv_tokens: usize, page_tokens: usize) -> Self {
        Self::with_windows(kv_tokens, page_tokens, &[])
    }

    /// One pool for full attention, and one for each of `windows`.
    pub(crate) fn with_windows(kv_tokens: usize, page_tokens: usize, windows: &[Window]) -> Self {
        let pages = Pools::new(kv_tokens, page_tokens, windows.iter().copied());
        Self {
            pages,
            keys: Keys::default(),
            role: Role::Whole,
            chains: None,
            holds_entries: false,
            evicted: Vec::new(),
            sequences: BTreeMap::new(),
            changed: false,
            releases: 1,
            preempted: 0,
        }
    }

    /// Limits the sessions of a later [`with_state`](Self::with_state).
    pub(crate) fn with_state_limit(self, sessions_max: Option<usize>) -> Self {
        Self { pages: self.pages.with_state_limit(sessions_max), ..self }
    }

    /// Adds state slots for recurrent layers if `has_state` is set.
    pub(crate) fn with_state(self, has_state: bool) -> Self {
        Self { pages: self.pages.with_state(has_state), ..self }
    }

    pub(crate) fn with_keys(self, keys: Keys) -> Self {
        Self { keys, ..self }
    }

    /// The pool of the layers with full attention.
    pub fn pages(&self) -> &Pages<Origin> {
        self.pages.full()
    }

    /// Whether [`admit`](Self::admit) may be able to start a request.
    pub fn has_changed(&self) -> bool {
        self.changed
    }

    /// Requests that wait for pages.
    pub fn waiting(&self) -> usize {
        self.sequences.values().filter(|sequence| sequence.waits()).count()
    }

    /// The total number of preemptions.
    pub fn preempted(&self) -> u64 {
        self.preempted
    }

    /// Queues a request. It replaces the session's previous one, which must have ended or been cancelled.
    #[cfg(test)]
    pub fn ask(&mut self, request: Request) {
        self.ask_with(request, Terms::LOCAL);
    }

    pub(crate) fn ask_with(&mut self, request: Request, terms: Terms) {
        let Request { id, session, capacity, past, tokens, every_row } = request;
        assert!(
            !tokens.is_empty() && past + tokens.len() <= capacity,
            "a request must be non-empty and fit its capacity"
        );
        let sequence = self.sequences.entry(session).or_default();
        sequence.capacity = capacity;
        sequence.priority = terms.priority;
        sequence.is_memory_only |= !terms.is_stored;
        sequence.owner = terms.owner;
        let input = Some((past, tokens));
        sequence.request = Some(Pending {
            id,
            input,
            past,
            terms,
            every_row,
            started: false,
            starts: 0,
            has_entered: false,
            outgrew_shared: false,
        });
        self.changed = true;
    }

    /// Sets the images of a session that has a request. They must be the same for all its requests.
    pub(crate) fn set_images(&mut self, session: SessionId, images: ImageLayout) {
        self.sequences.entry(session).and_modify(|sequence| sequence.images = images);
    }

    pub(crate) fn images(&self, session: SessionId) -> &ImageLayout {
        &self.sequences[&session].images
    }

    /// Removes a failed or cancelled request.
    pub fn cancel(&mut self, session: SessionId, request: RequestId) {
        let Some(sequence) = self.sequences.get_mut(&session) else { return };
        let cancelled = sequence.request.take_if(|pending| pending.id == request);
        if cancelled.is_some() {
            self.note_release();
        }
    }

    /// Frees a session, after its current batch if it is in one.
    pub fn close(&mut self, session: SessionId) {
        match self.sequences.get_mut(&session) {
            Some(sequence) if sequence.in_batch => sequence.closed = true,
            Some(_) => self.remove(session),
            None => {}
        }
    }

    /// Clears all pages and requests. Sessions keep their tokens.
    pub fn reset(&mut self) {
        self.pages = self.pages.resized(self.kv_tokens());
        self.sequences.retain(|_, sequence| !sequence.closed);
        for sequence in self.sequences.values_mut() {
            let capacity = sequence.capacity;
            let tokens = mem::take(&mut sequence.tokens);
            let images = mem::take(&mut sequence.images);
            let Sequence { owner, is_memory_only, .. } = *sequence;
            *sequence = Sequence { capacity, tokens, images, owner, is_memory_only, ..Sequence::default() };
        }
    }

    /// Replaces the pool with an empty one. No session may be in a batch. Returns the started requests, which are
    /// queued again.
    pub(crate) fn replace_pool(&mut self, kv_tokens: usize) -> Vec<RequestId> {
        let stop = self.preempt_all();
        self.pages = self.pages.resized(kv_tokens);
        stop
    }

    fn preempt_all(&mut self) -> Vec<RequestId> {
        let mut sequences = mem::take(&mut self.sequences);
        let mut stop = Vec::new();
        for sequence in sequences.values_mut() {
            if sequence.has_pages() {
                self.preempt(sequence, &mut stop);
            }
            sequence.arrangements.clear();
            sequence.matched.clear();
        }
        self.sequences = sequences;
        self.note_release();
        stop
    }

    /// Pool capacity in tokens.
    pub(crate) fn kv_tokens(&self) -> usize {
        self.pages().total() * self.pages.page_tokens()
    }

    /// Allocates pages to waiting requests. `arrangement` returns the id of the current expert arrangement.
    pub fn admit(&mut self, arrangement: impl FnOnce() -> u64) -> Changes {
        let mut changes = Changes::default();
        if !mem::take(&mut self.changed) {
            return changes;
        }
        let arrangement = arrangement();
        let waiting = self.sequences.iter().filter(|(_, sequence)| sequence.waits() && !sequence.in_batch);
        let mut waiting: Vec<_> = waiting.map(|(id, sequence)| (sequence.priority, *id)).collect();
        waiting.sort_unstable();
        // The sessions ahead in the queue that did not get their pages.
        let mut earlier = Vec::new();
        for (_, id) in waiting {
            // Reinserted below. Nothing in between closes a session.
            let Some(mut sequence) = self.sequences.remove(&id) else { continue };
            self.take_tokens(&mut sequence);
            if !self.can_continue(&mut sequence) {
                self.sequences.insert(id, sequence);
                continue;
            }
            // A session either enters, starting from the prefix cache, or grows the pages that it has.
            let enters = sequence.only_cached || !sequence.has_pages();
            if enters && self.holds_entries {
                self.sequences.insert(id, sequence);
                continue;
            }
            let waits_for_prefix = !sequence.has_pages() && self.is_being_computed(&sequence);
            if waits_for_prefix {
                self.sequences.insert(id, sequence);
                continue;
            }
            let origin = if enters {
                self.enter(&mut sequence, arrangement, &earlier)
            } else {
                let has_grown = self.grow_or_preempt(id, &mut sequence, &mut changes.stop);
                has_grown.then(Origin::default)
            };
            if origin.is_none() {
                earlier.push(id);
            }
            if let (Some(origin), Some(request)) = (origin, &mut sequence.request) {
                // Cache hits count only on a request's first start.
                let cached = if request.starts > 0 { 0 } else { sequence.stored.saturating_sub(request.past) };
                request.started = true;
                request.starts += 1;
                request.has_entered = enters;
                let rows = sequence.tokens.len() - sequence.stored;
                changes.start.push(Start { request: request.id, session: id, rows, cached, origin });
            }
            self.sequences.insert(id, sequence);
        }
        changes
    }

    /// Returns two counts for a session that has just taken `cached` tokens from the prefix cache: the tokens that were
    /// computed under an earlier precision plan, and the further tokens that matched but had no resume point.
    pub(crate) fn imperfect_hits(&self, session: SessionId, cached: usize) -> (usize, usize) {
        let Sequence { arrangements, usable, matched, stored, .. } = &self.sequences[&session];
        let page_tokens = self.pages.page_tokens();
        let taken = arrangements.iter().rev().take(pages_for(cached, page_tokens));
        let current_key = usable.first();
        let under_earlier_plan = taken.filter(|key| Some(*key) != current_key).count() * page_tokens;
        let without_resume_point = (matched.len() * page_tokens).saturating_sub(*stored);
        (under_earlier_plan.min(cached), without_resume_point)
    }

    /// The number of a session's next `rows` that go into one chunk. Recurrent state can be saved only where a chunk
    /// ends, so the chunk may be shortened.
    pub(crate) fn chunk_rows(&self, session: SessionId, rows: usize) -> usize {
        let sequence = &self.sequences[&session];
        let rows = match sequence.floor {
            Some(floor) if sequence.table.has_state() => {
                // Rows from `floor` on may be rolled back, so they go into a chunk of their own.
                if sequence.stored >= floor {
                    return rows;
                }
                rows.min(floor - sequence.stored)
            }
            _ => rows,
        };
        if !sequence.takes_snapshots() {
            return rows;
        }
        let end = sequence.stored + rows;
        let length = sequence.tokens.len();
        let forks = sequence.forks(self.pages.page_tokens());
        self.pages.chunk_end(&sequence.table, end, length, forks) - sequence.stored
    }

    /// Returns a session's next `rows` rows and marks it as in a batch.
    pub fn take_rows(&mut self, session: SessionId, rows: usize) -> Rows {
        let sequence = self.sequences.get_mut(&session).expect("the session has a request");
        sequence.in_batch = true;
        let past = sequence.stored;
        let end = sequence.stored + rows;
        let has_drafts = sequence.floor.is_some_and(|floor| end > floor);
        let pass = if has_drafts { Pass::Tentative } else { Pass::Final(sequence.forks(self.pages.page_tokens())) };
        self.pages.begin(&mut sequence.table, past..end, pass);
        let tokens = sequence.tokens[past..end].to_vec();
        Rows { tokens, past, pages: sequence.table.pages().to_vec(), last: end == sequence.tokens.len() }
    }

    /// The window pages and state slots for the rows that were just [taken](Self::take_rows).
    pub(crate) fn window_pages(&self, session: SessionId) -> WindowPages {
        self.sequences[&session].table.window_pages()
    }

    /// Up to `count` tokens before the rows that were just [taken](Self::take_rows).
    pub(crate) fn history(&self, session: SessionId, count: usize) -> &[u32] {
        let Sequence { tokens, stored, .. } = &self.sequences[&session];
        &tokens[stored.saturating_sub(count)..*stored]
    }

    /// Whether the session's request waits for pages. A started request may have to wait again after
    /// [`computed`](Self::computed), if its sliding window needs new pages.
    pub(crate) fn waits(&self, session: SessionId) -> bool {
        self.sequences.get(&session).is_some_and(Sequence::waits)
    }

    /// The youngest idle session that must give up its pages to a blocked request.
    ///
    /// Only shortages of window pages or state slots count, unless `any_pool` is set. No session yields to a request
    /// with a higher `priority` value.
    pub(crate) fn idle_blocker(&self, any_pool: bool) -> Option<SessionId> {
        let counts = |shortage| any_pool || shortage != Shortage::Full;
        let ranked = || self.sequences.iter().map(|(id, sequence)| ((sequence.priority, *id), sequence));
        let blocked = ranked().filter(|(_, sequence)| sequence.waits() && sequence.shortage.is_some_and(counts));
        let oldest = blocked.map(|(rank, _)| rank).min()?;
        let (oldest_priority, _) = oldest;
        let holders = ranked().filter(|(_, sequence)| sequence.has_pages() && !sequence.in_batch);
        let yielding = holders.filter(|(rank, sequence)| match &sequence.request {
            None => sequence.priority >= oldest_priority,
            Some(request) => !request.started && *rank > oldest,
        });
        yielding.map(|(rank, _)| rank).max().map(|(_, id)| id)
    }

    /// Preempts an [`idle_blocker`](Self::idle_blocker). Returns its request, if that had begun.
    pub(crate) fn preempt_idle(&mut self, session: SessionId) -> Vec<RequestId> {
        let mut stop = Vec::new();
        if let Some(mut sequence) = self.sequences.remove(&session) {
            self.preempt(&mut sequence, &mut stop);
            self.sequences.insert(session, sequence);
        }
        stop
    }

    /// Records that a batch computed `rows` of the session. `by` is the expert arrangement, if it did not change during
    /// the batch.
    pub fn computed(&mut self, session: SessionId, rows: usize, by: Option<(u64, Origin)>) {
        let Some(sequence) = self.sequences.get_mut(&session) else { return };
        let cacheable = if sequence.upstream == Input::UNCACHEABLE { None } else { by };
        let keyed = cacheable.and_then(|(arrangement, origin)| {
            let own = self.keys.page_key(sequence.upstream, arrangement);
            let stored_keys = sequence.stored_keys(self.pages.page_tokens())?;
            let key = self.keys.join(stored_keys.chain([own]))?;
            Some((key, origin))
        });
        sequence.stored += rows;
        sequence.tail = match (mem::take(&mut sequence.tail), keyed) {
            (Tail::Empty, Some((key, origin))) => Tail::Of(key, origin),
            (Tail::Of(_, mut origin), Some((key, more))) => {
                origin.add(&more);
                Tail::Of(key, origin)
            }
            _ => Tail::Mixed,
        };
        sequence.cache_pages(&mut self.pages);
        self.pages.end(&mut sequence.table, sequence.stored);
        let settled = sequence.settled();
        if sequence.stored == sequence.tokens.len() {
            // The window slides only at the next request, so that this batch's rows can be rolled back without
            // recomputing.
            sequence.request.take_if(|request| request.started);
        } else if let Some(request) = &mut sequence.request
            && request.started
        {
            let has_slid = self.pages.slide(&mut sequence.table, settled);
            if has_slid {
                // Without new window pages, the request waits again.
                request.started = self.pages.grow(&mut sequence.table, 0).is_ok();
                self.note_release();
            }
        }
        self.left_batch(session);
    }

    /// Marks the session's batch as ended, successfully or not.
    pub fn left_batch(&mut self, session: SessionId) {
        let Some(sequence) = self.sequences.get_mut(&session) else { return };
        sequence.in_batch = false;
        self.pages.discard_snapshots(&mut sequence.table);
        self.pages.discard_ring(&mut sequence.table, sequence.stored);
        self.changed = true;
        if sequence.closed {
            self.remove(session);
        }
    }

    fn remove(&mut self, session: SessionId) {
        if let Some(mut sequence) = self.sequences.remove(&session) {
            sequence.cache_pages(&mut self.pages);
            self.record_chain(&sequence);
            self.pages.cut(&mut sequence.table, 0);
            self.note_release();
        }
    }

    /// Makes waiting sessions retry admission.
    fn note_release(&mut self) {
        self.releases += 1;
        self.changed = true;
    }

    /// Truncates the session to its request's `past` and appends the request's tokens.
    fn take_tokens(&mut self, sequence: &mut Sequence) {
        let Some(request) = &mut sequence.request else { return };
        let Some((past, tokens)) = request.input.take() else { return };
        let Terms { upstream, cache_end, floor, turns, .. } = request.terms;
        sequence.upstream = upstream;
        sequence.cache_end = cache_end;
        sequence.floor = floor;
        sequence.turns = turns;
        self.truncate(sequence, past);
        sequence.cache_pages(&mut self.pages);
        sequence.tokens.extend(tokens);
    }

    /// Truncates a session to `past` tokens. The KV cache may keep fewer.
    fn truncate(&mut self, sequence: &mut Sequence, past: usize) {
        let page_tokens = self.pages.page_tokens();
        if sequence.stored > past {
            // If a window or recurrent state has moved beyond `past`, no rows are kept. The session is then readmitted
            // from the prefix cache.
            sequence.stored = self.pages.roll_back(&mut sequence.table, past);
            self.note_release();
        }
        let kept = if sequence.has_pages() { sequence.stored } else { past };
        sequence.arrangements.truncate(kept / page_tokens);
        if sequence.stored == sequence.arrangements.len() * page_tokens {
            // No rows remain beyond the cached pages.
            sequence.tail = Tail::Empty;
        }
        sequence.tokens.truncate(past);
    }

    /// Whether another session is prefilling a cacheable prefix that covers at least half of this one's remaining
    /// tokens.
    fn is_being_computed(&self, sequence: &Sequence) -> bool {
        let page_tokens = self.pages.page_tokens();
        let reusable = sequence.reusable();
        let own = sequence.cache_tokens(page_tokens);
        let computing = |other: &&Sequence| {
            let wants_pages = |request: &Pending| request.started && !request.every_row;
            let is_alike = other.upstream == sequence.upstream && other.upstream != Input::UNCACHEABLE;
            other.request.as_ref().is_some_and(wants_pages) && other.tail != Tail::Mixed && is_alike
        };
        self.sequences.values().filter(computing).any(|other| {
            let others = other.cache_tokens(page_tokens);
            let pages = own[..reusable].chunks_exact(page_tokens).zip(others.chunks_exact(page_tokens));
            let common = pages.take_while(|(own, others)| own == others).count() * page_tokens;
            if common <= other.stored {
                return false;
            }
            let saved = common - other.stored;
            let remaining = sequence.tokens.len() - other.stored;
            2 * saved >= remaining
        })
    }

    /// Admits a session that has no pages or only cached ones, if pages and queue order allow. Returns the origin of
    /// its cached pages.
    fn enter(&mut self, sequence: &mut Sequence, arrangement: u64, earlier: &[SessionId]) -> Option<Origin> {
        let has_tried_since_release = sequence.tried == self.releases;
        if has_tried_since_release {
            return None;
        }
        sequence.tried = self.releases;
        sequence.shortage = None;
        let passes = earlier.iter().filter_map(|id| self.sequences.get(id)).map(|earlier| earlier.passes);
        if passes.max().is_some_and(|most| most >= PASSES_MAX) {
            return None;
        }
        let length = sequence.tokens.len();
        let page_tokens = self.pages.page_tokens();
        // A session that overtakes others reserves its full capacity.
        let needed =
            if earlier.is_empty() { length.max(sequence.expected) + HEADROOM_TOKENS } else { sequence.capacity };
        let request = sequence.request.as_ref()?;
        if request.outgrew_shared && !self.pages.fits_unshared(pages_for(length, page_tokens)) {
            sequence.shortage = Some(Shortage::Window);
            return None;
        }
        let reusable = sequence.cacheable(sequence.reusable());
        let is_resumed = sequence.has_pages();
        let known = &sequence.arrangements;
        sequence.usable = self.keys.usable(sequence.upstream, arrangement);
        let Found { tables: mut table, origin, arrangements, matched } = if is_resumed {
            Found { tables: mem::take(&mut sequence.table), arrangements: known.clone(), ..Found::default() }
        } else {
            self.pages.find(&sequence.cache_tokens(page_tokens)[..reusable], known, &sequence.usable)
        };
        // Keep the longer match that `resume` found for the whole prompt: a stage is admitted with only its first
        // chunk.
        let searched_whole_prompt = sequence.expected <= length && !is_resumed;
        if searched_whole_prompt || !sequence.matched.starts_with(&matched) {
            sequence.matched = matched;
        }
        let found_pages = table.pages().len();
        let forks = sequence.forks(page_tokens);
        // The pool may have shrunk below the session's capacity.
        let needed = needed.min(sequence.capacity).min(self.kv_tokens().max(length));
        self.pages.set_chunk_rows(&mut table, sequence.whole_rows());
        if let Err(shortage) = self.pages.admit(&mut table, pages_for(needed, page_tokens), &sequence.matched, forks) {
            sequence.shortage = Some(shortage);
            if is_resumed {
                sequence.table = table;
            } else {
                self.pages.cut(&mut table, 0);
            }
            return None;
        }
        sequence.arrangements = arrangements;
        sequence.only_cached = false;
        sequence.table = table;
        sequence.stored = found_pages * page_tokens;
        sequence.tail = Tail::Empty;
        sequence.passes = 0;
        for id in earlier {
            self.sequences.entry(*id).and_modify(|earlier| earlier.passes += 1);
        }
        Some(origin)
    }

    /// Grows an admitted session's page table, preempting if necessary. Returns whether it succeeded.
    fn grow_or_preempt(&mut self, id: SessionId, sequence: &mut Sequence, stop: &mut Vec<RequestId>) -> bool {
        let needed = pages_for(sequence.tokens.len(), self.pages.page_tokens());
        let settled = sequence.settled();
        if self.pages.slide(&mut sequence.table, settled) {
            self.note_release();
        }
        // Ranks order sessions by age: the lowest is the oldest.
        let rank = (sequence.priority, id);
        sequence.shortage = None;
        while let Err(shortage) = self.pages.grow(&mut sequence.table, needed) {
            let holders = || self.sequences.iter().filter(|(_, other)| other.has_pages());
            let others = || holders().map(|(id, other)| ((other.priority, *id), other));
            let oldest_other = others().map(|(other_rank, _)| other_rank).min();
            let is_oldest = oldest_other.is_none_or(|other_rank| other_rank > rank);
            let may_grow =
                |other: &Sequence| other.table.pages().len() < pages_for(other.capacity, self.pages.page_tokens());
            // The oldest session of all is never preempted.
            let candidates = others().filter(|(other_rank, _)| is_oldest || Some(*other_rank) != oldest_other);
            // Sessions that can still grow are preempted first, and among equals the youngest.
            let victim = candidates.max_by_key(|(other_rank, other)| (may_grow(other), *other_rank));
            // This session is growing, so it is chosen before any that cannot grow or is older.
            let must_yield =
                !is_oldest && victim.is_none_or(|(other_rank, other)| !may_grow(other) || other_rank < rank);
            if must_yield {
                // In a pipeline, other stages may need its rows, so it waits instead. Older sessions preempt it when
                // they need its pages.
                if self.role != Role::Whole {
                    sequence.shortage = Some(shortage);
                    return false;
                }
                self.preempt(sequence, stop);
                if let Some(request) = &mut sequence.request {
                    request.outgrew_shared |= shortage == Shortage::Window;
                }
                return false;
            }
            let Some(((_, victim_id), victim)) = victim else { return false };
            if victim.in_batch {
                // The victim is preempted once its batch ends.
                return false;
            }
            let Some(mut victim) = self.sequences.remove(&victim_id) else { return false };
            self.preempt(&mut victim, stop);
            self.sequences.insert(victim_id, victim);
        }
        sequence.passes = 0;
        true
    }

    /// Frees all pages of a session that is in no batch, and requeues its request.
    fn preempt(&mut self, sequence: &mut Sequence, stop: &mut Vec<RequestId>) {
        self.record_chain(sequence);
        sequence.release(&mut self.pages);
        self.note_release();
        self.preempted += 1;
        // A request that was waiting for window pages loses its partial results too.
        if let Some(request) = sequence.request.as_mut().filter(|request| request.starts > 0) {
            request.started = false;
            stop.push(request.id);
        }
    }
}

#[cfg(test)]
mod tests;
