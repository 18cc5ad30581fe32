//! Generic admission and eviction bookkeeping for a cache with a byte capacity.
//!
//! Each entry has a size, a [`Score`] that grows with use, a pin count, and a count of predictions that it will be
//! needed next. The entry with the lowest score is evicted first. Ties evict the most recently used, because a cyclic
//! pass over all entries returns to it last. Evicted entries keep their score. The policies built on [`Cache`] decide
//! which entries to load, and when.
//!
//! Invariants:
//! - An admission never takes resident and reserved bytes beyond the capacity. After the capacity is lowered, they
//!   exceed it only while [`shrink`](Cache::shrink) finds nothing to evict.
//! - A pinned entry is never evicted to free space.
//! - An admission evicts as much as it needs, or nothing.
//! - The unpinned residents are indexed in eviction order, so an admission visits only its victims.
//!
//! This module moves no data and knows nothing of experts or devices. Its only clock is the tick count.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::score::Score;

/// The entries that an admission may evict.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Admission {
    /// Any entry that is not pinned; predicted ones last.
    Required,
    /// Only entries that are neither pinned nor predicted, and whose score is lower than this one.
    IfWorth(Score),
}

impl Admission {
    /// Whether an entry of this rank may be evicted. Such entries form a prefix of the eviction order.
    fn may_evict(self, rank: Rank) -> bool {
        match self {
            Self::Required => true,
            Self::IfWorth(worth) => !rank.is_predicted && rank.score < worth.sort_key(),
        }
    }
}

/// Bytes reserved for a load in flight. It must be returned to the cache that issued it.
#[derive(Debug)]
#[must_use]
pub(super) struct Reservation {
    bytes: u64,
}

#[derive(Debug)]
struct Entry {
    bytes: u64,
    resident: bool,
    score: Score,
    /// The sequence number of the last use or of the end of a load, whichever came later.
    last_used: u64,
    pins: u32,
    predictions: u32,
}

impl Entry {
    /// `None` unless the entry is resident and unpinned.
    fn rank(&self) -> Option<Rank> {
        (self.resident && self.pins == 0).then(|| Rank {
            is_predicted: self.predictions > 0,
            score: self.score.sort_key(),
            last_used: Reverse(self.last_used),
        })
    }
}

/// A position in the eviction order. The lowest is evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_predicted: bool,
    score: i64,
    last_used: Reverse<u64>,
}

#[derive(Debug)]
pub(super) struct Cache<Id> {
    capacity: u64,
    resident_bytes: u64,
    reserved_bytes: u64,
    resident_count: usize,
    entries: BTreeMap<Id, Entry>,
    /// The unpinned residents. [`update`](Self::update) keeps it in step with `entries`.
    evictable: BTreeSet<(Rank, Id)>,
    tick: u64,
    /// Counts uses and loads.
    sequence: u64,
}

