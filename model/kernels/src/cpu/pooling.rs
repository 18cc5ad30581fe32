//! Column-wise sums over a few cached positions: group pooling and dilated convolution.
//!
//! A row's own position is read from the cache too, so the result does not depend on where a batch starts.

use coel_weights::isa::Isa;

use super::{
    kv_cache::{Half, SessionRows, widen},
    lanes::{LANES, Lanes},
};
use crate::{groups::Pooling, math, per_isa};

/// The cached rows at `positions` as f32, and their stride.
fn read(isa: Isa, session: SessionRows<'_>, positions: impl Iterator<Item = usize>) -> (Vec<f32>, usize) {
    let shape = session.cache.shape();
    let stored: Vec<_> = positions.map(|position| session.row(position, Half::Keys, 0)).collect();
    let stride = shape.head_dim.next_multiple_of(LANES);
    let mut rows = vec![0.0; stored.len() * stride];
    widen(isa, shape, &stored, 0..shape.head_dim, stride, &mut rows);
    (rows, stride)
}

/// Computes the pooled row of `group`. `out` starts as zeros.
pub(super) fn pool(isa: Isa, session: SessionRows<'_>, group: usize, how: &Pooling<'_, Vec<f32>>, out: &mut [f32]) {
    let Pooling { ratio, overlap, bias } = *how;
    let first_group = if overlap { group.saturating_sub(1) } else { group };
    let positions = first_group * ratio..(group + 1) * ratio;
    let (rows, stride) = read(isa, session, positions.clone());
    let Some(bias) = bias else {
        assert!(!overlap, "mean pooling does not support overlapping groups");
        for row in rows.chunks_exact(stride) {
            out.iter_mut().zip(row).for_each(|(out, value)| *out += value);
        }
        out.iter_mut().for_each(|out| *out /= ratio as f32);
        return;
    };
    let dim = out.len();
    let width = bias.len() / ratio;
    let terms = rows.chunks_exact(stride).zip(positions).map(|(row, position)| {
        // With overlap, the group's own positions contribute their second half, and the previous group's their first.
        let first = if position / ratio == group { width - dim } else { 0 };
        let logits = &row[width..];
        let position_bias = &bias[position % ratio * width..];
        [row, logits, position_bias].map(|part| &part[first..first + dim])
    });
    softmax_sum(isa, &terms.collect::<Vec<_>>(), out);
}

per_isa! {
    /// Sums the values by column, weighted by a softmax over `terms`. Each term is `[values, logits, logit bias]`.
    fn softmax_sum(isa: Isa, terms: &[[&[f32]; 3]], out: &mut [f32]) = softmax_sum_body
}

#[inline(always)]
unsafe fn softmax_sum_body<V: Lanes, const R: usize, const C: usize>(terms: &[[&[f32]; 3]], out: &mut [f32]) {
    let dim = out.len();
    let mut highest = vec![f32::NEG_INFINITY; dim];
    let mut sums = vec![0.0; dim];
    for &[_, logits, bias] in terms {
        for ((highest, logit), bias) in highest.iter_mut().zip(logits).zip(bias) {
            *highest = highest.max(logit + bias);
        }
    }
    for &[values, logits, bias] in terms {
        assert!(values.len() == dim && logits.len() == dim && bias.len() == dim);
        for at in 0..dim {
            let weight = math::exp(logits[at] + bias[at] - highest[at]);
            sums[at] += weight;
            out[at] += weight * values[at];
        }
    }
    out.iter_mut().zip(sums).for_each(|(out, sum)| *out /= sum);
}

/// `a + (b + silu(convolution))` at `position`, for `addends = [a, b]`. `out` starts as zeros.
pub(super) fn add_convolution(
    isa: Isa,
    session: SessionRows<'_>,
    position: usize,
    weights: &[f32],
    dilation: usize,
    addends: [&[f32]; 2],
    out: &mut [f32],
) {
    // Near the start of a session, only the last taps have a position to read.
    let taps = (weights.len() / out.len()).min(position / dilation + 1);
    let (rows, stride) = read(isa, session, (0..taps).rev().map(|back| position - back * dilation));
    convolve(isa, &rows, stride, &weights[weights.len() - taps * out.len()..], addends, out);
}

per_isa! {
    fn convolve(isa: Isa, rows: &[f32], stride: usize, weights: &[f32], addends: [&[f32]; 2], out: &mut [f32])
        = convolve_body
}

#[inline(always)]
unsafe fn convolve_body<V: Lanes, const R: usize, const C: usize>(
    rows: &[f32],
    stride: usize,
    weights: &[f32],
    [a, b]: [&[f32]; 2],
    out: &mut [f32],
) {
    for (row, weights) in rows.chunks_exact(stride).zip(weights.chunks_exact(out.len())) {
        for ((out, x), weight) in out.iter_mut().zip(row).zip(weights) {
            *out += x * weight;
        }
    }
    for ((out, a), b) in out.iter_mut().zip(a).zip(b) {
        *out = a + (b + math::silu(*out));
    }
}
