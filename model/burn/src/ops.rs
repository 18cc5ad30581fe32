//! The mathematics of a layer, apart from attention over the cache. Activations are `[n, width]`, one row for each
//! token.

use std::f32::consts::FRAC_2_PI;

use burn::tensor::backend::Backend;
use coel_kernels::{
    Gated,
    angles::{Angles, Rotary},
    images::Coordinates,
    low_rank::Term,
};
use coel_weights::{config, matrix::Activation};

use crate::{array::Array, matrix::Matrix, platform::Platform};

/// Added to a logit to mask it in a softmax. It is finite so that a whole block of keys can be masked without NaNs.
pub(crate) const HIDDEN: f32 = -1e38;

/// The order of a block's matrices in [`Gated::each`].
const GATE: usize = 0;
const UP: usize = 1;
const DOWN: usize = 2;

/// `W x + b` for each row `x`.
pub fn linear<B: Backend>(
    platform: &dyn Platform<B>,
    x: &Array<B>,
    matrix: &Matrix<B>,
    bias: Option<&Array<B>>,
) -> Array<B> {
    let y = matrix.times(platform, &x.clone().transposed()).transposed();
    match bias {
        Some(bias) => y + bias.clone(),
        None => y,
    }
}

/// `down activation(gate x, up x)` for each row `x`, with the biases that the matrices carry.
fn gated<B: Backend>(platform: &dyn Platform<B>, x: Array<B>, block: &Gated<Matrix<B>>) -> Array<B> {
    let project = |matrix: &Matrix<B>, x: &Array<B>| match matrix.bias() {
        Some(bias) => matrix.times(platform, x) + bias.clone().transposed(),
        None => matrix.times(platform, x),
    };
    // Activations stay in columns between the projections, which is the layout that `times` takes.
    let x = x.transposed();
    project(&block.down, &hidden(block, &|index| project(block.each()[index], &x))).transposed()
}

/// The input of a block's down projection. `project` computes the projection [`GATE`] or [`UP`].
fn hidden<B: Backend>(block: &Gated<Matrix<B>>, project: &dyn Fn(usize) -> Array<B>) -> Array<B> {
    let activation = block.gate.activation();
    let up = project(UP);
    activate(activation, if activation.is_gated() { project(GATE) } else { up.clone() }, up)
}

/// The input of a block's down projection. An ungated block passes `up` as its `gate`.
pub fn activate<B: Backend>(activation: Activation, gate: Array<B>, up: Array<B>) -> Array<B> {
    match activation {
        Activation::Silu => silu(gate) * up,
        Activation::GeluTanh => {
            let inner = (gate.clone() * gate.clone() * gate.clone() * 0.044715 + gate.clone()) * FRAC_2_PI.sqrt();
            (inner.tanh() + 1.0) * gate * 0.5 * up
        }
        Activation::ClampedSwiglu { alpha, limit } => {
            let gate = gate.clamp(f32::MIN, limit);
            (gate.clone() * alpha).sigmoid() * gate * (up.clamp(-limit, limit) + 1.0)
        }
        Activation::ClampedSilu { limit } => silu(gate.clamp(f32::MIN, limit)) * up.clamp(-limit, limit),
        Activation::Relu2 => gate.clamp(0.0, f32::MAX) * up,
    }
}

