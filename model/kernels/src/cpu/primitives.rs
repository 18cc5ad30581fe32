//! Norms, activations, fixed-point accumulation and dot products on plain slices.
//!
//! Each loop is generic over [`Lanes`] and compiled for every instruction set. Each output is a fixed sequence of
//! operations on its own row, so its bits are the same in any batch, block or instruction set. This module knows
//! nothing of tensors or layers.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use coel_weights::isa::Isa;

use super::lanes::{LANES, Lanes};
use crate::{elementwise::Elementwise, math, per_isa};

per_isa! {
    /// `out = weight * x / sqrt(mean(x^2) + eps)`, row by row; `x` and `out` are `[n, weight.len()]`.
    pub fn rms_norm(isa: Isa, x: &[f32], weight: &[f32], eps: f32, out: &mut [f32]) = rms_norm_body
}

per_isa! {
    /// `gate = silu(gate) * up`, elementwise.
    pub fn silu_times(isa: Isa, gate: &mut [f32], up: &[f32]) = silu_times_body
}

per_isa! {
    /// `x *= sigmoid(gate)`, elementwise.
    pub(super) fn sigmoid_gate(isa: Isa, x: &mut [f32], gate: &[f32]) = sigmoid_gate_body
}

per_isa! {
    /// `x = function(x)`, elementwise.
    pub(super) fn elementwise(isa: Isa, x: &mut [f32], function: Elementwise) = elementwise_body
}

/// The largest term of [`add_whole`], 2^46. A sum of a hundred such terms is exact in f64.
pub const WHOLE_MAX: f32 = (1u64 << 46) as f32;

per_isa! {
    /// Fixed-point accumulation: `sums += weight * x * scale` elementwise, with each term rounded to an integer and
    /// clamped to [`WHOLE_MAX`]. An infinite `x` makes the sum NaN. `scale` is a power of two.
    pub fn add_whole(isa: Isa, sums: &mut [f64], weight: f32, scale: f32, x: &[f32]) = add_whole_body
}

#[inline(always)]
unsafe fn add_whole_body<V: Lanes, const R: usize, const C: usize>(
    sums: &mut [f64],
    weight: f32,
    scale: f32,
    x: &[f32],
) {
    /// Adding and subtracting 1.5 * 2^52 rounds to an integer, ties to even.
    const ROUND: f64 = 6_755_399_441_055_744.0;
    for (sum, x) in sums.iter_mut().zip(x) {
        let term = weight * x * scale;
        // `clamp` takes twice as long. These comparisons also preserve NaN.
        let term = if term > WHOLE_MAX { WHOLE_MAX } else { term };
        let term = if term < -WHOLE_MAX { -WHOLE_MAX } else { term };
        // NaN if `x` is infinite, otherwise zero. Clamping alone would hide the overflow.
        let nan_if_infinite = x * 0.0;
        *sum += f64::from(term + nan_if_infinite) + ROUND - ROUND;
    }
}

/// Loads sixteen elements of a slice, starting at index `at`. Elements past the slice's end are zero.
///
/// # Safety
/// As [`Lanes`].
#[inline(always)]
pub(super) unsafe fn load_at<V: Lanes>(from: &[f32], at: usize) -> V {
    if at + LANES <= from.len() {
        // SAFETY: sixteen elements from `at` on are inside the slice; the caller enables the instruction set of `V`.
        unsafe { V::load(from.as_ptr().add(at)) }
    } else {
        let mut padded = [0.0; LANES];
        padded[..from.len() - at].copy_from_slice(&from[at..]);
        // SAFETY: the array has 16 elements; the caller enables the instruction set of `V`.
        unsafe { V::load(padded.as_ptr()) }
    }
}

/// Dot products of the `R` rows of `x` with the `C` rows of `w`. Both are contiguous with row length `len`.
///
/// # Safety
/// As [`Lanes`].
#[inline(always)]
pub(super) unsafe fn tile<V: Lanes, const R: usize, const C: usize>(x: &[f32], w: &[f32], len: usize) -> [[f32; C]; R] {
    assert!(x.len() == R * len && w.len() == C * len);
    // SAFETY: the caller enables the instruction set of `V`, and the rows are in bounds by the assertion. A vector is
    // loaded directly only while the row has sixteen more elements; `load_at` pads the tail.
    unsafe {
        let mut sums = [[V::zero(); C]; R];
        let mut at = 0;
        while at + LANES <= len {
            let mut weights = [V::zero(); C];
            for c in 0..C {
                weights[c] = V::load(w.as_ptr().add(c * len + at));
            }
            for r in 0..R {
                let row = V::load(x.as_ptr().add(r * len + at));
                for c in 0..C {
                    sums[r][c] = sums[r][c].add_product(row, weights[c]);
                }
            }
            at += LANES;
        }
        if at < len {
            for r in 0..R {
                let row = load_at::<V>(&x[r * len..(r + 1) * len], at);
                for c in 0..C {
                    let weights = load_at::<V>(&w[c * len..(c + 1) * len], at);
                    sums[r][c] = sums[r][c].add_product(row, weights);
                }
            }
        }
        let mut out = [[0.0; C]; R];
        for r in 0..R {
            for c in 0..C {
                out[r][c] = sums[r][c].sum();
            }
        }
        out
    }
}

#[inline(always)]
unsafe fn rms_norm_body<V: Lanes, const R: usize, const C: usize>(
    x: &[f32],
    weight: &[f32],
    eps: f32,
    out: &mut [f32],
) {
    let len = weight.len();
    assert!(x.len() == out.len() && x.len().is_multiple_of(len));
    for (x, out) in x.chunks_exact(len).zip(out.chunks_exact_mut(len)) {
        // SAFETY: the caller enables the instruction set of `V`.
        let squares = unsafe { tile::<V, 1, 1>(x, x, len) }[0][0];
        let scale = 1.0 / (squares / len as f32 + eps).sqrt();
        for ((out, x), weight) in out.iter_mut().zip(x).zip(weight) {
            *out = weight * (x * scale);
        }
    }
}

#[inline(always)]
unsafe fn silu_times_body<V: Lanes, const R: usize, const C: usize>(gate: &mut [f32], up: &[f32]) {
    assert!(gate.len() == up.len());
    for (gate, up) in gate.iter_mut().zip(up) {
        *gate = math::silu(*gate) * up;
    }
}

#[inline(always)]
unsafe fn sigmoid_gate_body<V: Lanes, const R: usize, const C: usize>(x: &mut [f32], gate: &[f32]) {
    assert!(x.len() == gate.len());
    for (x, gate) in x.iter_mut().zip(gate) {
        *x *= math::sigmoid(*gate);
    }
}

#[inline(always)]
unsafe fn elementwise_body<V: Lanes, const R: usize, const C: usize>(x: &mut [f32], function: Elementwise) {
    function.apply(x);
}
