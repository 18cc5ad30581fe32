//! The policy that decides which experts are on the GPU and which stay in host memory.
//!
//! [`DeviceCache`] is a synchronous policy on a [`Cache`]. The driver reports the experts that a layer needs. The
//! policy returns promotions and demotions, and counts them as done. An expert is promoted if it is used much more than
//! the experts it displaces ([`MARGIN`]), unless that is [chance](Skew).
//! Until the driver reports the end of its move, an expert does not move again.
//!
//! Bytes on the device never exceed the capacity, a layer never demotes an expert that it needs, and the most used
//! experts end up on the device. This module knows nothing of devices or weights. Its only clock is the tick count.

use std::collections::BTreeSet;

use super::skew::Skew;
use crate::offload::{
    cache::{Admission, Cache},
    score::Score,
};
use coel_weights::layout::ExpertId;

/// Hysteresis: the factor by which an expert's score must exceed those of its victims.
const MARGIN: f64 = 2.0;
/// The limit on promotions per layer.
const SWAPS_MAX: usize = 2;
/// The limit on the bytes of unfinished promotions, whose victims are in both memories for a while. A lone promotion
/// may exceed it.
const ARRIVING_BYTES_MAX: u64 = 16 << 20;
/// The number of coldest experts among which a victim of the same size is sought.
const VICTIM_SEARCH: usize = 256;

/// An expert that a layer needs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Need {
    pub(crate) id: ExpertId,
    /// Its rows, as a share of all rows of the batch.
    pub(crate) share: f64,
}

/// An action for the driver. Moves must be applied in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    /// Free the expert's memory on the device.
    Demote(ExpertId),
    /// Copy the expert to the device.
    Promote(ExpertId),
}

#[derive(Debug)]
pub(super) struct DeviceCache {
    cache: Cache<ExpertId>,
    /// The experts whose move has not ended. Each has a pin.
    moving: BTreeSet<ExpertId>,
    /// The sizes for which the device had no slot at the latest attempt.
    refused: BTreeSet<u64>,
    skew: Skew,
}

impl DeviceCache {
    /// An empty cache of `capacity` bytes on the device.
    pub(super) fn new(capacity: u64) -> Self {
        Self { cache: Cache::new(capacity), moving: BTreeSet::new(), refused: BTreeSet::new(), skew: Skew::default() }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.cache.capacity()
    }

    /// Whether `count` experts are on the device, and none is moving.
    pub(super) fn has_settled(&self, count: usize) -> bool {
        self.cache.resident_count() == count && self.moving.is_empty()
    }

    /// Bytes that an expert takes on the device.
    pub(super) fn bytes(&self, id: ExpertId) -> u64 {
        self.cache.bytes(id).unwrap_or(0)
    }

    pub(super) fn is_promoted(&self, id: ExpertId) -> bool {
        self.cache.is_resident(id)
    }

    /// Adds an expert in host memory that would take `bytes` on the device. It replaces any expert with this id.
    pub(super) fn add(&mut self, id: ExpertId, bytes: u64) {
        self.cache.insert(id, bytes);
    }

    /// Removes an expert, promoted or not.
    pub(super) fn remove(&mut self, id: ExpertId) {
        self.cache.remove(id);
    }

    /// Promotes an expert if it fits in free space. Returns whether it did.
    pub(super) fn promote_if_free(&mut self, id: ExpertId) -> bool {
        self.cache.admit_if_free(id)
    }

    /// Fills free space with the highest-scoring experts for which `in_memory` is true. This keeps the device full, so
    /// host memory holds only the rest.
    pub(super) fn fill(&mut self, in_memory: impl Fn(ExpertId) -> bool) -> Vec<ExpertId> {
        let mut absent: Vec<(ExpertId, Score)> = self.cache.absent().filter(|(id, _)| in_memory(*id)).collect();
        absent.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        let mut promoted = Vec::new();
        for (id, _) in absent {
            if self.promote_if_free(id) {
                promoted.push(id);
            }
        }
        promoted
    }

    /// Advances the clock. Called once per batch.
    pub(super) fn tick(&mut self) {
        self.cache.tick();
        self.skew.tick();
    }

    /// Records the experts that a layer needs.
    pub(super) fn touch(&mut self, needs: &[Need]) {
        for need in needs {
            self.note_use(*need);
        }
    }

