//! Tracks a drafter's acceptance rate, and pauses the drafter when it does not pay off.

use super::costs::{Costs, Median};

/// Learning rate and range of the log-odds correction.
const BIAS_RATE: f32 = 0.2;
const BIAS_MIN: f32 = -8.0;
const BIAS_MAX: f32 = 3.0;
/// The hit rate is a running mean over drafts. These are its initial sample count, which weights the prior
/// [`HIT_RATE_ASSUMED`], and the cap on that count.
const HIT_RATE_DRAFTS_INITIAL: f32 = 3.0;
const HIT_RATE_DRAFTS_MAX: f32 = 16.0;
const HIT_RATE_ASSUMED: f32 = 0.7;
/// The most drafts that a model is asked for at once.
const DRAFTS_MAX: usize = 8;
/// An unprofitable drafter gets this many trial calls between pauses. One would not be enough: the first call is slow,
/// since the drafter must catch up with the sequence.
const TRIAL_CALLS: usize = 4;
/// The length of the first pause, in tokens. Each further pause is twice as long.
const PAUSE_TOKENS: usize = 48;

/// The statistics of one drafter in one completion.
pub(super) struct Acceptance {
    /// A correction that is added to the log-odds of the drafter's own probabilities.
    bias: f32,
    hit_rate: f32,
    drafts: f32,
    /// Seconds per draft.
    drafting: Median,
    /// Unprofitable calls minus profitable ones.
    losses: usize,
    paused_until: usize,
}

impl Default for Acceptance {
    fn default() -> Self {
        Self {
            bias: 0.0,
            hit_rate: HIT_RATE_ASSUMED,
            drafts: HIT_RATE_DRAFTS_INITIAL,
            drafting: Median::default(),
            losses: 0,
            paused_until: 0,
        }
    }
}

impl Acceptance {
    /// The probability that a draft is accepted, given that those before it are. `stated` is the drafter's own
    /// probability, which may be out of range or NaN.
    pub fn chance(&self, stated: f32) -> f32 {
        let stated = if stated > 0.001 { stated.min(0.995) } else { 0.001 };
        stated / (stated + (1.0 - stated) * (-self.bias).exp())
    }

    pub fn note_draft(&mut self, stated: f32, is_right: bool) {
        let hit = f32::from(is_right);
        self.bias = (self.bias + BIAS_RATE * (hit - self.chance(stated))).clamp(BIAS_MIN, BIAS_MAX);
        self.drafts = (self.drafts + 1.0).min(HIT_RATE_DRAFTS_MAX);
        self.hit_rate += (hit - self.hit_rate) / self.drafts;
    }

    /// Records a call at `position` that produced `drafts` in `seconds`.
    pub fn note_call(&mut self, costs: Costs, position: usize, drafts: usize, seconds: f32) {
        self.drafting.add(seconds / drafts.max(1) as f32);
        if drafts == 0 {
            self.note_draft(0.0, false);
        }
        if self.profitable_drafts(costs) > 0 {
            self.losses = self.losses.saturating_sub(1);
            return;
        }
        self.losses += 1;
        if self.losses.is_multiple_of(TRIAL_CALLS) {
            let doublings = (self.losses / TRIAL_CALLS - 1).min(16);
            self.paused_until = position + (PAUSE_TOKENS << doublings);
        }
    }

    /// The number of drafts to request at `position`.
    pub fn wanted(&self, costs: Costs, position: usize) -> usize {
        let trial_drafts = usize::from(position >= self.paused_until);
        self.profitable_drafts(costs).max(trial_drafts)
    }

    fn profitable_drafts(&self, costs: Costs) -> usize {
        let draft_seconds = self.drafting.get().unwrap_or(0.0);
        // One row of a step is not a draft.
        costs.serial().best_rows(&[self.hit_rate; DRAFTS_MAX], DRAFTS_MAX + 1, draft_seconds) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::speculation::costs::tests::measured;

    #[test]
    fn draft_probabilities_are_calibrated_to_the_hit_rate() {
        for stated in [0.05, 0.99, 7.0] {
            let mut record = Acceptance::default();
            (0..200).for_each(|index| record.note_draft(stated, index % 2 == 0));
            assert!((record.chance(stated) - 0.5).abs() < 0.05, "{stated}");
            assert!(record.chance(f32::NAN) < 0.05);
        }
    }

    /// Counts the calls to a drafter over 1,000 positions. Its first call is slow.
    fn calls(seconds: f32, is_right: impl Fn(usize) -> bool) -> usize {
        let (costs, mut record) = (measured(0.4, 0.0).costs(1, false).unwrap(), Acceptance::default());
        let is_asked = |position: &usize| {
            let is_asked = record.wanted(costs, *position) > 0;
            if is_asked {
                record.note_call(costs, *position, 1, if *position == 0 { 100.0 } else { seconds });
                record.note_draft(0.9, is_right(*position));
            }
            is_asked
        };
        (0..1000).filter(is_asked).count()
    }

    #[test]
    fn a_wrong_or_slow_drafter_is_paused_and_comes_back_if_it_improves() {
        assert_eq!(calls(0.1, |_| true), 1000);
        assert!(calls(0.1, |_| false) < 30);
        assert!(calls(1.0, |_| true) < 30);
        assert!(calls(0.1, |position| position > 30) > 800);
    }
}
