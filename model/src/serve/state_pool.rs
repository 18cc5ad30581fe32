//! Allocates slots for recurrent state, and caches snapshots of it. Does no I/O.
//!
//! Recurrent state cannot be truncated, and a step that overwrote it could not be repeated. A batch therefore reads a
//! session's committed slot and writes a second one, which is [committed](StatePool::commit) only if the batch
//! succeeds. Until the next batch begins, the first slot can still undo that batch.
//!
//! A batch with drafts is *tentative*, and commits nothing. Its inputs to the recurrence go into a
//! [journal](crate::nn::journal), from which later batches replay the accepted rows.
//!
//! A slot that is committed at the end of a cached page becomes a *snapshot*, under the key of that page. It is never
//! written again, and any session with the same prefix can continue from it. Slots are large, so only a few snapshots
//! are kept, and *minor* ones tend to be evicted before *major* ones:
//!
//! | Snapshot | Rank | Serves |
//! |---|---|---|
//! | shortly before the end of a prompt | major | the next turn, if the template rewrites the reply; a repeated prompt |
//! | where a prompt diverges from the prefix cache | major | a shared system prompt |
//! | a session's latest | minor, and major once the session ends | the next turn, if the template keeps the reply; failover |
//! | one every [`STRIDE`] tokens, [thinned](StatePool::thin) later | minor | a prefix that ends anywhere else |

use std::ops::Range;

use coel_common::slots::StateSlots;

/// The most tokens between two snapshots of a session, as long as enough slots are free.
const STRIDE: usize = 256;
/// The next turn may render this many of a prompt's last tokens differently, such as the assistant's header or an
/// opening `<think>`.
const PROMPT_MARGIN: usize = 16;
/// Cutting a chunk for a snapshot costs one more pass over the weights, so it has to save at least this many tokens.
const GAIN_MIN: usize = 64;
/// Minor snapshots are evicted first while they exceed `1 / MINOR_SHARE` of the unused slots.
const MINOR_SHARE: usize = 3;

#[derive(Clone, Copy, Debug)]
struct Snapshot {
    /// The [key](super::pages::Pages::cached) of the full-pool page that ends at this state's position.
    key: u64,
    is_major: bool,
    used_at: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// Reference count. Only a snapshot is in several tables.
    tables: u32,
    /// References from tables that are not [running](StateTable::is_running).
    waiting: u32,
    snapshot: Option<Snapshot>,
}

/// A weak reference to a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    key: u64,
    position: usize,
}

/// The positions at which other prompts are likely to diverge from a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forks {
    /// The position at which the session diverged from the prefix cache.
    pub(super) cached: usize,
    pub(super) prompt_end: usize,
}

impl Forks {
    /// The starts of the pages from which those prompts would continue.
    pub(super) fn positions(self, page_tokens: usize) -> [usize; 2] {
        [self.cached, self.prompt_end.saturating_sub(PROMPT_MARGIN) / page_tokens * page_tokens]
    }
}

/// The kind of pass that writes a slot.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pass {
    Final(Forks),
    Tentative,
    /// Accepted rows from the journal.
    Replay,
}

/// A session's slots.
#[derive(Debug, Default)]
pub(super) struct StateTable {
    /// Whether two slots are reserved for the session. Until then, it holds at most the snapshot that it found in the
    /// cache.
    is_running: bool,
    /// The number of tokens that `committed` covers.
    position: usize,
    /// The slot with the committed state. `None` at position 0.
    committed: Option<u32>,
    /// The slot that the session's current batch writes, or else the one that its latest batch read.
    other: Option<u32>,
    /// Start position of its latest batch, while that batch can be undone.
    undo: Option<usize>,
    /// The number of rows after `position` that are in the session's journal.
    journaled: usize,
    /// Whether its current or latest batch has drafts.
    is_tentative: bool,
    /// Whether `other` holds the state after the journaled rows.
    is_ahead: bool,
    /// The first major snapshot of its prefix that saves at least [`STRIDE`] tokens. That is usually the system prompt.
    ancestor: Option<u64>,
    latest: Option<Mark>,
    /// The snapshot before `latest`. The next batch drops it; undoing the last batch may need it.
    replaced: Option<Mark>,
    /// The position of the last snapshot that was not dropped.
    kept: usize,
    /// The minor snapshots that the session kept during prefill, in order. Some may have been evicted or promoted to
    /// major since.
    of_prompt: Vec<Mark>,
    /// The minor snapshots that it kept during decode.
    of_reply: Vec<Mark>,
    /// The key of the last snapshot that the session promoted to major.
    major: Option<u64>,
}

