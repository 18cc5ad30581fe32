//! The recent traffic that a gate is fitted on, and when a fit is due. Pure. Samples stay in this node's memory.

use std::collections::VecDeque;

use coel_model::gate::SAMPLE_TOKENS;
use coel_model::nn::cost_gate::ExpertCosts;

/// The minimum number of tokens for a fit. The fit is repeated after this many new tokens.
const TOKENS_MIN: usize = 512;
/// The maximum number of tokens kept. The oldest samples are dropped first.
const TOKENS_MAX: usize = 1024;
/// An expert's cost has changed if it differs by this factor.
const COST_FACTOR: f32 = 2.0;
/// A fit is repeated if the costs of this share of the experts have changed.
const CHANGED_SHARE: f32 = 0.1;

#[derive(Debug, Default)]
pub(super) struct Samples {
    recent: VecDeque<Vec<u32>>,
    new_tokens: usize,
}

impl Samples {
    /// Samples the last tokens of a finished sequence, which contain the reply. Replies matter most because the gate
    /// mainly speeds up decode, where each token waits for one round trip per layer.
    pub fn add(&mut self, sequence: &[u32]) {
        let sample = &sequence[sequence.len().saturating_sub(SAMPLE_TOKENS)..];
        if self.recent.iter().any(|known| known == sample) {
            return;
        }
        self.new_tokens = self.new_tokens.saturating_add(sample.len());
        self.recent.push_back(sample.to_vec());
        while self.tokens() > TOKENS_MAX {
            self.recent.pop_front();
        }
    }

    fn tokens(&self) -> usize {
        self.recent.iter().map(Vec::len).sum()
    }

    /// The samples, if a fit is due. `fitted` are the costs of the last fit that succeeded.
    pub fn take_if_due(&mut self, fitted: Option<&ExpertCosts>, costs: &ExpertCosts) -> Option<Vec<Vec<u32>>> {
        let is_stale = self.new_tokens >= TOKENS_MIN || fitted.is_none_or(|fitted| has_changed(fitted, costs));
        if !is_stale || self.tokens() < TOKENS_MIN {
            return None;
        }
        self.new_tokens = 0;
        Some(self.recent.iter().cloned().collect())
    }
}

fn has_changed(before: &ExpertCosts, now: &ExpertCosts) -> bool {
    let pairs = || before.iter().flatten().zip(now.iter().flatten());
    let changed = pairs().filter(|(a, b)| a.max(**b) > COST_FACTOR * a.min(**b)).count();
    changed as f32 > CHANGED_SHARE * pairs().count() as f32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(samples: &mut Samples, sequences: std::ops::Range<u32>) {
        sequences.for_each(|token| samples.add(&[vec![0; 500], vec![token; SAMPLE_TOKENS]].concat()));
    }

    #[test]
    fn a_fit_is_due_after_new_traffic_or_a_change_of_costs() {
        let (mut samples, costs) = (Samples::default(), vec![vec![0.0, 0.0, 0.002, 0.002]]);
        add(&mut samples, 0..3);
        add(&mut samples, 0..3);
        assert_eq!(samples.take_if_due(None, &costs), None, "repeated requests add nothing");
        add(&mut samples, 3..4);
        assert_eq!(samples.take_if_due(None, &costs).unwrap()[3], [3; SAMPLE_TOKENS]);
        for (now, is_due) in [([0.0, 0.0, 0.003, 0.002], false), ([0.0, 0.0, 0.01, 0.002], true), ([0.0; 4], true)] {
            assert_eq!(samples.take_if_due(Some(&costs), &vec![now.into()]).is_some(), is_due, "{now:?}");
        }
        add(&mut samples, 4..20);
        let due = samples.take_if_due(Some(&costs), &costs).unwrap();
        assert_eq!(due.iter().map(|sample| sample[0]).collect::<Vec<_>>(), Vec::from_iter(12..20));
    }
}
