//! The policy that decides which experts are on the GPU and which stay in host memory.
//!
//! [`DeviceCache`] is a synchronous policy on a [`Cache`]. The driver reports the experts that a layer needs and their
//! row counts. The policy returns promotions and demotions, which the driver applies at once. An expert is promoted if
//! uploading it is cheaper than computing its rows on the CPU, as in prefill, or if it is used much more than the
//! experts it displaces ([`MARGIN`]). Promotions based on use are limited per layer ([`SWAPS_MAX`]), so that uploads
//! never starve compute.
//!
//! Bytes on the device never exceed the capacity, a layer never demotes an expert that it needs, and the most used
//! experts end up on the device. This module knows nothing of devices or weights. Its only clock is the tick count.

use super::costs::Costs;
use crate::offload::{
    cache::{Admission, Cache},
    score::Score,
};
use coel_weights::layout::ExpertId;

/// Hysteresis: the factor by which an expert's score must exceed those of its victims.
const MARGIN: f64 = 2.0;
/// The limit, per layer, on promotions whose upload costs more than computing the expert on the CPU.
const SWAPS_MAX: usize = 2;

/// An expert that a layer needs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Need {
    pub(crate) id: ExpertId,
    pub(crate) rows: usize,
    /// `rows` as a share of all rows of the batch.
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

/// Counts of needed experts, by where they were computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Uses {
    /// Already on the device.
    pub(crate) hits: u64,
    /// Promoted on demand, and then computed on the device.
    pub(crate) promoted: u64,
    /// Computed by the CPU.
    pub(crate) on_cpu: u64,
}

#[derive(Debug)]
pub(super) struct DeviceCache {
    cache: Cache<ExpertId>,
    uses: Uses,
}

impl DeviceCache {
    /// An empty cache of `capacity` bytes on the device.
    pub(super) fn new(capacity: u64) -> Self {
        Self { cache: Cache::new(capacity), uses: Uses::default() }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.cache.capacity()
    }

    /// Bytes of the experts on the device.
    pub(super) fn used(&self) -> u64 {
        self.cache.used()
    }

    /// The number of experts on the device.
    pub(super) fn promoted_count(&self) -> usize {
        self.cache.resident_count()
    }

    pub(super) fn uses(&self) -> Uses {
        self.uses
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
    pub(super) fn fill(&mut self, in_memory: impl Fn(ExpertId) -> bool) -> Vec<Move> {
        let mut absent: Vec<(ExpertId, Score)> = self.cache.absent().filter(|(id, _)| in_memory(*id)).collect();
        absent.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        absent.retain(|(id, _)| self.promote_if_free(*id));
        absent.into_iter().map(|(id, _)| Move::Promote(id)).collect()
    }

    /// Advances the clock. Called once per batch.
    pub(super) fn tick(&mut self) {
        self.cache.tick();
    }

    /// Records the experts that a layer needs, and returns the moves to make. Each expert must be on the device or in
    /// host memory.
    pub(super) fn need(&mut self, needs: &[Need], costs: &Costs) -> Vec<Move> {
        let mut on_cpu = Vec::new();
        for need in needs {
            let Some(score) = self.cache.touch(need.id, need.share) else { continue };
            self.cache.pin(need.id);
            match self.cache.is_resident(need.id) {
                true => self.uses.hits += 1,
                false => on_cpu.push((*need, score)),
            }
        }
        on_cpu.sort_by(|(a, score), (b, higher)| higher.total_cmp(score).then(a.id.cmp(&b.id)));
        let (mut moves, mut swaps) = (Vec::new(), 0);
        for (need, score) in on_cpu {
            if self.is_promoted(need.id) {
                continue; // listed twice
            }
            let pays = costs.is_upload_cheaper(need.rows);
            let admission = if pays { Admission::Required } else { Admission::IfWorth(score.divided_by(MARGIN)) };
            let may_move = pays || swaps < SWAPS_MAX;
            if may_move && self.promote(need.id, admission, &mut moves) {
                swaps += usize::from(!pays);
                self.uses.promoted += 1;
            } else {
                self.uses.on_cpu += 1;
            }
        }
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
        let (mut moves, mut swaps) = (Vec::new(), 0);
        for id in ids {
            let Some(score) = self.cache.score_if_used(*id, 1.0).filter(|_| !self.is_promoted(*id)) else { continue };
            let admission = Admission::IfWorth(score.divided_by(MARGIN));
            if swaps < SWAPS_MAX && self.promote(*id, admission, &mut moves) {
                swaps += 1;
            }
        }
        for id in ids {
            self.cache.unpredict(*id);
        }
        moves
    }

    fn promote(&mut self, id: ExpertId, admission: Admission, moves: &mut Vec<Move>) -> bool {
        let Some(demoted) = self.cache.admit(id, admission) else { return false };
        moves.extend(demoted.into_iter().map(Move::Demote));
        moves.push(Move::Promote(id));
        true
    }
}

#[cfg(test)]
mod tests;
