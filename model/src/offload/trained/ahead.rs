//! Predicts which experts a later layer will choose for the same rows.
//!
//! The prior is that layer's router applied to the current hidden state. A [`Head`] learns a correction from the prior
//! to the real logits. It also learns to convert a logit's margin above the top-k boundary into the probability that
//! the expert is chosen.

use coel_common::router::{Route, route};
use coel_kernels::math::sigmoid;
use serde::Serialize;

use super::linear::{Centering, Linear, either, squares};

/// The scale of the missing experts' routing weights in the inputs, and the constant bias input. The centered logits
/// have a norm of 1.
const MISSING_SCALE: f32 = 2.0;
const BIAS_INPUT: f32 = 0.7;
/// The learning rate decays from `RATE_FLOOR + RATE_START` to `RATE_FLOOR`. The floor is high so that the predictor
/// follows changes of topic.
const RATE_FLOOR: f32 = 0.15;
const RATE_START: f32 = 0.3;
const RATE_HALF_ROWS: f32 = 500.0;
/// The slope converts a margin, in standard deviations of a row's logits, to log-odds. These are its initial value, its
/// bounds and its learning rate.
const SLOPE_START: f32 = 6.0;
const SLOPE_MIN: f32 = 0.1;
const SLOPE_MAX: f32 = 100.0;
const SLOPE_RATE: f32 = 0.01;

/// The distance of a prediction, in MoE layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Horizon {
    One,
    /// One layer ahead, with a prior that also runs the next layer's attention. Used if the current layer has to wait
    /// for several experts anyway.
    OneWithAttention,
    Two,
    Four,
}

impl Horizon {
    pub(crate) const ALL: [Self; 4] = [Self::One, Self::OneWithAttention, Self::Two, Self::Four];

    pub(crate) const fn layers(self) -> usize {
        match self {
            Self::One | Self::OneWithAttention => 1,
            Self::Two => 2,
            Self::Four => 4,
        }
    }
}

/// Counts of how many router choices were predicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Recall {
    /// The (row, expert) pairs that were chosen.
    pub pairs: u64,
    /// The chosen pairs that were among the top k of the untrained prior.
    pub prior: u64,
    /// The chosen pairs that were among the top k of the prediction.
    pub trained: u64,
    /// The chosen pairs that were among the top [`widened(k)`](Self::widened) of the prediction.
    pub trained_wide: u64,
}

impl Recall {
    /// `top_k` times 1.5, rounded up.
    pub(crate) const fn widened(top_k: usize) -> usize {
        top_k + top_k.div_ceil(2)
    }

    fn count(&mut self, prior: &[f32], predicted: &[f32], chosen: &[Route]) {
        let found = |scores: &[f32], top: usize| {
            let best = route(&mut scores.to_vec(), top, false);
            chosen.iter().filter(|route| best.iter().any(|other| other.expert == route.expert)).count() as u64
        };
        self.pairs += chosen.len() as u64;
        self.prior += found(prior, chosen.len());
        self.trained += found(predicted, chosen.len());
        self.trained_wide += found(predicted, Self::widened(chosen.len()));
    }
}

/// A batch's state at the layer that makes a prediction.
pub(crate) struct Source<'a> {
    pub layer: usize,
    /// The rows before this one are left out.
    pub first_row: usize,
    /// The layer's router logits, `[n, experts]`.
    pub logits: &'a [f32],
    pub routes: &'a [Vec<Route>],
    /// For each expert, whether its output is missing from the hidden state that the priors were computed from.
    pub missing: &'a [bool],
    /// Whether the prediction is acted on. Otherwise it is only for training.
    pub is_used: bool,
}

/// A prediction that stays with its batch until the target layer reveals the true routes.
#[derive(Clone, Debug)]
pub(crate) struct Guess {
    pub(super) source: usize,
    pub horizon: Horizon,
    pub target: usize,
    first_row: usize,
    inputs: Vec<f32>,
    prior: Vec<f32>,
    /// By expert, the probability that some row needs it.
    pub needs: Vec<f32>,
    /// The predicted top k experts of each row.
    pub routes: Vec<Vec<Route>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Head {
    correction: Linear,
    prior: Centering,
    logits: Centering,
    slope: f32,
}

impl Head {
    pub fn new(experts: usize) -> Self {
        let prior = Centering::new(experts);
        let logits = Centering::new(experts);
        Self { correction: Linear::new(Self::inputs(experts), experts), prior, logits, slope: SLOPE_START }
    }

    /// A row's inputs are the prior, the source layer's logits, the weights of its missing experts, and a bias.
    fn inputs(experts: usize) -> usize {
        3 * experts + 1
    }

    /// The total length of [`parameters`](Self::parameters).
    pub fn size(experts: usize) -> usize {
        // The correction's weights, the two means, and the slope.
        Self::inputs(experts) * experts + 2 * experts + 1
    }

    pub fn parameters(&mut self) -> [&mut [f32]; 4] {
        let Self { correction, prior, logits, slope } = self;
        [&mut correction.weights, &mut prior.mean, &mut logits.mean, std::slice::from_mut(slope)]
    }