    /// Returns the expert's new score, or `None` if it is unknown.
    fn note_use(&mut self, Need { id, share }: Need) -> Option<Score> {
        self.skew.note_use(self.cache.ticks(), share, self.cache.score(id)?, self.cache.count());
        self.cache.touch(id, share)
    }

    /// Like [`touch`](Self::touch), and returns the moves to make. Each expert must be on the device or in host memory.
    pub(super) fn need(&mut self, needs: &[Need]) -> Vec<Move> {
        let mut missed = Vec::new();
        for need in needs {
            let Some(score) = self.note_use(*need) else { continue };
            // Pinned until the moves are chosen, so that the layer does not demote an expert that it needs.
            self.cache.pin(need.id);
            if !self.is_promoted(need.id) {
                missed.push((need.id, score));
            }
        }
        missed.sort_by(|(a, a_score), (b, b_score)| b_score.total_cmp(a_score).then(a.cmp(b)));
        let moves = self.promote_first(missed);
        for need in needs {
            self.cache.unpin(need.id);
        }
        moves
    }

    /// Returns the moves that promote predicted experts from host memory. `ids` is sorted by descending probability.
    /// Each expert is scored as if it had been used once more.
    pub(super) fn prefetch(&mut self, ids: &[ExpertId]) -> Vec<Move> {
        for id in ids {
            self.cache.predict(*id);
        }
        let scored = Vec::from_iter(ids.iter().filter_map(|id| Some((*id, self.cache.score_if_used(*id, 1.0)?))));
        let moves = self.promote_first(scored);
        for id in ids {
            self.cache.unpredict(*id);
        }
        moves
    }

    /// Ends the move of an expert.
    pub(super) fn moved(&mut self, id: ExpertId) {
        if self.moving.remove(&id) {
            self.cache.unpin(id);
        }
    }

    /// Takes back a move. A demotion can be taken back only after all later promotions.
    pub(super) fn undo(&mut self, step: Move) {
        let (Move::Demote(id) | Move::Promote(id)) = step;
        self.moved(id);
        let is_undone = match step {
            Move::Promote(_) => self.cache.evict(id),
            Move::Demote(_) => self.cache.admit_if_free(id),
        };
        debug_assert!(is_undone, "cannot undo {step:?}");
    }

    /// Takes back a promotion for which the device had no slot.
    pub(super) fn refuse(&mut self, id: ExpertId) {
        self.undo(Move::Promote(id));
        self.refused.insert(self.bytes(id));
    }

    /// Promotes the first [`SWAPS_MAX`] of the `candidates` that are worth it.
    fn promote_first(&mut self, candidates: Vec<(ExpertId, Score)>) -> Vec<Move> {
        let swaps = candidates.into_iter().filter_map(|(id, score)| self.promote(id, score));
        swaps.take(SWAPS_MAX).flatten().collect()
    }

    /// The demotions of the expert's victims, followed by its promotion. `None` if it is not promoted now.
    fn promote(&mut self, id: ExpertId, score: Score) -> Option<Vec<Move>> {
        let bytes = self.bytes(id);
        let arriving: u64 = self.moving.iter().filter(|id| self.is_promoted(**id)).map(|id| self.bytes(*id)).sum();
        let is_busy = arriving > 0 && arriving + bytes > ARRIVING_BYTES_MAX;
        if is_busy || self.is_promoted(id) || self.moving.contains(&id) {
            return None;
        }
        let is_chance = self.skew.is_chance(self.cache.ticks(), score, self.cache.count());
        // No score is below `NONE`, so only free space is taken then.
        let admission = Admission::IfWorth(if is_chance { Score::NONE } else { score.divided_by(MARGIN) });
        let mut victims = Vec::new();
        // Free bytes may be scattered, but a victim of the same size always leaves a slot that fits.
        let was_refused = self.refused.remove(&bytes);
        let needs_slot = was_refused || self.cache.used() + bytes > self.capacity();
        if needs_slot && let Some(victim) = self.cache.victim_of_size(bytes, admission, VICTIM_SEARCH) {
            self.cache.evict(victim);
            victims.push(victim);
        }
        victims.extend(self.cache.admit(id, admission)?);
        for id in victims.iter().chain([&id]) {
            self.moving.insert(*id);
            self.cache.pin(*id);
        }
        Some(victims.into_iter().map(Move::Demote).chain([Move::Promote(id)]).collect())
    }
}

#[cfg(test)]
mod tests;
