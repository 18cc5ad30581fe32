//! Allocates slots for recurrent state, and caches snapshots of it. Does no I/O.
//!
//! Recurrent state cannot be truncated, and a step that overwrote it could not be repeated. A batch therefore reads a
//! session's committed slot and writes a second one, which is [committed](StatePool::commit) only if the batch
//! succeeds. The old slot is kept until the next batch begins, so the latest batch can be rolled back.
//!
//! A batch with drafts is *tentative*, and commits nothing. Its inputs to the recurrence go into a
//! [journal](crate::nn::journal), from which later batches replay the accepted rows.
//!
//! A slot that is committed at the end of a cached page becomes a *snapshot*, under the key of that page. It is never
//! written again, and any session with the same prefix can continue from it. Slots are large, so only a few snapshots
//! are kept. The [eviction policy](super::retention) decides which.

use std::ops::Range;

use coel_common::slots::StateSlots;

use super::retention::{Forks, Point, STRIDE};
use crate::nn::tiles::Snapshot;

/// The minimum number of prefill tokens that a snapshot must save. Splitting a chunk to take one costs an extra pass
/// over the weights.
pub const SNAPSHOT_GAIN_MIN: usize = 64;

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// Reference count. Only a snapshot is in several tables.
    tables: u32,
    /// References from tables that are not [running](StateTable::is_running), or that write an inner snapshot to it.
    waiting: u32,
    /// For a snapshot, the [key](super::pages::Pages::cached) of the full-pool page that ends at its position.
    snapshot: Option<u64>,
    /// Whether the snapshot is part of a resume point.
    is_kept: bool,
}

/// The kind of pass that writes a slot.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pass {
    Final(Forks),
    Tentative,
    /// Accepted rows from the journal, or a state from the disk.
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
    /// Its latest snapshot, which may have been evicted since.
    latest: Option<Point>,
    /// The snapshots that its current batch takes before its end.
    inner: Vec<Snapshot>,
}

impl StateTable {
    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    /// The slots that its batch reads and writes.
    pub(super) fn slots(&self) -> [u32; 2] {
        let write = self.other.expect("the table has begun a batch");
        [self.committed.unwrap_or(write), write]
    }

    /// The last position up to `limit` that the session can roll back to.
    pub(super) fn reachable(&self, limit: usize) -> Option<usize> {
        if limit >= self.position {
            Some(limit.min(self.position + self.journaled))
        } else {
            self.undo.filter(|position| *position <= limit)
        }
    }

    /// The position of the committed state, if the session needs a journal from there on.
    pub(super) fn journal_start(&self) -> Option<usize> {
        (self.is_tentative || self.journaled > 0).then_some(self.position)
    }

    /// Whether the most recently written slot holds uncommitted state for exactly `position` tokens.
    pub(super) fn has_written(&self, position: usize) -> bool {
        self.is_ahead && position == self.position + self.journaled
    }