    /// Predicts the routes of layer `target`. `prior` has that layer's router logits for the current hidden state of
    /// all rows.
    pub fn guess(&mut self, from: &Source<'_>, horizon: Horizon, target: usize, prior: &[f32], top_k: usize) -> Guess {
        let experts = from.missing.len();
        let first_row = from.first_row;
        let needs = vec![0.0; experts];
        let mut guess = Guess {
            source: from.layer,
            horizon,
            target,
            first_row,
            inputs: Vec::new(),
            prior: Vec::new(),
            needs,
            routes: Vec::new(),
        };
        let rows = prior.chunks_exact(experts).zip(from.logits.chunks_exact(experts)).zip(from.routes);
        for ((prior, logits), routes) in rows.skip(first_row) {
            let prior = without_mean(prior);
            let start = guess.inputs.len();
            // A row's inputs are its prior, its logits, the weights of its missing experts, and a bias.
            self.prior.push(&prior, 1.0, &mut guess.inputs);
            self.logits.push(&without_mean(logits), 1.0, &mut guess.inputs);
            let missing_start = guess.inputs.len();
            let total = routes.iter().map(|route| route.weight).sum::<f32>();
            guess.inputs.resize(missing_start + experts, 0.0);
            for route in routes.iter().filter(|route| from.missing[usize::from(route.expert)]) {
                guess.inputs[missing_start + usize::from(route.expert)] = MISSING_SCALE * route.weight / total;
            }
            guess.inputs.push(BIAS_INPUT);
            if from.is_used {
                let mut predicted = self.correction.apply(&guess.inputs[start..], &prior);
                for (need, margin) in guess.needs.iter_mut().zip(margins(&predicted, top_k)) {
                    *need = either(*need, sigmoid(self.slope * margin));
                }
                guess.routes.push(route(&mut predicted, top_k, false));
            }
            guess.prior.extend(prior);
        }
        guess
    }

    /// Trains on the target layer's `logits` and `routes`. `trained_rows` is the number of rows trained on so far; with
    /// `None`, only recall is counted. Each row's recall is counted before training on that row, as it would be in
    /// decoding.
    pub fn learn(
        &mut self,
        guess: &Guess,
        logits: &[f32],
        routes: &[Vec<Route>],
        trained_rows: Option<u64>,
        mut recall: Option<&mut Recall>,
    ) {
        let experts = guess.needs.len();
        let truth = logits.chunks_exact(experts).zip(routes).skip(guess.first_row);
        let guessed = guess.inputs.chunks_exact(Self::inputs(experts)).zip(guess.prior.chunks_exact(experts));
        for ((inputs, prior), (logits, chosen)) in guessed.zip(truth) {
            let predicted = self.correction.apply(inputs, prior);
            if let Some(recall) = &mut recall {
                recall.count(prior, &predicted, chosen);
            }
            let Some(rows) = trained_rows else { continue };
            let errors: Vec<f32> = logits.iter().zip(&predicted).map(|(real, guessed)| real - guessed).collect();
            let rate = RATE_FLOOR + RATE_START / (1.0 + rows as f32 / RATE_HALF_ROWS);
            self.correction.update(inputs, &without_mean(&errors), rate);
            self.calibrate(&predicted, chosen);
        }
    }

    /// One step of logistic regression on the logarithm of the slope.
    fn calibrate(&mut self, predicted: &[f32], chosen: &[Route]) {
        if chosen.is_empty() {
            return;
        }
        let gradients = margins(predicted, chosen.len()).into_iter().zip(0..).map(|(margin, expert)| {
            let outcome = f32::from(chosen.iter().any(|route| route.expert == expert));
            (outcome - sigmoid(self.slope * margin)) * self.slope * margin
        });
        let step = SLOPE_RATE * gradients.sum::<f32>();
        if step.is_finite() {
            self.slope = (self.slope * (1.0 + step.clamp(-0.2, 0.2))).clamp(SLOPE_MIN, SLOPE_MAX);
        }
    }
}

/// Centers logits. Routing is invariant to a constant shift.
fn without_mean(logits: &[f32]) -> Vec<f32> {
    let mean = logits.iter().sum::<f32>() / logits.len() as f32;
    logits.iter().map(|logit| logit - mean).collect()
}

/// Each logit's distance above the top-k boundary, in standard deviations.
fn margins(logits: &[f32], top_k: usize) -> Vec<f32> {
    let mut sorted = logits.to_vec();
    sorted.sort_unstable_by(|a, b| b.total_cmp(a));
    // There is no boundary if `top_k` is 0 or takes every expert.
    let (Some(last_chosen), Some(first_left_out)) = (sorted.get(top_k.wrapping_sub(1)), sorted.get(top_k)) else {
        return vec![1.0; logits.len()];
    };
    let deviation = (squares(&without_mean(logits)) / logits.len() as f32).sqrt().max(f32::MIN_POSITIVE);
    let boundary = (last_chosen + first_left_out) / 2.0;
    logits.iter().map(|logit| (logit - boundary) / deviation).collect()
}
