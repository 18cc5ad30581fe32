//! AdamW as PyTorch computes it, gradient clipping, and the learning rate schedule.

use coel_adapters::LayerAdapter;
use serde::{Deserialize, Serialize};

use crate::Settings;

const BETA1: f64 = 0.9;
/// Lower than PyTorch's 0.999, which is meant for runs of many thousands of steps.
const BETA2: f64 = 0.99;
const EPSILON: f32 = 1e-8;
/// The fractions of a run spent in warm-up and in decay.
const WARM_UP: f64 = 0.05;
const DECAY: f64 = 0.4;

/// One optimizer step.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Update {
    /// Counted from 1.
    number: u64,
    /// For A and for B.
    rates: [f64; 2],
    weight_decay: f64,
    /// Multiplies the gradient, to clip it.
    gradient_scale: f32,
}

impl Update {
    /// The update for `step`, counted from 0, of a run of `steps`. `norm` is that of the whole gradient.
    pub(crate) fn new(settings: &Settings, step: usize, steps: usize, norm: f64) -> Self {
        let rate = settings.learning_rate * schedule(step, steps);
        let clipped = if settings.clip > 0.0 { (settings.clip / (norm + 1e-6)).min(1.0) } else { 1.0 };
        Self {
            number: step as u64 + 1,
            rates: [rate, rate * settings.b_rate_factor],
            weight_decay: settings.weight_decay,
            gradient_scale: clipped as f32,
        }
    }

    /// Updates `weights` and `moments`, and clears `gradient`. All four have the same shapes.
    pub(crate) fn apply(
        &self,
        weights: &mut LayerAdapter,
        gradient: &mut LayerAdapter,
        moments: &mut [LayerAdapter; 2],
    ) {
        let [first, second] = moments;
        let moments = matrices(first).zip(matrices(second));
        let all = matrices(weights).zip(matrices(gradient)).zip(moments);
        for (((weights, gradient), (first, second)), rate) in all.zip(self.rates.into_iter().cycle()) {
            self.apply_to(rate, weights, gradient, first, second);
        }
    }

    fn apply_to(&self, rate: f64, weights: &mut [f32], gradient: &mut [f32], first: &mut [f32], second: &mut [f32]) {
        let correction = |beta: f64| 1.0 - beta.powf(self.number as f64);
        let step_size = (rate / correction(BETA1)) as f32;
        let root = correction(BETA2).sqrt() as f32;
        let kept = (1.0 - rate * self.weight_decay) as f32;
        let moments = first.iter_mut().zip(second);
        for ((weight, gradient), (first, second)) in weights.iter_mut().zip(gradient).zip(moments) {
            let gradient = std::mem::take(gradient) * self.gradient_scale;
            *first += (gradient - *first) * (1.0 - BETA1) as f32;
            *second += (gradient * gradient - *second) * (1.0 - BETA2) as f32;
            *weight = *weight * kept - step_size * *first / (second.sqrt() / root + EPSILON);
        }
    }
}

/// A and B of every pair, in turn.
fn matrices(layer: &mut LayerAdapter) -> impl Iterator<Item = &mut [f32]> {
    layer.pairs_mut().flat_map(|(_, lora)| lora.weights_mut())
}

pub(crate) fn squared_norm(gradient: &LayerAdapter) -> f64 {
    let values = gradient.pairs().flat_map(|(_, lora)| lora.a().iter().chain(lora.bt()));
    values.map(|value| f64::from(*value).powi(2)).sum()
}

/// The factor of the learning rate: a linear warm-up, a constant part, and a linear decay.
fn schedule(step: usize, steps: usize) -> f64 {
    let step = step as f64;
    let steps = steps as f64;
    let warm_up = (step + 1.0) / (steps * WARM_UP).ceil();
    let decay = (steps - step) / (steps * DECAY);
    warm_up.min(decay).min(1.0)
}

#[cfg(test)]
mod tests {
    use coel_adapters::{Lora, Target};

    use super::*;

    #[test]
    fn the_learning_rate_warms_up_holds_and_decays() {
        assert_eq!([0, 4, 50, 60, 80, 99].map(|step| schedule(step, 100)), [0.2, 1.0, 1.0, 1.0, 0.5, 0.025]);
        assert_eq!(schedule(0, 1), 1.0);
    }

    #[test]
    fn steps_follow_the_definition_of_adamw() {
        let layer = |a, b| LayerAdapter::from_iter([(Target::Query, Lora::new(1, 1.0, vec![a], vec![b]).unwrap())]);
        let settings = Settings { learning_rate: 0.1, b_rate_factor: 2.0, weight_decay: 0.5, ..Settings::default() };
        let (mut weights, mut moments) = (layer(1.0, 0.0), [layer(0.0, 0.0), layer(0.0, 0.0)]);
        let mut expected = [[1.0, 0.0, 0.0], [0.0; 3]];
        // The first gradient has norm 5 and is clipped to 1.
        for (step, (given, clipped)) in
            [([3.0, -4.0], [0.6, -0.8]), ([-0.1, -0.2], [-0.1, -0.2])].into_iter().enumerate()
        {
            let mut gradient = layer(given[0], given[1]);
            Update::new(&settings, step, 10, squared_norm(&gradient).sqrt()).apply(
                &mut weights,
                &mut gradient,
                &mut moments,
            );
            assert_eq!(gradient, layer(0.0, 0.0));
            for (([weight, first, second], gradient), rate) in expected.iter_mut().zip(clipped).zip([0.1, 0.2]) {
                (*first, *second) = (0.9 * *first + 0.1 * gradient, 0.99 * *second + 0.01 * gradient * gradient);
                let corrected = |moment: f64, beta: f64| moment / (1.0 - beta.powi(step as i32 + 1));
                *weight -= rate * (0.5 * *weight + corrected(*first, 0.9) / corrected(*second, 0.99).sqrt());
            }
        }
        for (found, [expected, ..]) in matrices(&mut weights).zip(expected) {
            assert!((f64::from(found[0]) - expected).abs() < 1e-6, "{found:?} {expected}");
        }
    }
}
