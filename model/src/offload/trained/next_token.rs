//! Predicts which experts a layer will choose for the next token, which tells the disk cache what to keep.
//!
//! The prior is each expert's recent rate of use. The correction is learned from the current token's routes and hidden
//! state.

use coel_common::router::Route;

use super::linear::{Centering, Linear, either};
use crate::offload::forecast::Outlook;

/// The hidden state is reduced to this many inputs by summing its chunks. Using the full state predicts no better, and
/// the larger predictor would take memory from the experts.
const FOLDED: usize = 256;
/// The scale of the hidden state in the inputs.
const STATE_LENGTH: f32 = 2.0;
/// The scale of the expert uses in the inputs.
const USE_SCALE: f32 = 0.3;
/// The learning rate.
const RATE: f32 = 0.12;
/// The rates of a fast and a slow moving average of each expert's use. The prior is the mean of the two averages.
const USE_RATES: [f32; 2] = [0.04, 0.01];
/// The most sequences whose last row is tracked. Larger batches need nearly every expert anyway.
const SEQUENCES_MAX: usize = 8;

/// Consecutive rows of a batch that belong to one sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub sequence: u64,
    /// The first row's position in its sequence.
    pub position: usize,
    pub rows: usize,
}

/// A prediction that awaits the sequence's next row.
#[derive(Clone, Debug, PartialEq)]
struct Pending {
    /// The sequence and position of that next row.
    awaits: (u64, usize),
    inputs: Vec<f32>,
    predicted: Vec<f32>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct NextToken {
    correction: Linear,
    state: Centering,
    uses: [Vec<f32>; 2],
    pending: Vec<Pending>,
}

impl NextToken {
    pub fn new(experts: usize, top_k: usize) -> Self {
        let uses = USE_RATES.map(|_| vec![top_k as f32 / experts as f32; experts]);
        Self {
            correction: Linear::new(FOLDED + experts, experts),
            state: Centering::new(FOLDED),
            uses,
            pending: Vec::new(),
        }
    }

    /// The total length of [`parameters`](Self::parameters).
    pub fn size(experts: usize) -> usize {
        // The correction's weights, the mean of the state, and the two averages of use.
        (FOLDED + experts) * experts + FOLDED + 2 * experts
    }

    /// The most f32 values that pending predictions hold, in addition to the parameters.
    pub fn pending_size(experts: usize) -> usize {
        SEQUENCES_MAX * (FOLDED + 2 * experts)
    }

    pub fn parameters(&mut self) -> [&mut [f32]; 4] {
        let Self { correction, state, uses: [fast, slow], .. } = self;
        [&mut correction.weights, &mut state.mean, fast, slow]
    }

    /// Each expert's recent share of rows.
    pub fn rates(&self) -> Vec<f32> {
        let [fast, slow] = &self.uses;
        fast.iter().zip(slow).map(|(fast, slow)| (fast + slow) / 2.0).collect()
    }

    /// Observes a batch from `first_row` on, and returns each expert's outlook for the following batch. `rows` is the
    /// router's input.
    pub fn observe(
        &mut self,
        runs: &[Run],
        rows: &[f32],
        routes: &[Vec<Route>],
        first_row: usize,
        learns: bool,
    ) -> Vec<Outlook> {
        let mut earlier = std::mem::take(&mut self.pending);
        // If decoding sequences alternate between batches, as in a pipeline, one batch does not predict the next.
        let is_successor = |run: &Run| earlier.iter().any(|row| row.awaits == (run.sequence, run.position));
        let is_interleaved = !earlier.is_empty() && runs.iter().all(|run| run.rows == 1 && !is_successor(run));
        let mut outlooks = vec![Outlook::default(); self.uses[0].len()];
        let mut rows = rows.chunks_exact(rows.len() / routes.len()).zip(routes).enumerate();
        for run in runs {
            let found = earlier.iter().position(|row| row.awaits == (run.sequence, run.position));
            // The latest prediction of this sequence: one from the previous batch, then that of each row in turn.
            let mut last = found.map(|index| earlier.swap_remove(index));
            for (row_in_run, (row_in_batch, (row, chosen))) in rows.by_ref().take(run.rows).enumerate() {
                let previous = last.take();
                if row_in_batch >= first_row {
                    let to_learn_from = if learns { previous } else { None };
                    let awaits = (run.sequence, run.position + row_in_run + 1);
                    last = Some(self.step(to_learn_from, row, chosen, awaits));
                }
            }
            let rates = self.rates();
            let predicted = match &last {
                Some(last) if !is_interleaved => &last.predicted,
                _ => &rates,
            };
            for ((outlook, next), later) in outlooks.iter_mut().zip(predicted).zip(&rates) {
                *outlook =
                    Outlook { next: either(outlook.next, chance(*next)), later: either(outlook.later, chance(*later)) };
            }
            if self.pending.len() < SEQUENCES_MAX {
                self.pending.extend(last);
            }
        }
        outlooks
    }

    /// Learns from the error of the `previous` prediction, if any, and predicts the experts of the row after `row`.
    fn step(&mut self, previous: Option<Pending>, row: &[f32], chosen: &[Route], awaits: (u64, usize)) -> Pending {
        let mut used = vec![0.0; self.uses[0].len()];
        for route in chosen {
            used[usize::from(route.expert)] = 1.0;
        }
        if let Some(Pending { inputs, predicted, .. }) = previous {
            let errors: Vec<f32> = used.iter().zip(predicted).map(|(used, predicted)| used - predicted).collect();
            self.correction.update(&inputs, &errors, RATE);
        }
        let mut folded = [0.0; FOLDED];
        for part in row.chunks(FOLDED) {
            for (sum, value) in folded.iter_mut().zip(part) {
                *sum += value;
            }
        }
        let mut inputs = Vec::with_capacity(FOLDED + used.len());
        self.state.push(&folded, STATE_LENGTH, &mut inputs);
        inputs.extend(used.iter().zip(self.rates()).map(|(used, rate)| USE_SCALE * (used - rate)));
        for (uses, rate) in self.uses.iter_mut().zip(USE_RATES) {
            // The floor keeps the average of an unused expert from becoming a subnormal number, which is slow.
            for (mean, used) in uses.iter_mut().zip(&used) {
                *mean = (*mean + rate * (used - *mean)).max(1e-6);
            }
        }
        Pending { awaits, predicted: self.correction.apply(&inputs, &self.rates()), inputs }
    }
}

/// A linear model's output as a probability.
fn chance(value: f32) -> f32 {
    if value.is_nan() { 0.0 } else { value.clamp(0.0, 1.0) }
}