impl StateTable {
    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    /// The position of its latest snapshot.
    pub(super) fn snapshot_position(&self) -> Option<usize> {
        self.latest.map(|mark| mark.position)
    }

    /// The slots that its batch reads and writes.
    pub(super) fn slots(&self) -> [u32; 2] {
        let write = self.other.expect("the table has begun a batch");
        [self.committed.unwrap_or(write), write]
    }

    /// The last position up to `limit` that the session can roll back to.
    pub(super) fn reachable(&self, limit: usize) -> Option<usize> {
        let journaled = limit.clamp(self.position, self.position + self.journaled);
        [Some(journaled), self.undo].into_iter().flatten().find(|position| *position <= limit)
    }

    /// The position of the committed state, if the session needs a journal from there on.
    pub(super) fn journal_start(&self) -> Option<usize> {
        (self.is_tentative || self.journaled > 0).then_some(self.position)
    }

    /// Whether the slot that was written last has the uncommitted state at `position`.
    pub(super) fn has_written(&self, position: usize) -> bool {
        self.is_ahead && position == self.position + self.journaled
    }

    /// Records a successful batch that ended at `position`. Returns false if that batch has to be
    /// [committed](StatePool::commit).
    pub(super) fn end_tentative(&mut self, position: usize) -> bool {
        if self.is_tentative {
            (self.journaled, self.is_ahead) = (position - self.position, true);
        }
        self.is_tentative
    }
}

#[derive(Debug)]
pub(super) struct StatePool {
    size: StateSlots,
    page_tokens: usize,
    slots: Vec<Slot>,
    running: usize,
    clock: u64,
}

impl StatePool {
    pub(super) fn new(size: StateSlots, page_tokens: usize) -> Self {
        Self { size, page_tokens, slots: vec![Slot::default(); size.total()], running: 0, clock: 0 }
    }

    /// The slots that are in tables.
    #[cfg(test)]
    pub(super) fn used(&self) -> usize {
        self.slots.iter().filter(|slot| slot.tables > 0).count()
    }

    /// Whether one more session can [start](Self::start).
    pub(super) fn has_space(&self) -> bool {
        self.running < self.size.sessions()
    }

    /// Whether a session can continue from the end of the page with this key. Sessions that are not running yet may pin
    /// only the slots that are not reserved for running ones.
    pub(super) fn offers(&self, key: u64) -> bool {
        let awaited = || self.slots.iter().filter(|slot| slot.waiting > 0).count();
        self.slot_of(key).is_some_and(|slot| self.slots[slot].waiting > 0 || awaited() < self.size.snapshots())
    }

    /// A table positioned at the end of the pages with these `keys`. The pool must [offer](Self::offers) the last key.
    pub(super) fn find(&mut self, keys: &[u64]) -> StateTable {
        let position = keys.len() * self.page_tokens;
        let mut table = StateTable { position, kept: position, ..StateTable::default() };
        let Some((&key, before)) = keys.split_last() else { return table };
        let slot = self.slot_of(key).expect("the pool has a snapshot for this key");
        self.slots[slot].tables += 1;
        self.slots[slot].waiting += 1;
        (table.committed, table.latest) = (Some(slot as u32), Some(Mark { key, position }));

        let majors: Vec<u64> = self.snapshots().filter(|it| it.is_major).map(|it| it.key).collect();
        let mut later = before.iter().copied().skip(STRIDE.div_ceil(self.page_tokens) - 1);
        table.ancestor = later.find(|key| majors.contains(key));
        table
    }

