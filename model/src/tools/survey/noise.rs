//! Simulates quantization error in an expert that is already quantized, and so has no exact weights to compare with.
//!
//! Block quantization adds independent noise to each weight, with a variance proportional to the mean square of its
//! block. The noise in `W x` then has the same variance as `W z`, where each value of `z` has a random sign and the
//! root mean square of its block of `x`. One more matmul with the packed matrix therefore gives the noise, and no
//! weight is decoded or copied.

use coel_common::CHUNK_ROWS;
use coel_kernels::{DynKernels, Gated};
use coel_weights::{
    matrix::Activation,
    slices::{GROUP, Weight},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The relative mean squared weight error that is simulated, which is about that of a Q4 slice.
pub const REFERENCE_ERROR: f32 = 0.006;

/// The expert's outputs for `rows [n, hidden]` with noisy weights.
pub(super) fn outputs(kernels: &mut dyn DynKernels, expert: &Gated<Weight>, rows: &[f32]) -> Vec<f32> {
    let mut outputs = Vec::with_capacity(rows.len());
    let rng = &mut ChaCha8Rng::seed_from_u64(0);
    for x in rows.chunks(CHUNK_ROWS / 2 * expert.gate.cols()) {
        let activation = expert.gate.activation();
        let gates = activation.is_gated().then(|| product(kernels, &expert.gate, x, rng));
        let ups = product(kernels, &expert.up, x, rng);
        // An activation without a gate ignores its `gate` argument.
        let pairs = gates.as_ref().unwrap_or(&ups).iter().zip(&ups);
        let hidden = pairs.map(|(gate, up)| activate(activation, *gate, *up)).collect::<Vec<_>>();
        outputs.extend(product(kernels, &expert.down, &hidden, rng));
    }
    outputs
}

/// `W x` with its bias and noise.
fn product(kernels: &mut dyn DynKernels, weight: &Weight, x: &[f32], rng: &mut ChaCha8Rng) -> Vec<f32> {
    let mut flip = |value: f32| f32::from_bits(value.to_bits() ^ (rng.random::<u32>() << 31));
    // The rows of `x`, followed by as many rows of `z`, so that one matmul computes both.
    let mut inputs = x.to_vec();
    for block in x.chunks(weight.cols()).flat_map(|row| row.chunks(GROUP)) {
        let mean_square = block.iter().map(|value| value * value).sum::<f32>() / block.len() as f32;
        let deviation = (REFERENCE_ERROR * mean_square).sqrt();
        inputs.extend(block.iter().map(|_| flip(deviation)));
    }
    let inputs = kernels.upload(inputs, weight.cols());
    let matrix = kernels.matrix(weight.clone());
    let products = kernels.linear(&inputs, &matrix, None);
    let products = kernels.download(products);
    let (clean, noise) = products.split_at(products.len() / 2);
    let biases = weight.bias().unwrap_or(&[0.0]).iter().cycle();
    // Without a second random sign, similar rows of the matrix would get similar noise.
    clean.iter().zip(noise).zip(biases).map(|((clean, noise), bias)| clean + bias + flip(*noise)).collect()
}

fn activate(activation: Activation, gate: f32, up: f32) -> f32 {
    let swish = |gate: f32, slope: f32| gate / (1.0 + (-slope * gate).exp());
    match activation {
        Activation::Silu => swish(gate, 1.0) * up,
        Activation::GeluTanh => swish(gate, 1.595_769 * (1.0 + 0.044_715 * gate * gate)) * up,
        Activation::ClampedSwiglu { alpha, limit } => swish(gate.min(limit), alpha) * (up.min(limit).max(-limit) + 1.0),
        Activation::ClampedSilu { limit } => swish(gate.min(limit), 1.0) * up.min(limit).max(-limit),
        Activation::Relu2 => up.max(0.0).powi(2),
    }
}

#[cfg(test)]
mod tests {
    use coel_kernels::cpu::CpuKernels;
    use coel_weights::{
        isa::Isa,
        matrix::{DType, Matrix},
    };

    use super::*;
    use crate::tools::survey::outputs_of;

    #[test]
    fn simulated_noise_matches_noise_in_the_weights_for_every_activation() {
        const SIDE: usize = 128;
        let uniform = |count: usize, seed: u64| -> Vec<f32> {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            (0..count).map(|_| rng.random_range(-1.0..1.0)).collect()
        };
        let (kernels, x) = (&mut CpuKernels::new(Isa::best(), 1), uniform(200 * SIDE, 0));
        for activation in [
            Activation::Silu,
            Activation::GeluTanh,
            Activation::ClampedSwiglu { alpha: 1.702, limit: 1.0 },
            Activation::ClampedSilu { limit: 1.0 },
        ] {
            let expert = |error: f32| {
                let [gate, up, down] = [10, 20, 30].map(|seed| {
                    let values = uniform(SIDE * SIDE, seed).into_iter().zip(uniform(SIDE * SIDE, seed + 1));
                    let bytes = values.flat_map(|(value, noise)| ((value + error.sqrt() * noise) / 4.0).to_le_bytes());
                    let matrix = Matrix::new(bytes.collect::<Vec<_>>().into(), DType::F32, SIDE, SIDE).unwrap();
                    Weight::from(matrix).with_bias(uniform(SIDE, seed + 2)).unwrap()
                });
                Gated { gate: gate.with_activation(activation), up, down }
            };
            let [clean, noisy] = [0.0, REFERENCE_ERROR].map(|error| outputs_of(kernels, expert(error), &x));
            let error = |other: &[f32]| clean.iter().zip(other).map(|(a, b)| (a - b).powi(2)).sum::<f32>();
            let ratio = error(&outputs(kernels, &expert(0.0), &x)) / error(&noisy);
            assert!((0.85..1.15).contains(&ratio), "{activation:?}: {ratio}");
        }
    }
}