/// Adds the low-rank `terms` of matrix number `matrix` to its output `y` for the input `x`. This runs on the host,
/// where adapters are stored.
pub(crate) fn add_terms<B: Backend>(
    platform: &dyn Platform<B>,
    y: Array<B>,
    x: &Array<B>,
    terms: &[Term<'_>],
    matrix: usize,
) -> Array<B> {
    let mut terms = terms.iter().filter(|term| term.matrix == matrix).peekable();
    if terms.peek().is_none() {
        return y;
    }
    let shape = y.dims::<2>();
    let x = platform.download(x.clone());
    let mut y = platform.download(y);
    terms.for_each(|term| term.add_to(&x, &mut y));
    Array::new(y, shape, platform.device())
}

/// [`gated`] with low-rank `terms` for gate, up and down.
pub(crate) fn adapted_gated<B: Backend>(
    platform: &dyn Platform<B>,
    x: Array<B>,
    block: &Gated<Matrix<B>>,
    terms: &[Term<'_>],
) -> Array<B> {
    if terms.is_empty() {
        return gated(platform, x, block);
    }
    let project = |index: usize, x: &Array<B>| {
        let matrix = block.each()[index];
        add_terms(platform, linear(platform, x, matrix, matrix.bias()), x, terms, index)
    };
    project(DOWN, &hidden(block, &|index| project(index, &x)))
}

/// `ln(1 + exp(x))`, without overflow.
pub(crate) fn softplus<B: Backend>(x: Array<B>) -> Array<B> {
    x.clone().clamp(0.0, f32::MAX) + (x.abs() * -1.0).exp().ln_1p()
}

pub(crate) fn silu<B: Backend>(x: Array<B>) -> Array<B> {
    x.clone().sigmoid() * x
}

/// `x / sqrt(mean(x^2) + eps) * weight`, over chunks of `width` values (a row or a head). `weight` is `[1, width]`.
pub fn rms_norm<B: Backend>(x: Array<B>, weight: &Array<B>, eps: f32) -> Array<B> {
    let shape = x.dims::<2>();
    let [_, width] = weight.dims();
    (rms(x.rows_of(width), width, eps) * weight.clone()).reshape(shape)
}

/// [`rms_norm`] without a weight, over each run of `width` values.
pub(crate) fn rms<B: Backend>(x: Array<B>, width: usize, eps: f32) -> Array<B> {
    let shape = x.dims::<2>();
    let x = x.rows_of(width);
    let mean_square = (x.clone() * x.clone()).row_sums() / width as f32;
    (x / (mean_square + eps).sqrt()).reshape(shape)
}

/// Subtracts each row's mean.
pub(crate) fn centered<B: Backend>(x: Array<B>) -> Array<B> {
    let [_, width] = x.dims();
    x.clone() - x.row_sums() / width as f32
}

/// The softmax of each row.
pub fn softmax<B: Backend>(x: Array<B>) -> Array<B> {
    let weights = (x.clone() - x.row_maxima()).exp();
    weights.clone() / weights.row_sums()
}

/// Applies QK norm, clipping and RoPE, between the projections and attention.
pub(crate) fn position<B: Backend>(
    [mut q, mut k, mut v]: [Array<B>; 3],
    head_dim: usize,
    rotary: &Rotary<'_, Array<B>>,
) -> [Array<B>; 3] {
    if let Some([q_weight, k_weight]) = rotary.norms {
        q = rms_norm(q, q_weight, rotary.eps);
        k = rms_norm(k, k_weight, rotary.eps);
    }
    if let Some(limit) = rotary.clip {
        [q, k, v] = [q, k, v].map(|x| x.clamp(-limit, limit));
    }
    [rotate_heads(q, head_dim, rotary.angles), rotate_heads(k, head_dim, rotary.angles), v]
}

/// Cosines and sines of `position * frequency` for each position. The product is rounded to f32, as in transformers.
pub(crate) fn angles_at(
    frequencies: &[f32],
    rotary: &config::Rotary,
    positions: impl Iterator<Item = Coordinates>,
) -> Angles {
    let angles = positions.flat_map(|position| position.angles(frequencies));
    let magnitude = rotary.magnitude();
    let (cos, sin) = angles.map(|angle| (angle.cos() * magnitude, angle.sin() * magnitude)).unzip();
    Angles::new(frequencies.len(), cos, sin)
}

/// [`rotate`] for the first `2 * angles.half()` values of each head.
pub fn rotate_heads<B: Backend>(x: Array<B>, head_dim: usize, angles: &Angles) -> Array<B> {
    let [rows, width] = x.dims();
    let rotary_dim = 2 * angles.half();
    if rotary_dim == 0 {
        return x;
    }
    let [cos, sin] = [angles.cos(), angles.sin()].map(|t| Array::new(t.to_vec(), [rows, angles.half()], &x.device()));
    if rotary_dim == head_dim {
        return rotate(x, &cos, &sin);
    }
    let heads = x.rows_of(head_dim);
    let rotary_parts = heads.clone().slice(1, 0..rotary_dim).rows_of(width / head_dim * rotary_dim);
    let parts = vec![rotate(rotary_parts, &cos, &sin).rows_of(rotary_dim), heads.slice(1, rotary_dim..head_dim)];
    Array::cat(parts, 1).reshape([rows, width])
}

/// Rotates the pair `(x[i], x[i + head_dim / 2])` of each head by angle `i` of its row. The tables `cos` and `sin` are
/// `[n, head_dim / 2]`.
pub(crate) fn rotate<B: Backend>(x: Array<B>, cos: &Array<B>, sin: &Array<B>) -> Array<B> {
    let [rows, width] = x.dims();
    let [_, half] = cos.dims();
    let heads = width / (2 * half);
    // Repeat each row's angles for each of its heads.
    let [cos, sin] = [cos, sin].map(|table| table.clone().rows((0..rows * heads).map(|head| head / heads)));
    let x = x.rows_of(2 * half);
    let a = x.clone().slice(1, 0..half);
    let b = x.slice(1, half..2 * half);
    let first = a.clone() * cos.clone() - b.clone() * sin.clone();
    let second = b * cos + a * sin;
    Array::cat(vec![first, second], 1).reshape([rows, width])
}
