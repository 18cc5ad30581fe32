//! Lowers the priority of precision upgrades whose ladder rung must first be downloaded from the cloud.
//!
//! A finished download only raises the gain of upgrades that the plan already chose, so the plan is stable while rungs
//! arrive.

use std::sync::Arc;

use coel_store::{ExpertId, Holdings, Precision, Slice};

use crate::budget::ModelSizes;

/// The weight of an upgrade that needs a download. It beats a rung that is already on disk only if it saves a third
/// more loss per byte. The value is a guess.
const WEIGHT: f64 = 0.75;
/// The weight while downloads are stalled. Such upgrades then get only the memory that rungs on disk cannot use.
const STALLED_WEIGHT: f64 = WEIGHT / (1u64 << 40) as f64;

/// A ladder's sizes, and the blobs that the live members advertise.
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

    /// The weight to apply to the loss that an upgrade to `rung` saves.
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