impl<Id: Copy + Ord> Cache<Id> {
    /// An empty cache of `capacity` bytes.
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            capacity,
            resident_bytes: 0,
            reserved_bytes: 0,
            resident_count: 0,
            entries: BTreeMap::new(),
            evictable: BTreeSet::new(),
            tick: 0,
            sequence: 0,
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Sets the capacity. A smaller one takes effect with the next [`shrink`](Self::shrink).
    pub(super) fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity;
    }

    /// Bytes that are resident or reserved.
    pub(super) fn used(&self) -> u64 {
        self.resident_bytes + self.reserved_bytes
    }

    pub(super) fn resident_count(&self) -> usize {
        self.resident_count
    }

    /// Whether the entry is known, resident or not.
    pub(super) fn contains(&self, id: Id) -> bool {
        self.entries.contains_key(&id)
    }

    /// Bytes that an entry takes while it is resident.
    pub(super) fn bytes(&self, id: Id) -> Option<u64> {
        self.entries.get(&id).map(|entry| entry.bytes)
    }

    pub(super) fn is_resident(&self, id: Id) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.resident)
    }

    /// Entries that are not resident, with their scores.
    pub(super) fn absent(&self) -> impl Iterator<Item = (Id, Score)> {
        self.entries.iter().filter(|(_, entry)| !entry.resident).map(|(id, entry)| (*id, entry.score))
    }

    /// Adds a non-resident entry. If it replaces an entry, it inherits the score, pins and predictions.
    pub(super) fn insert(&mut self, id: Id, bytes: u64) {
        self.evict(id);
        let mut entry = Entry { bytes, resident: false, score: Score::NONE, last_used: 0, pins: 0, predictions: 0 };
        if let Some(old) = self.entries.get(&id) {
            entry.score = old.score;
            entry.pins = old.pins;
            entry.predictions = old.predictions;
        }
        self.entries.insert(id, entry);
    }

    /// Removes an entry, with its pins and predictions.
    pub(super) fn remove(&mut self, id: Id) {
        self.evict(id);
        self.entries.remove(&id);
    }

    /// Advances the clock by one tick.
    pub(super) fn tick(&mut self) {
        self.tick += 1;
    }

    /// Records a use by the fraction `share` of a batch's rows. Returns the new score, or `None` for an unknown entry.
    pub(super) fn touch(&mut self, id: Id, share: f64) -> Option<Score> {
        let score = self.score_if_used(id, share)?;
        self.sequence += 1;
        let sequence = self.sequence;
        self.update(id, |entry| {
            entry.score = score;
            entry.last_used = sequence;
        });
        Some(score)
    }

    /// The number of entries, resident or not.
    pub(super) fn count(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn score(&self, id: Id) -> Option<Score> {
        self.entries.get(&id).map(|entry| entry.score)
    }

    /// The ticks so far.
    pub(super) fn ticks(&self) -> u64 {
        self.tick
    }

    /// The score that an entry would have after one more use.
    pub(super) fn score_if_used(&self, id: Id, share: f64) -> Option<Score> {
        self.entries.get(&id).map(|entry| entry.score.after_use(self.tick, share))
    }

    /// Adds a pin, which protects the entry from eviction. Pins are counted.
    pub(super) fn pin(&mut self, id: Id) {
        self.update(id, |entry| entry.pins += 1);
    }

    pub(super) fn unpin(&mut self, id: Id) {
        self.update(id, |entry| entry.pins -= 1);
    }

    /// Adds a prediction that the entry will be needed next. Predictions are counted.
    pub(super) fn predict(&mut self, id: Id) {
        self.update(id, |entry| entry.predictions += 1);
    }

    pub(super) fn unpredict(&mut self, id: Id) {
        self.update(id, |entry| entry.predictions -= 1);
    }

    pub(super) fn is_pinned(&self, id: Id) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.pins > 0)
    }

    pub(super) fn is_predicted(&self, id: Id) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.predictions > 0)
    }

    /// Makes a non-resident entry resident. Returns the evicted entries, or `None` if it was not admitted.
    pub(super) fn admit(&mut self, id: Id, admission: Admission) -> Option<Vec<Id>> {
        let bytes = self.absent_bytes(id)?;
        let evicted = self.evict_to_fit(bytes, admission, &[])?;
        self.set_resident(id);
        Some(evicted)
    }

    /// Makes a non-resident entry resident if that evicts nothing. Returns whether it did.
    pub(super) fn admit_if_free(&mut self, id: Id) -> bool {
        let free = self.absent_bytes(id).is_some_and(|bytes| self.used() + bytes <= self.capacity);
        if free {
            self.set_resident(id);
        }
        free
    }

    /// Reserves bytes for loading a non-resident entry. Returns the reservation and the evicted entries, or `None` if
    /// it was not admitted. The entries of `first` that are [spare](Self::is_spare) are evicted before all others.
    /// `first` must have no duplicates.
    pub(super) fn reserve(&mut self, id: Id, admission: Admission, first: &[Id]) -> Option<(Reservation, Vec<Id>)> {
        let bytes = self.absent_bytes(id)?;
        let evicted = self.evict_to_fit(bytes, admission, first)?;
        self.reserved_bytes += bytes;
        Some((Reservation { bytes }, evicted))
    }

    /// Completes a load: makes the entry resident in its reserved bytes.
    pub(super) fn fulfil(&mut self, id: Id, reservation: Reservation) {
        debug_assert_eq!(self.absent_bytes(id), Some(reservation.bytes), "the reservation does not match the entry");
        self.cancel(reservation);
        self.set_resident(id);
        self.sequence += 1;
        let sequence = self.sequence;
        self.update(id, |entry| entry.last_used = sequence);
    }

    /// Frees the reservation of a load that failed or was cancelled.
    pub(super) fn cancel(&mut self, reservation: Reservation) {
        self.reserved_bytes -= reservation.bytes;
    }

    /// Evicts an entry even if it is pinned. Returns whether it was resident.
    pub(super) fn evict(&mut self, id: Id) -> bool {
        let Some(entry) = self.entries.get(&id).filter(|entry| entry.resident) else { return false };
        self.resident_bytes -= entry.bytes;
        self.resident_count -= 1;
        self.update(id, |entry| entry.resident = false);
        true
    }

    /// Evicts unpinned entries, including predicted ones, until usage is within the capacity or none is left. Returns
    /// the evicted entries.
    pub(super) fn shrink(&mut self) -> Vec<Id> {
        let excess = self.used().saturating_sub(self.capacity);
        if excess == 0 {
            return Vec::new();
        }
        // A prediction gives no protection here. The candidates are enough unpredicted entries and all predicted ones,
        // sorted by score and recency alone.
        let unpredicted = self.evictable.iter().take_while(|(rank, _)| !rank.is_predicted);
        let predicted = self.evictable.iter().rev().take_while(|(rank, _)| rank.is_predicted);
        let (mut candidates, _) = self.victims(excess, unpredicted.map(|(_, id)| *id));
        candidates.extend(predicted.map(|(_, id)| *id));
        candidates.sort_by_cached_key(|id| self.entries[id].rank().map(|rank| (rank.score, rank.last_used, *id)));
        let (victims, _) = self.victims(excess, candidates.into_iter());
        self.evict_all(victims)
    }

    /// Whether `admission` may evict the entry, and nothing predicts it.
    pub(super) fn is_spare(&self, id: Id, admission: Admission) -> bool {
        self.entries.get(&id).and_then(Entry::rank).is_some_and(|rank| !rank.is_predicted && admission.may_evict(rank))
    }

    /// The first entry of exactly `bytes` that `admission` may evict, among the next `within` in eviction order.
    pub(super) fn victim_of_size(&self, bytes: u64, admission: Admission, within: usize) -> Option<Id> {
        let allowed = self.evictable.iter().take(within).take_while(|(rank, _)| admission.may_evict(*rank));
        allowed.map(|(_, id)| *id).find(|id| self.entries[id].bytes == bytes)
    }

    /// Evicts entries until `bytes` fit. If that is impossible, evicts nothing and returns `None`.
    fn evict_to_fit(&mut self, bytes: u64, admission: Admission, first: &[Id]) -> Option<Vec<Id>> {
        let excess = (self.used() + bytes).saturating_sub(self.capacity);
        let first: Vec<Id> = first.iter().copied().filter(|id| self.is_spare(*id, admission)).collect();
        let allowed = self.evictable.iter().take_while(|(rank, _)| admission.may_evict(*rank));
        let others = allowed.map(|(_, id)| *id).filter(|id| !first.contains(id));
        let (victims, enough) = self.victims(excess, first.iter().copied().chain(others));
        enough.then(|| self.evict_all(victims))
    }

    /// Takes `candidates` until they would free `bytes`. Also returns whether they free enough.
    pub(super) fn victims(&self, bytes: u64, mut candidates: impl Iterator<Item = Id>) -> (Vec<Id>, bool) {
        let mut victims = Vec::new();
        let mut freed = 0;
        while freed < bytes
            && let Some(id) = candidates.next()
        {
            victims.push(id);
            freed += self.entries[&id].bytes;
        }
        (victims, freed >= bytes)
    }

    /// Changes an entry, if it is known, and moves it to its new position in the eviction order.
    fn update(&mut self, id: Id, change: impl FnOnce(&mut Entry)) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        if let Some(rank) = entry.rank() {
            self.evictable.remove(&(rank, id));
        }
        change(entry);
        if let Some(rank) = entry.rank() {
            self.evictable.insert((rank, id));
        }
    }

    fn evict_all(&mut self, ids: Vec<Id>) -> Vec<Id> {
        for id in &ids {
            self.evict(*id);
        }
        ids
    }

    fn absent_bytes(&self, id: Id) -> Option<u64> {
        self.entries.get(&id).filter(|entry| !entry.resident).map(|entry| entry.bytes)
    }

    fn set_resident(&mut self, id: Id) {
        let Some(bytes) = self.absent_bytes(id) else { return };
        self.update(id, |entry| entry.resident = true);
        self.resident_bytes += bytes;
        self.resident_count += 1;
    }
}

#[cfg(test)]
mod tests;
