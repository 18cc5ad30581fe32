//! The frequencies of rotary position embeddings.
//!
//! They are computed in f32 in the order that transformers uses, because an error in a frequency grows with the
//! position.

use std::{f64::consts::TAU, sync::Arc};

use super::{RopeScaling, Yarn};

/// A rotary embedding in the half-split (NeoX) layout: value `i` of a head is paired with value `i + head_dim / 2`.
#[derive(Clone, Debug, PartialEq)]
pub struct Rotary {
    pub theta: f32,
    pub scaling: RotaryScaling,
}

/// Scaling of the base frequencies that `theta` defines.
#[derive(Clone, Debug, PartialEq)]
pub enum RotaryScaling {
    /// No scaling, linear scaling or YaRN.
    Standard(RopeScaling),
    Llama3(Llama3),
    /// Each frequency is divided by its own positive number. GGUF files store Llama 3.1's scaling this way.
    Divisors(Arc<[f32]>),
    /// Gemma 4's scaling: the first `share` of the frequencies are divided by `factor`, and the rest are zero.
    Proportional {
        share: f64,
        factor: f32,
    },
}

/// Llama 3.1's scaling. A frequency with more than `high_freq_factor` periods within the original context is kept, one
/// with fewer than `low_freq_factor` is divided by `factor`, and those in between are interpolated.
#[derive(Clone, Debug, PartialEq)]
pub struct Llama3 {
    pub factor: f64,
    pub low_freq_factor: f64,
    /// Greater than `low_freq_factor`.
    pub high_freq_factor: f64,
    pub original_max_position_embeddings: usize,
}

impl Rotary {
    /// Radians per position for each of the `head_dim / 2` pairs of values. If a layer rotates only part of a head,
    /// `head_dim` is the width of that part.
    pub fn frequencies(&self, head_dim: usize) -> Vec<f32> {
        // Positions per radian, before scaling.
        let pace = |pair: usize| {
            let exponent = (2 * pair) as f32 / head_dim as f32;
            f64::from(self.theta).powf(f64::from(exponent)) as f32
        };
        let paces = (0..head_dim / 2).map(pace);
        match &self.scaling {
            RotaryScaling::Standard(RopeScaling::None) => paces.map(|pace| 1.0 / pace).collect(),
            RotaryScaling::Standard(RopeScaling::Linear { factor }) => paces.map(|pace| 1.0 / pace / factor).collect(),
            RotaryScaling::Standard(RopeScaling::Yarn(yarn)) => {
                let ramp = yarn_ramp(yarn, self.theta, head_dim);
                let mix = |(pair, pace): (usize, f32)| {
                    let kept = 1.0 / pace;
                    let slow = 1.0 / (yarn.factor as f32 * pace);
                    let share = 1.0 - ramp(pair);
                    slow * (1.0 - share) + kept * share
                };
                paces.enumerate().map(mix).collect()
            }
            RotaryScaling::Llama3(llama3) => paces.map(|pace| llama3.scale(1.0 / pace)).collect(),
            RotaryScaling::Divisors(divisors) => {
                paces.zip(divisors.iter()).map(|(pace, divisor)| 1.0 / pace / divisor).collect()
            }
            RotaryScaling::Proportional { share, factor } => {
                let turning = (share * head_dim as f64 / 2.0) as usize;
                paces.enumerate().map(|(pair, pace)| if pair < turning { 1.0 / pace / factor } else { 0.0 }).collect()
            }
        }
    }

    /// The factor on sines and cosines, and so on the length of rotated queries and keys.
    pub fn magnitude(&self) -> f32 {
        match &self.scaling {
            RotaryScaling::Standard(RopeScaling::Yarn(yarn)) => yarn.attention_factor,
            _ => 1.0,
        }
    }
}

impl Llama3 {
    fn scale(&self, frequency: f32) -> f32 {
        let wavelength = frequency.recip() * TAU as f32;
        let turns = wavelength.recip() * self.original_max_position_embeddings as f32;
        let band = (self.high_freq_factor - self.low_freq_factor) as f32;
        let kept = ((turns - self.low_freq_factor as f32) / band).clamp(0.0, 1.0);
        (1.0 - kept) * frequency / self.factor as f32 + kept * frequency
    }
}

/// For each pair of values, how much of YaRN's factor applies to its frequency, from 0 to 1.
fn yarn_ramp(yarn: &Yarn, theta: f32, head_dim: usize) -> impl Fn(usize) -> f32 {
    let dim = head_dim as f64;
    // The fractional index of the pair that makes `turns` rotations within the original context.
    let pair = |turns: f64| {
        let context = yarn.original_max_position_embeddings as f64;
        dim * (context / (turns * TAU)).ln() / (2.0 * f64::from(theta).ln())
    };
    let mut low = pair(yarn.beta_fast);
    let mut high = pair(yarn.beta_slow);
    if yarn.truncate {
        low = low.floor();
        high = high.ceil();
    }
    low = low.max(0.0);
    high = high.min(dim - 1.0);
    if low == high {
        high += 0.001;
    }
    move |pair| ((pair as f32 - low as f32) / (high - low) as f32).clamp(0.0, 1.0)
}

/// A factor on queries that grows with their position, so that attention stays sharp in a long context.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct QueryScale {
    pub beta: f64,
    /// The number of consecutive positions that have one factor; positive.
    pub period: usize,
}

impl QueryScale {
    /// `1 + beta * ln(1 + floor(position / period))`, which is exactly 1 in the first period.
    pub fn at(self, position: usize) -> f32 {
        (1.0 + self.beta * ((position / self.period) as f64).ln_1p()) as f32
    }
}
