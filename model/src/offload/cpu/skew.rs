//! Measures whether the scores of experts say anything about their next use.
//!
//! If routes are even, a high score is chance. Swaps then gain no hits, but never end.

use crate::offload::score::Score;

/// The uses over which the skew is averaged, in units of a whole batch's rows.
const HORIZON: f64 = 2048.0;
/// The skew that is assumed at first, so that a cold cache adapts at once.
const SKEW_ASSUMED: f64 = 2.0;
/// Routes count as even while the skew is this close to 1. For even routes, its standard deviation is below 0.01.
const SKEW_TOLERANCE: f64 = 0.05;
/// The standard deviations above the mean from which on a score is no chance, even if all other routes are even.
const CHANCE_DEVIATIONS: f64 = 6.0;

/// The score that a needed expert had before, over the mean score of all experts. It is 1 for even routes, and less
/// just after routes have moved to other experts.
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

    /// Whether routes are even and explain the `score` of one among `experts`, which was used at `tick`.
    pub(super) fn is_chance(&self, tick: u64, score: Score, experts: usize) -> bool {
        let one_use = Score::NONE.after_use(tick, 1.0);
        let mean_uses = self.total.ratio_to(one_use) / experts as f64;
        // A decaying sum of independent uses has a variance of at most half its mean.
        let uses_max = mean_uses + 1.0 + CHANCE_DEVIATIONS * (mean_uses / 2.0).sqrt();
        (self.mean - 1.0).abs() < SKEW_TOLERANCE && score.ratio_to(one_use) <= uses_max
    }
}
