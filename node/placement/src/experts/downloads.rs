//! Discounts upgrades to ladder rungs that must be downloaded from the cloud.
//!
//! A finished download only raises the gain of upgrades that the plan already chose, so the plan is stable while rungs
//! arrive.

use std::sync::Arc;

use coel_store::{ExpertId, Holdings, Precision, Slice};

use crate::budget::ModelSizes;

/// The discount on a download: it beats a rung that is already on disk only if it saves a third more loss per byte. The
/// value is a guess.
const WEIGHT: f64 = 0.75;
/// The discount while downloads are stalled: they get only the memory that rungs already on disk cannot use.
const STALLED_WEIGHT: f64 = WEIGHT / (1u64 << 40) as f64;

/// A ladder, and the blobs that the live members have listed.
#[derive(Debug, Clone)]
pub(crate) struct Downloads {
    pub sizes: Arc<ModelSizes>,
    pub lists: Vec<Holdings>,
    pub is_stalled: bool,
}

impl Downloads {
    /// Whether only the cloud has this rung of the expert.
    pub fn is_needed(&self, expert: ExpertId, rung: Precision) -> bool {
        let is_listed = |index| self.lists.iter().any(|list| list.has(index, blob_of(rung)));
        self.sizes.rungs().get(rung).is_some_and(|it| it.is_in_cloud)
            && !self.sizes.expert_position(expert).is_some_and(is_listed)
    }

    /// The factor on the loss that a step up to `rung` saves.
    pub fn weight(&self, expert: ExpertId, rung: Precision) -> f64 {
        match self.is_needed(expert, rung) {
            true if self.is_stalled => STALLED_WEIGHT,
            true => WEIGHT,
            false => 1.0,
        }
    }
}

/// The manifest slice under which a rung is stored.
pub(crate) fn blob_of(rung: Precision) -> Slice {
    [Slice::Base, Slice::Refine, Slice::Exact][rung as usize]
}
