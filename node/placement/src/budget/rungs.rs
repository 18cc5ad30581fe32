//! Size calculations for a ladder: a model whose precisions, called rungs, come from separately quantized files.

use coel_store::{Precision, Rungs};

use super::ModelSizes;

impl ModelSizes {
    /// Attaches the names, errors and sources of the rungs.
    #[must_use]
    pub fn with_rungs(self, rungs: Rungs) -> Self {
        Self { rungs, ..self }
    }

    /// The rung that each precision stands for.
    pub fn rungs(&self) -> &Rungs {
        &self.rungs
    }

    /// Whether each precision comes from a separate file.
    pub fn is_ladder(&self) -> bool {
        !self.rungs.is_empty()
    }

    /// Whether it is a ladder of two rungs, which leaves the `Q8` slot empty.
    pub(crate) fn lacks_middle_rung(&self) -> bool {
        self.is_ladder() && self.rungs.get(Precision::Q8).is_none()
    }

    /// Bytes of the lowest rung that stay on disk as a fallback when the trunk and all experts are at these precisions.
    pub(crate) fn fallback_bytes(&self, trunk: Precision, experts: Precision) -> u64 {
        let kept = |at: Precision, bytes| if self.is_ladder() && at > Precision::Q4 { bytes } else { 0 };
        kept(trunk, self.stored_trunk_bytes(Precision::Q4)) + kept(experts, self.experts_bytes(Precision::Q4))
    }

    /// Bytes of weights that may be assigned to a disk of `disk_bytes`, which also keeps `fallback_bytes` of the lowest
    /// rung. An upgrade adds only the size difference to the assigned bytes, but adds the whole higher blob to the
    /// disk.
    pub(crate) fn assignable_bytes(&self, disk_bytes: u64, fallback_bytes: u64) -> u64 {
        if !self.is_ladder() || disk_bytes < fallback_bytes {
            return disk_bytes;
        }
        let spare = disk_bytes - fallback_bytes;
        let rung_bytes = |at: Precision| (self.stored_trunk_bytes(at) + self.experts_bytes(at)) as f64;
        // The part of a blob of the next rung that counts as newly assigned.
        let assigned_share = 1.0 - rung_bytes(Precision::Q4) / rung_bytes(Precision::Q8);
        spare.max(fallback_bytes.saturating_add((spare as f64 * assigned_share) as u64))
    }
}
