//! Row-wise operations and their gradients. `dx` is the gradient of the loss with respect to `x`.

use coel_kernels::{
    math::{exp, sigmoid},
    per_isa,
};

use crate::{Isa, lanes::LANES};

/// Softmax weights below `e^NEGLIGIBLE` are zero. Their products would be subnormal, which is many times slower.
const NEGLIGIBLE: f32 = -50.0;

/// The sum of `term` over pairs of values, in 16 partial sums so that it vectorizes.
#[inline(always)]
pub(crate) fn sum(a: &[f32], b: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();
    let mut total = a_rest.iter().zip(b_rest).map(|(a, b)| f64::from(term(*a, *b))).sum::<f64>();
    // Summing short chunks in f32 and their totals in f64 limits the error over a whole vocabulary.
    for (a, b) in a.chunks(64).zip(b.chunks(64)) {
        let mut sums = [0.0; LANES];
        for (a, b) in a.iter().zip(b) {
            for lane in 0..LANES {
                sums[lane] += term(a[lane], b[lane]);
            }
        }
        total += f64::from(sums.iter().sum::<f32>());
    }
    total as f32
}

#[inline(always)]
fn largest(values: &[f32]) -> f32 {
    let larger = |a: f32, b: f32| if b > a { b } else { a };
    let (lines, rest) = values.as_chunks::<LANES>();
    let mut peaks = [f32::NEG_INFINITY; LANES];
    for line in lines {
        for lane in 0..LANES {
            peaks[lane] = larger(peaks[lane], line[lane]);
        }
    }
    peaks.iter().chain(rest).copied().fold(f32::NEG_INFINITY, larger)
}

/// `e^exponent`, or 0 if the exponent is below [`NEGLIGIBLE`].
#[inline(always)]
fn weight(exponent: f32) -> f32 {
    let value = exp(if exponent < NEGLIGIBLE { NEGLIGIBLE } else { exponent });
    if exponent < NEGLIGIBLE { 0.0 } else { value }
}

per_isa! {
    /// Replaces `x` with the softmax of `scale * x`, and returns the logarithm of its denominator.
    pub(crate) fn softmax(isa: Isa, x: &mut [f32], scale: f32) -> f64 {
        for x in x.iter_mut() {
            *x *= scale;
        }
        let peak = largest(x);
        for x in x.iter_mut() {
            *x = weight(*x - peak);
        }
        let total = sum(x, x, |x, _| x);
        let factor = total.recip();
        for x in x.iter_mut() {
            *x *= factor;
        }
        f64::from(peak) + f64::from(total).ln()
    }
}

per_isa! {
    /// Turns the gradient `d` of the result `p` of [`softmax`] into that of its input.
    pub(crate) fn softmax_backward(isa: Isa, p: &[f32], d: &mut [f32], scale: f32) {
        let mean = sum(p, d, |p, d| p * d);
        for (d, p) in d.iter_mut().zip(p) {
            *d = p * (*d - mean) * scale;
        }
    }
}

per_isa! {
    pub(crate) fn add(isa: Isa, sums: &mut [f32], values: &[f32]) {
        for (sum, value) in sums.iter_mut().zip(values) {
            *sum += value;
        }
    }
}

/// Adds `values` to `sums`.
pub fn accumulate(sums: &mut [f32], values: &[f32]) {
    add(Isa::best(), sums, values);
}

per_isa! {
    /// `x / sqrt(mean(x^2) + eps) * weight` over chunks of `weight.len()` values.
    pub fn rms_norm(isa: Isa, x: &[f32], weight: &[f32], eps: f32) -> Vec<f32> {
        let mut y = x.to_vec();
        for y in y.chunks_exact_mut(weight.len()) {
            let factor = (sum(y, y, |x, _| x * x) / weight.len() as f32 + eps).sqrt().recip();
            for (y, weight) in y.iter_mut().zip(weight) {
                *y = *y * factor * weight;
            }
        }
        y
    }
}

per_isa! {
    /// Turns the gradient `d` of the result of [`rms_norm`] into that of `x`.
    pub fn rms_norm_backward(isa: Isa, x: &[f32], weight: &[f32], eps: f32, d: &mut [f32]) {
        let width = weight.len();
        for (x, d) in x.chunks_exact(width).zip(d.chunks_exact_mut(width)) {
            for (d, weight) in d.iter_mut().zip(weight) {
                *d *= weight;
            }
            let variance = sum(x, x, |x, _| x * x) / width as f32 + eps;
            let factor = variance.sqrt().recip();
            let projection_on_x = sum(x, d, |x, d| x * d) / width as f32 / variance;
            for (d, x) in d.iter_mut().zip(x) {
                *d = (*d - x * projection_on_x) * factor;
            }
        }
    }
}

per_isa! {
    /// `out = factor * silu(gate) * up`.
    pub fn swiglu(isa: Isa, gate: &[f32], up: &[f32], factor: f32, out: &mut [f32]) {
        for (out, (gate, up)) in out.iter_mut().zip(gate.iter().zip(up)) {
            *out = factor * (gate * sigmoid(*gate) * up);
        }
    }
}

per_isa! {
    /// Replaces the inputs of [`swiglu`] with their gradients, given the output gradient `d`. Returns the gradient of
    /// `factor`. Overwrites `d` with the terms of that gradient.
    pub fn swiglu_backward(isa: Isa, gate: &mut [f32], up: &mut [f32], factor: f32, d: &mut [f32]) -> f32 {
        for (d, (gate, up)) in d.iter_mut().zip(gate.iter_mut().zip(up)) {
            let gate_sigmoid = sigmoid(*gate);
            let scaled = *d * factor;
            let silu = *gate * gate_sigmoid;
            let up_value = *up;
            *gate = scaled * up_value * (gate_sigmoid + silu * (1.0 - gate_sigmoid));
            *up = scaled * silu;
            *d = *d * silu * up_value;
        }
        sum(d, d, |d, _| d)
    }
}

/// The cross-entropy of `scale * logits` for `token`. Replaces `logits` with the gradient of `weight * loss`.
pub fn cross_entropy(logits: &mut [f32], scale: f32, token: usize, weight: f32) -> f32 {
    let logit = f64::from(logits[token] * scale);
    let loss = softmax(Isa::best(), logits, scale) - logit;
    logits[token] -= 1.0;
    logits.iter_mut().for_each(|d| *d *= weight * scale);
    loss as f32
}

/// Like [`cross_entropy`], for `KL(softmax(scale * reference) || softmax(scale * logits))`. Overwrites `reference`.
pub fn divergence(logits: &mut [f32], scale: f32, reference: &mut [f32], weight: f32) -> f32 {
    let gaps: Vec<f32> = reference.iter().zip(&*logits).map(|(reference, logit)| (reference - logit) * scale).collect();
    // Each softmax works in place and returns its log denominator, so `gap + offset` is the log of a probability ratio.
    let offset = (softmax(Isa::best(), logits, scale) - softmax(Isa::best(), reference, scale)) as f32;
    logits.iter_mut().zip(&*reference).for_each(|(p, q)| *p = (*p - q) * weight * scale);
    sum(reference, &gaps, |q, gap| q * (gap + offset))
}