    /// Reserves a table's slots, unless they are already reserved. The pool must [have space](Self::has_space).
    pub(super) fn start(&mut self, table: &mut StateTable) {
        if std::mem::replace(&mut table.is_running, true) {
            return;
        }
        self.running += 1;
        if let Some(slot) = table.committed {
            self.slots[slot as usize].waiting -= 1;
        }
        table.ancestor.into_iter().for_each(|key| self.promote(key));
    }

    /// Moves a chunk's `end` earlier if a snapshot is worth taking there. The request ends at `length`.
    pub(super) fn chunk_end(&self, table: &StateTable, end: usize, length: usize, forks: Forks) -> usize {
        let latest = table.latest.filter(|mark| self.slot_of(mark.key).is_some()).map(|mark| mark.position);
        let pays = |at: &usize| latest.is_none_or(|latest| *at >= latest + GAIN_MIN);
        let major = forks.positions(self.page_tokens).into_iter().filter(pays);
        // The request has more rows than this chunk takes, so a shorter chunk seldom adds a batch.
        let is_due = end < length && end >= latest.unwrap_or(0) + STRIDE / 2;
        let minor = is_due.then(|| self.page_start(end));
        major.chain(minor).filter(|at| *at > table.position + table.journaled).fold(end, usize::min)
    }

    fn page_start(&self, position: usize) -> usize {
        position - position % self.page_tokens
    }

    /// Allocates the slot that a running table's batch of these `rows` will write. `is_cached` tells whether the page
    /// with a given key is still cached.
    pub(super) fn begin(
        &mut self,
        table: &mut StateTable,
        rows: Range<usize>,
        pass: Pass,
        is_cached: impl Fn(u64) -> bool,
    ) {
        (table.undo, table.is_ahead, table.is_tentative) = (None, false, matches!(pass, Pass::Tentative));
        let start = table.position + if table.is_tentative { table.journaled } else { 0 };
        assert!(table.is_running && start == rows.start, "a batch continues the committed state");
        if let (Some(latest), Pass::Final(forks)) = (table.latest, pass)
            && forks.positions(self.page_tokens).iter().any(|at| rows.contains(at))
        {
            self.promote(latest.key);
            table.major = Some(latest.key);
        }
        if let Some(slot) = table.other.take_if(|slot| self.slots[*slot as usize].snapshot.is_some()) {
            self.slots[slot as usize].tables -= 1;
        }
        if let Some(replaced) = table.replaced.take() {
            let is_needed = table.latest.is_none_or(|latest| latest.position - table.kept > STRIDE);
            match self.slot_of(replaced.key).map(|slot| &mut self.slots[slot]) {
                Some(slot) if is_needed || slot.is_major() || slot.tables > 0 => {
                    table.kept = replaced.position;
                    let is_prompt = rows.len() > 1 && matches!(pass, Pass::Final(_));
                    if is_prompt { &mut table.of_prompt } else { &mut table.of_reply }.push(replaced);
                }
                Some(slot) => slot.snapshot = None,
                None => {}
            }
        }
        if table.other.is_none() {
            let slot = self.evict(is_cached);
            let slot = self.thin(table, slot).unwrap_or(slot);
            self.slots[slot] = Slot { tables: 1, ..Slot::default() };
            table.other = Some(slot as u32);
        }
    }

    /// Commits a successful batch that ended at `position`. If a cached page ends there, `key` is its key.
    pub(super) fn commit(&mut self, table: &mut StateTable, position: usize, key: Option<u64>) {
        let [_, written] = table.slots();
        std::mem::swap(&mut table.committed, &mut table.other);
        (table.journaled, table.is_ahead) = (table.journaled.saturating_sub(position - table.position), false);
        table.undo = Some(std::mem::replace(&mut table.position, position));
        let Some(key) = key else { return };
        if self.slot_of(key).is_none() {
            self.clock += 1;
            self.slots[written as usize].snapshot = Some(Snapshot { key, is_major: false, used_at: self.clock });
        }
        table.replaced = table.latest.replace(Mark { key, position });
    }

    /// Rolls a table back to a [reachable](StateTable::reachable) position.
    pub(super) fn roll_back(&self, table: &mut StateTable, position: usize) {
        (table.journaled, table.is_ahead) = (position.saturating_sub(table.position), false);
        if position >= table.position {
            return;
        }
        assert_eq!(table.undo.take(), Some(position), "only the latest batch can be undone");
        std::mem::swap(&mut table.committed, &mut table.other);
        table.position = position;
        if table.latest.is_some_and(|latest| latest.position > position) {
            table.latest = table.replaced.take();
        }
    }