    /// Records a successful tentative batch that ended at `position`. Returns false if the batch was not tentative, in
    /// which case the caller must [commit](StatePool::commit) it.
    pub(super) fn end_tentative(&mut self, position: usize) -> bool {
        if self.is_tentative {
            self.journaled = position - self.position;
            self.is_ahead = true;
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
}

impl StatePool {
    pub(super) fn new(size: StateSlots, page_tokens: usize) -> Self {
        Self { size, page_tokens, slots: vec![Slot::default(); size.total()], running: 0 }
    }

    /// Resizes a pool that no table uses. The kept snapshots, which must fit, move to its start. Returns their old
    /// slots.
    pub(super) fn resize(&mut self, size: StateSlots) -> Vec<u32> {
        let kept = (0..).zip(&self.slots).filter_map(|(index, slot)| slot.is_kept.then_some(index)).collect();
        self.slots.retain(|slot| slot.is_kept);
        self.slots.resize(size.total(), Slot::default());
        self.size = size;
        kept
    }

    /// The number of slots that sessions reference.
    #[cfg(test)]
    pub(super) fn used(&self) -> usize {
        self.slots.iter().filter(|slot| slot.tables > 0).count()
    }

    /// Whether one more session can [start](Self::start).
    pub(super) fn has_space(&self) -> bool {
        self.running < self.size.sessions()
    }

    /// Whether a session can continue from the end of the page with this key. Waiting sessions may pin only a limited
    /// number of snapshots, so that running sessions always have enough slots.
    pub(super) fn offers(&self, key: u64) -> bool {
        self.slot_of(key)
            .is_some_and(|slot| self.slots[slot].waiting > 0 || self.pinned_count() < self.size.snapshots())
    }

    /// The number of pinned snapshots: the slots with [waiting](Slot::waiting) references.
    fn pinned_count(&self) -> usize {
        self.slots.iter().filter(|slot| slot.waiting > 0).count()
    }

    /// A table positioned at the end of the pages with these `keys`. The pool must [offer](Self::offers) the last key.
    pub(super) fn find(&mut self, keys: &[u64]) -> StateTable {
        let position = keys.len() * self.page_tokens;
        let mut table = StateTable { position, ..StateTable::default() };
        let Some(&key) = keys.last() else { return table };
        let slot = self.slot_of(key).expect("the pool has a snapshot for this key");
        self.slots[slot].tables += 1;
        self.slots[slot].waiting += 1;
        table.committed = Some(slot as u32);
        table.latest = Some(Point { position, key });
        table
    }

    /// Reserves a table's slots, unless they are already reserved. The pool must [have space](Self::has_space).
    pub(super) fn start(&mut self, table: &mut StateTable) {
        if table.is_running {
            return;
        }
        table.is_running = true;
        self.running += 1;
        if let Some(slot) = table.committed {
            self.slots[slot as usize].waiting -= 1;
        }
    }

    /// Moves a chunk's `end` earlier if a snapshot is worth taking there. The request ends at `length`.
    pub(super) fn chunk_end(&self, table: &StateTable, end: usize, length: usize, forks: Forks) -> usize {
        let latest = table.latest.filter(|point| self.has(point.key)).map(|point| point.position);
        self.next_snapshot(latest, table.position + table.journaled..end, length, forks)
    }

    /// Like [`chunk_end`](Self::chunk_end), for a chunk that can take snapshots on its way. Returns their positions and
    /// the chunk's end. These snapshots count as pinned, and leave one pin for a session that arrives meanwhile.
    pub(super) fn plan_snapshots(&self, table: &StateTable, end: usize, forks: Forks) -> (Vec<usize>, usize) {
        let most = self.size.snapshots().saturating_sub(self.pinned_count() + 1);
        let mut inner = Vec::new();
        let mut next = self.chunk_end(table, end, end, forks);
        while next < end && inner.len() < most {
            inner.push(next);
            next = self.next_snapshot(Some(next), next..end, end, forks);
        }
        (inner, next)
    }

    /// Gives a [planned](Self::plan_snapshots) snapshot the [spare](Self::spare) slot.
    pub(super) fn allocate_inner(&mut self, table: &mut StateTable, position: usize) -> Snapshot {
        let slot = self.spare().expect("a slot is reserved for every pinned snapshot");
        self.slots[slot] = Slot { tables: 1, waiting: 1, ..Slot::default() };
        let snapshot = Snapshot { position, slot: slot as u32 };
        table.inner.push(snapshot);
        snapshot
    }

    /// Releases the slots of a batch's inner snapshots. Caches those whose position has a key, and returns them.
    pub(super) fn end_inner(&mut self, table: &mut StateTable, key_at: impl Fn(usize) -> Option<u64>) -> Vec<Point> {
        let mut points = Vec::new();
        for Snapshot { position, slot } in table.inner.drain(..) {
            let key = key_at(position);
            let snapshot = key.filter(|key| !self.has(*key));
            self.slots[slot as usize] = Slot { snapshot, ..Slot::default() };
            points.extend(key.map(|key| Point { position, key }));
        }
        if let Some(&last) = points.last() {
            table.latest = table.latest.max(Some(last));
            // The prefix cache now resumes later than a rollback would.
            table.undo = None;
        }
        points
    }

    /// The first position in `rows` that is worth a snapshot after the `latest`, or else their end.
    fn next_snapshot(&self, latest: Option<usize>, rows: Range<usize>, length: usize, forks: Forks) -> usize {
        let Range { start, end } = rows;
        let saves_enough = |at: &usize| *at >= latest.unwrap_or(0) + SNAPSHOT_GAIN_MIN;
        let prefix_ends = [forks.cached, self.page_start(forks.repeated())].into_iter();
        let turn_boundaries =
            [forks.turns.system_end, forks.turns.user_start, forks.turns.user_end].map(|at| self.page_start(at));
        let likely_forks = prefix_ends
            .filter(|at| latest.is_none() || saves_enough(at))
            .chain(turn_boundaries.into_iter().filter(saves_enough));
        // The request has more rows than this chunk takes, so a shorter chunk seldom adds a batch.
        let is_due = end < length && end >= latest.unwrap_or(0) + STRIDE / 2;
        let periodic = is_due.then(|| self.page_start(end));
        let first = likely_forks.chain(periodic).filter(|at| *at > start).min();
        first.map_or(end, |at| at.min(end))
    }

    fn page_start(&self, position: usize) -> usize {
        position - position % self.page_tokens
    }

    /// Begins a running table's batch of these `rows`. Returns whether the slot that it will write must still be
    /// [allocated](Self::allocate).
    pub(super) fn begin(&mut self, table: &mut StateTable, rows: Range<usize>, pass: Pass) -> bool {
        table.undo = None;
        table.is_ahead = false;
        table.is_tentative = matches!(pass, Pass::Tentative);
        let start = table.position + if table.is_tentative { table.journaled } else { 0 };
        assert!(table.is_running && start == rows.start, "a batch continues the committed state");
        // A snapshot is never written again, so the table gives up that slot.
        if let Some(slot) = table.other.take_if(|slot| self.slots[*slot as usize].snapshot.is_some()) {
            self.slots[slot as usize].tables -= 1;
        }
        table.other.is_none()
    }

    /// Gives a table the [spare](Self::spare) slot. Running tables hold at most two slots each, so the caller can
    /// always free a slot by evicting resume points.
    pub(super) fn allocate(&mut self, table: &mut StateTable) {
        let slot = self.spare().expect("a slot is reserved for every batch");
        self.slots[slot] = Slot { tables: 1, ..Slot::default() };
        table.other = Some(slot as u32);
    }

    /// Commits a successful batch that ended at `position`. If a cached page ends there, `key` is its key.
    pub(super) fn commit(&mut self, table: &mut StateTable, position: usize, key: Option<u64>) {
        let [_, written] = table.slots();
        std::mem::swap(&mut table.committed, &mut table.other);
        table.journaled = table.journaled.saturating_sub(position - table.position);
        table.is_ahead = false;
        table.undo = Some(table.position);
        table.position = position;
        let Some(key) = key else { return };
        if !self.has(key) {
            self.slots[written as usize].snapshot = Some(key);
        }
        table.latest = Some(Point { position, key });
    }

    /// Rolls a table back to a [reachable](StateTable::reachable) position.
    pub(super) fn roll_back(&self, table: &mut StateTable, position: usize) {
        table.journaled = position.saturating_sub(table.position);
        table.is_ahead = false;
        if position >= table.position {
            return;
        }
        assert_eq!(table.undo.take(), Some(position), "only the latest batch can be undone");
        std::mem::swap(&mut table.committed, &mut table.other);
        table.position = position;
        table.latest.take_if(|latest| latest.position > position);
    }

    /// Releases all of a table's slots.
    pub(super) fn release(&mut self, table: StateTable) {
        let StateTable { is_running, committed, other, .. } = table;
        for slot in committed.into_iter().chain(other) {
            self.slots[slot as usize].tables -= 1;
            if !is_running {
                self.slots[slot as usize].waiting -= 1;
            }
        }
        if is_running {
            self.running -= 1;
        }
    }

    /// Whether there is a snapshot under `key`.
    pub(super) fn has(&self, key: u64) -> bool {
        self.slot_of(key).is_some()
    }

    /// Whether the snapshot under `key` is in no table.
    pub(super) fn is_unused(&self, key: u64) -> bool {
        self.slot_of(key).is_some_and(|slot| self.slots[slot].tables == 0)
    }

    /// Sets whether the snapshot under `key` is protected from eviction.
    pub(super) fn keep(&mut self, key: u64, is_kept: bool) {
        let slot = self.slot_of(key).expect("a resume point has a snapshot");
        self.slots[slot].is_kept = is_kept;
    }

    /// The first slot that is in no table and is not kept.
    pub(super) fn spare(&self) -> Option<usize> {
        self.slots.iter().position(|slot| slot.tables == 0 && !slot.is_kept)
    }

    /// The slot of the snapshot under `key`.
    pub(super) fn slot_of(&self, key: u64) -> Option<usize> {
        self.slots.iter().position(|slot| slot.snapshot == Some(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_never_ends_within_journaled_rows() {
        let (pool, forks) =
            (StatePool::new(StateSlots::for_tokens(1024), 16), Forks { cached: 32, ..Forks::default() });
        let table = |journaled| StateTable { position: 28, journaled, ..StateTable::default() };
        assert_eq!([0, 3, 4, 9].map(|journaled| pool.chunk_end(&table(journaled), 40, 40, forks)), [32, 32, 40, 40]);
    }
}
