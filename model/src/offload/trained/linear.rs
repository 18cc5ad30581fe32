//! Online linear regression by normalized least mean squares (NLMS).
//!
//! An update costs as much as a prediction, needs no memory besides the weights, and cannot diverge at a rate below 2.

/// The weight of the latest row in a running mean of inputs.
const MEAN_RATE: f32 = 0.02;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Linear {
    outputs: usize,
    /// `[inputs, outputs]`
    pub weights: Vec<f32>,
}

impl Linear {
    /// A model with zero weights.
    pub fn new(inputs: usize, outputs: usize) -> Self {
        Self { outputs, weights: vec![0.0; inputs * outputs] }
    }

    /// `prior` plus the learned correction.
    pub fn apply(&self, inputs: &[f32], prior: &[f32]) -> Vec<f32> {
        let mut sums = prior.to_vec();
        for (input, weights) in inputs.iter().zip(self.weights.chunks_exact(self.outputs)) {
            sums.iter_mut().zip(weights).for_each(|(sum, weight)| *sum += input * weight);
        }
        sums
    }

    /// One NLMS step, which removes the fraction `rate` of `errors` at these inputs. It is skipped if any value is not
    /// finite.
    pub fn update(&mut self, inputs: &[f32], errors: &[f32], rate: f32) {
        let energy = squares(inputs);
        if !(energy + squares(errors)).is_finite() {
            return;
        }
        // The floor keeps a row of near zeros from taking a huge step.
        let step = rate / energy.max(0.1);
        for (input, weights) in inputs.iter().zip(self.weights.chunks_exact_mut(self.outputs)) {
            weights.iter_mut().zip(errors).for_each(|(weight, error)| *weight += step * input * error);
        }
    }
}

/// Subtracts the running mean from a group of inputs, and normalizes the result. Otherwise the mean would dominate
/// every update.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Centering {
    pub mean: Vec<f32>,
}

impl Centering {
    pub fn new(width: usize) -> Self {
        Self { mean: vec![0.0; width] }
    }

    /// Appends the centered `values`, scaled to the norm `length`, to `inputs`.
    pub fn push(&mut self, values: &[f32], length: f32, inputs: &mut Vec<f32>) {
        let start = inputs.len();
        inputs.extend(values.iter().zip(&self.mean).map(|(value, mean)| value - mean));
        let direction = &mut inputs[start..];
        let norm = squares(direction).sqrt();
        if !norm.is_normal() {
            return direction.fill(0.0);
        }
        for (value, mean) in direction.iter_mut().zip(&mut self.mean) {
            *mean += MEAN_RATE * *value;
            *value *= length / norm;
        }
    }
}

pub(super) fn squares(values: &[f32]) -> f32 {
    values.iter().map(|value| value * value).sum()
}

/// The probability that at least one of two independent events happens.
pub(super) fn either(one: f32, other: f32) -> f32 {
    one + other - one * other
}
