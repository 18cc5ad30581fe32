//! Backward compatibility: the planner input types of the released API, superseded methods, and the deprecated names
//! from release 4994005 that `coel-node` re-exports.

pub(crate) mod facts;
pub(crate) mod models;

use std::sync::Arc;
use std::time::Instant;

use coel_store::internal::Rungs;
use coel_store::{ExpertId, Manifest, ModelId, Placement, Precision};
use coel_weights::config::ModelConfig;

use crate::budget::{ExpertSizes, Holdings, ModelSizes};
pub use crate::experts::obtainable::explain_unobtainable as out_of_reach;
use crate::experts::obtainable::obtainable;
use crate::facts::since::Since;
use crate::leader::unavailable::Unavailable;

/// The experts of a model without a ladder, at the precisions obtainable from `holders` and from the replicas in
/// `serves`.
pub fn had(
    model: ModelId,
    manifest: &Manifest,
    holders: &[Option<&Holdings>],
    serves: impl Fn(ExpertId) -> Option<Precision>,
) -> ExpertSizes {
    obtainable(model, manifest, &Rungs::default(), holders, serves)
}

impl ModelSizes {
    /// The sizes of a registered model, whose encoded manifest has `manifest_bytes`.
    pub fn of_manifest(manifest: &Manifest, manifest_bytes: u64, config: &ModelConfig) -> Self {
        Self::of_spec(manifest, manifest_bytes, &Arc::new(config.clone()).into())
    }
}

impl Since {
    /// Classifies down members by downtime as awaited (expected to return) or given up. Members that have only just
    /// gone down are in neither set. Only members with replicas in `placed` are awaited.
    pub fn unavailable(&self, placed: Option<&Placement>, now: Instant) -> Unavailable {
        self.unavailable_if(|node| placed.is_some_and(|placed| placed.of(*node).next().is_some()), now)
    }
}

#[doc(hidden)]
impl Since {
    #[deprecated(note = "renamed to `unavailable`")]
    pub fn away(&self, placed: Option<&Placement>, now: Instant) -> Unavailable {
        self.unavailable(placed, now)
    }
}
