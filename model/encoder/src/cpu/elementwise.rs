//! Activations, norms and rotation on strips. None calls the platform's math library.

use std::f32::consts::{FRAC_2_SQRT_PI, LOG2_E, SQRT_2};

use coel_kernels::{cpu::lanes::LANES, per_isa};

use super::simd::{Line, Simd, lanes};
use crate::spec::{Activation, NormKind};

/// Evaluates a polynomial whose highest coefficient comes first.
#[inline(always)]
fn polynomial<const N: usize>(coefficients: [f32; N], x: f32) -> f32 {
    let mut value = coefficients[0];
    for index in 1..N {
        value = value.mul_add(x, coefficients[index]);
    }
    value
}

/// `2^x` for `x <= 0`, in half the instructions of the decoder's `exp`. It is exactly 1 at 0. It is 0 below -64, which
/// keeps slow subnormals out of the next matmul.
#[inline(always)]
pub(super) fn exp2(x: f32) -> f32 {
    /// Adding 1.5 * 2^23 rounds to an integer in the low bits. 127 is the exponent's bias.
    const ROUND: f32 = 12_582_912.0 + 127.0;
    /// A minimax fit on [-0.5, 0.5].
    #[allow(clippy::approx_constant)]
    const POWER: [f32; 6] = [1.3265462e-3, 9.671106e-3, 5.5507284e-2, 0.24022248, 0.693147, 1.0];
    let shifted = x + ROUND;
    // 2^x = 2^round(x) * 2^fraction. The shift moves the rounded integer into the exponent field.
    let whole = f32::from_bits(if x < -64.0 { 0 } else { shifted.to_bits() << 23 });
    let fraction = if x < -64.0 { 0.0 } else { x - (shifted - ROUND) };
    whole * polynomial(POWER, fraction)
}

/// `max(x, 0) - |x| * Q(|x|)`, where `Q` is the upper tail of the standard normal distribution.
#[inline(always)]
fn gelu(x: f32) -> f32 {
    /// A weighted minimax fit of log2 of the normal distribution's upper tail on [0, 6].
    const TAIL: [f32; 8] =
        [6.440171e-6, -3.5906186e-5, -4.8055123e-4, 7.479587e-3, -5.275483e-2, -0.45913547, -1.1511118, -1.0];
    let magnitude = if x.abs() < 6.0 { x.abs() } else { 6.0 };
    (-magnitude).mul_add(exp2(polynomial(TAIL, magnitude)), if x < 0.0 { 0.0 } else { x })
}

/// `x / (1 + 2^-z)`
#[inline(always)]
fn logistic(x: f32, z: f32) -> f32 {
    // `exp2` takes no positive argument, so for a negative `z` the fraction is expanded by 2^z.
    let small = exp2(-z.abs());
    x * if z < 0.0 { small } else { 1.0 } / (1.0 + small)
}

#[inline(always)]
fn gelu_tanh(x: f32) -> f32 {
    const SCALE: f32 = SQRT_2 * FRAC_2_SQRT_PI * LOG2_E;
    logistic(x, x * (x * x).mul_add(0.044715 * SCALE, SCALE))
}

impl Activation {
    pub fn apply(self, x: &mut [f32]) {
        for values in x.chunks_mut(LANES) {
            let mut lines = [Line::ZERO];
            lines[0].0[..values.len()].copy_from_slice(values);
            activate(Simd::best(), self, &mut lines, None);
            values.copy_from_slice(&lines[0].0[..values.len()]);
        }
    }
}

per_isa! {
    /// `x = activation(x) * up`
    pub(crate) fn activate(simd: Simd, activation: Activation, x: &mut [Line], up: Option<&[Line]>) {
        for x in &mut *x {
            match activation {
                Activation::Gelu => *x = lanes!(|l| gelu(x.0[l])),
                Activation::GeluTanh => *x = lanes!(|l| gelu_tanh(x.0[l])),
                Activation::Silu => *x = lanes!(|l| logistic(x.0[l], x.0[l] * LOG2_E)),
            }
        }
        for (x, up) in x.iter_mut().zip(up.unwrap_or_default()) {
            *x = lanes!(|l| x.0[l] * up.0[l]);
        }
    }
}

per_isa! {
    pub(crate) fn add(simd: Simd, x: &mut [Line], terms: &[Line]) {
        for (x, term) in x.iter_mut().zip(terms) {
            *x = lanes!(|l| x.0[l] + term.0[l]);
        }
    }
}

per_isa! {
    pub(super) fn add_bias(simd: Simd, x: &mut [Line], bias: &[f32]) {
        for (x, bias) in x.iter_mut().zip(bias) {
            *x = lanes!(|l| x.0[l] + bias);
        }
    }
}

/// The mean of `x - center`, or of its square. Summing in short runs limits the rounding error.
#[inline(always)]
fn mean<const SQUARED: bool>(x: &[Line], center: Line) -> Line {
    let mut total = Line::ZERO;
    for run in x.chunks(16) {
        let mut sum = Line::ZERO;
        for x in run {
            let x = lanes!(|l| x.0[l] - center.0[l]);
            sum = lanes!(|l| if SQUARED { x.0[l].mul_add(x.0[l], sum.0[l]) } else { x.0[l] + sum.0[l] });
        }
        total = lanes!(|l| total.0[l] + sum.0[l]);
    }
    lanes!(|l| total.0[l] / x.len() as f32)
}

per_isa! {
    pub(crate) fn normalize(simd: Simd, x: &mut [Line], kind: NormKind, weight: &[f32], bias: &[f32], eps: f32) {
        let center = if kind == NormKind::Layer { mean::<false>(x, Line::ZERO) } else { Line::ZERO };
        let variance = mean::<true>(x, center);
        let scale = lanes!(|l| 1.0 / (variance.0[l] + eps).sqrt());
        for ((x, weight), bias) in x.iter_mut().zip(weight).zip(bias) {
            *x = lanes!(|l| ((x.0[l] - center.0[l]) * scale.0[l]).mul_add(*weight, *bias));
        }
    }
}

per_isa! {
    /// Applies RoPE to each head of a strip. A head has `2 * cos.len()` columns, in `blocks` blocks.
    pub(crate) fn rotate(simd: Simd, x: &mut [Line], cos: &[Line], sin: &[Line], blocks: usize) {
        let half = cos.len() / blocks;
        for (block, (cos, sin)) in x.chunks_exact_mut(2 * half).zip(cos.chunks(half).zip(sin.chunks(half)).cycle()) {
            for index in 0..half {
                let a = block[index].0;
                let b = block[half + index].0;
                let cos = cos[index].0;
                let sin = sin[index].0;
                block[index] = lanes!(|l| a[l] * cos[l] - b[l] * sin[l]);
                block[half + index] = lanes!(|l| b[l] * cos[l] + a[l] * sin[l]);
            }
        }
    }
}
