//! Measures whether the scores of experts say anything about their next use.
//!
//! If routes are even, a high score is chance. Swaps then gain no hits, but never end.

use crate::offload::score::Score;

/// The uses over which the skew is averaged, in units of a whole batch's rows.
const HORIZON: f64 = 2048.0;
/// The skew that is assumed at first, so that a cold cache adapts at once.
const SKEW_ASSUMED: f64 = 2.0;
/// Routes with less skew count as even. Over [`HORIZON`], chance gives even routes a few percent.
const SKEW_MIN: f64 = 1.2;

/// The score that a needed expert had before, over the mean score of all experts. It is 1 for even routes.
#[derive(Debug)]
pub(super) struct Skew {
    mean: f64,
    /// The sum of all scores, now and before the current tick.
    total: Score,
    earlier_total: Score,
}

impl Default for Skew {
    fn default() -> Self {
        Self { mean: SKEW_ASSUMED, total: Score::NONE, earlier_total: Score::NONE }
    }
}

impl Skew {
    pub(super) fn tick(&mut self) {
        self.earlier_total = self.total;
    }

    /// Records a use by `share` of a batch's rows, of one among `experts` whose score was `before`.
    pub(super) fn note_use(&mut self, tick: u64, share: f64, before: Score, experts: usize) {
        self.total = self.total.after_use(tick, share);
        if self.earlier_total != Score::NONE {
            let skew = before.ratio_to(self.earlier_total).min(1.0) * experts as f64;
            self.mean += (skew - self.mean) * share / HORIZON;
        }
    }

    pub(super) fn is_even(&self) -> bool {
        self.mean < SKEW_MIN
    }
}