    /// Releases all of a table's slots.
    pub(super) fn release(&mut self, table: StateTable) {
        let StateTable { is_running, committed, other, latest, major, .. } = table;
        for slot in committed.into_iter().chain(other) {
            self.slots[slot as usize].tables -= 1;
            self.slots[slot as usize].waiting -= u32::from(!is_running);
        }
        if is_running {
            self.running -= 1;
            latest.map(|mark| mark.key).into_iter().chain(major).for_each(|key| self.promote(key));
        }
    }

    fn snapshots(&self) -> impl Iterator<Item = Snapshot> {
        self.slots.iter().filter_map(|slot| slot.snapshot)
    }

    fn slot_of(&self, key: u64) -> Option<usize> {
        self.slots.iter().position(|slot| slot.snapshot.is_some_and(|snapshot| snapshot.key == key))
    }

    /// Makes a snapshot major and the most recently used, if it still exists.
    fn promote(&mut self, key: u64) {
        if let Some(slot) = self.slot_of(key) {
            self.clock += 1;
            self.slots[slot].snapshot = Some(Snapshot { key, is_major: true, used_at: self.clock });
        }
    }

    /// The least valuable slot that is in no table. Running tables hold at most two slots each, so such a slot always
    /// exists.
    fn evict(&self, is_cached: impl Fn(u64) -> bool) -> usize {
        let unused = || self.slots.iter().enumerate().filter(|(_, slot)| slot.tables == 0);
        let minors = unused().filter(|(_, slot)| !slot.is_major()).count();
        let spares_majors = minors * MINOR_SHARE > unused().count();
        let value = |slot: &Slot| {
            let reachable = slot.snapshot.filter(|snapshot| is_cached(snapshot.key));
            reachable.map(|snapshot| (spares_majors && snapshot.is_major, snapshot.used_at))
        };
        unused().min_by_key(|(_, slot)| value(slot)).expect("a slot is reserved for every batch").0
    }

    /// If the `oldest` slot is a minor snapshot of the table's own prompt, picks another of the table's minor snapshots
    /// to evict instead. With plain LRU, a long question or reply would displace all snapshots of the system prompt
    /// that precedes it.
    fn thin(&self, table: &mut StateTable, oldest: usize) -> Option<usize> {
        let is_spare = |slot: usize| self.slots[slot].tables == 0 && !self.slots[slot].is_major();
        table.of_prompt.retain(|mark| self.slot_of(mark.key).is_some_and(is_spare));
        table.of_reply.retain(|mark| self.slot_of(mark.key).is_some_and(is_spare));
        table.of_prompt.iter().find(|mark| self.slot_of(mark.key) == Some(oldest))?;
        if let [first, _, ..] = table.of_reply[..] {
            return self.slot_of(first.key);
        }
        // Evict the snapshot that leaves the smallest gap relative to its distance from the end, so the rest are denser
        // towards the end.
        let marks = &table.of_prompt;
        let end = marks.last()?.position + STRIDE;
        let loss = |index: usize| {
            let before = index.checked_sub(1).map_or(0, |before| marks[before].position);
            let after = marks.get(index + 1).map_or(end, |after| after.position);
            (after - before) * end / (end - marks[index].position)
        };
        self.slot_of(marks[(0..marks.len()).min_by_key(|index| loss(*index))?].key)
    }
}

impl Slot {
    fn is_major(&self) -> bool {
        self.snapshot.is_some_and(|snapshot| snapshot.is_major)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_never_ends_within_journaled_rows() {
        let (pool, forks) = (StatePool::new(StateSlots::for_tokens(1024), 16), Forks { cached: 32, prompt_end: 0 });
        let table = |journaled| StateTable { position: 28, journaled, ..StateTable::default() };
        assert_eq!([0, 3, 4, 9].map(|journaled| pool.chunk_end(&table(journaled), 40, 40, forks)), [32, 32, 40, 40]);
    }
}
