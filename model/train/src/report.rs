//! The figures of a finished run, and whether its adapter is good enough to publish.

use serde::{Deserialize, Serialize};

/// A figure at the start and at the end of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Change {
    pub before: f64,
    pub after: f64,
}

/// The figures of a run. Losses are means per target token, in nats.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub steps: usize,
    pub examples: usize,
    pub validation_examples: usize,
    /// Earlier examples that were available for replay.
    pub replay_examples: usize,
    pub parameters: usize,
    /// Routed experts that were trained, in all layers.
    pub experts: usize,
    /// The tokens of all examples in all steps, anchors not included.
    pub tokens: u64,
    /// The rows that the steps computed: a common prefix counts once, and anchors count too.
    pub rows: u64,
    /// Time spent in steps.
    pub seconds: f64,
    /// The loss of each step's examples.
    pub losses: Vec<f64>,
    /// Validation losses, each with the number of steps before it.
    pub validation_losses: Vec<(usize, f64)>,
    /// `before` is with the adapter that the run continues, if any.
    pub validation_loss: Change,
    /// The loss on a sample of the earlier examples.
    pub replay_loss: Option<Change>,
    /// `before` is the base model's, so the bound holds however often an adapter is continued.
    pub general_perplexity: Change,
}

impl Report {
    pub fn perplexity_rise_percent(&self) -> f64 {
        100.0 * (self.general_perplexity.after / self.general_perplexity.before - 1.0)
    }

    /// Reasons not to publish the adapter; empty if there are none. NaN fails a check.
    pub fn objections(&self, rise_percent_max: f64) -> Vec<String> {
        let Change { before, after } = self.validation_loss;
        let rise = self.perplexity_rise_percent();
        let checks = [
            (after < before, format!("validation loss did not improve ({before:.4} to {after:.4})")),
            (
                rise <= rise_percent_max,
                format!("general-text perplexity changed by {rise:+.2} %, and the limit is {rise_percent_max:+} %"),
            ),
        ];
        checks.into_iter().filter(|(holds, _)| !holds).map(|(_, objection)| objection).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gate_needs_a_lower_loss_and_a_bounded_perplexity() {
        let objections = |loss, perplexity| {
            let validation_loss = Change { before: 2.0, after: loss };
            let general_perplexity = Change { before: 10.0, after: perplexity };
            Report { validation_loss, general_perplexity, ..Report::default() }.objections(2.0).len()
        };
        let cases = [(1.9, 10.1), (1.9, 9.0), (2.0, 10.1), (1.9, 10.3), (f64::NAN, f64::NAN)];
        assert_eq!(cases.map(|(loss, perplexity)| objections(loss, perplexity)), [0, 0, 1, 1, 2]);
    }
}
