//! Steps whose last tokens are drafts, which a later step may replace.

use coel_common::{CHUNK_ROWS, slots::JOURNAL_ROWS};
use coel_weights::config::ModelSpec;

use super::{
    error::EngineError,
    results::{Advanced, Ran},
    setup::ExecutorKind,
};

const UNVERIFIED_ROWS_MAX: usize = 64;
// A sliding window stops advancing at the last verified token, and has pages for only one batch beyond it.
const _: () = assert!(UNVERIFIED_ROWS_MAX < CHUNK_ROWS);

/// The most drafts that a session may hold, over all of its steps.
pub fn unverified_rows_max(spec: &ModelSpec) -> usize {
    let is_recurrent = spec.layers().iter().any(|layer| layer.delta_net().is_some());
    if is_recurrent { JOURNAL_ROWS - 1 } else { UNVERIFIED_ROWS_MAX }
}

/// Marks a step's draft tokens, and selects its logits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verify {
    /// The length of the sequence's verified prefix, which may end before, within or after the step.
    pub verified: usize,
    /// The number of trailing rows whose logits are returned. Only the last stage reads this.
    pub sampled: usize,
    /// As in [`Want::Top`](crate::nn::batch::Want::Top), for each sampled row.
    pub top: Option<usize>,
}

/// The result of a step with drafts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verified {
    /// The step's result, without logits and routes.
    pub ran: Ran,
    /// The logits and shortlist of each sampled row. A draft also has its own `pairs_elsewhere`.
    pub sampled: Vec<Advanced>,
}

impl Verify {
    pub fn new(verified: usize, sampled: usize, top: Option<usize>) -> Self {
        Self { verified, sampled, top }
    }

    /// The position to which the session must be able to roll back, if a step up to `end` has drafts. It is the
    /// position of the last verified token, because a failover requests that token's logits again. The result is at
    /// least 1, since rolling back to 0 needs no saved state.
    pub(super) fn floor(self, end: usize) -> Option<usize> {
        (self.verified < end).then(|| self.verified.saturating_sub(1).max(1))
    }

    /// Checks a step of `rows` rows from `position` on.
    pub(super) fn check(
        self,
        position: usize,
        rows: usize,
        spec: &ModelSpec,
        executor: ExecutorKind,
    ) -> Result<(), EngineError> {
        let drafts = (position + rows).saturating_sub(self.verified);
        let most = unverified_rows_max(spec);
        let why = if drafts > most {
            format!("{drafts} unverified tokens, but this model allows {most}")
        } else if self.sampled > rows.min(most + 1) {
            format!("{} sampled rows, but this step allows {}", self.sampled, rows.min(most + 1))
        } else if drafts > 0 && executor != ExecutorKind::Tuned {
            format!("the {executor} executor cannot verify drafts, because its results depend on the batch")
        } else {
            return Ok(());
        };
        Err(EngineError::Call(why))
    }
}
