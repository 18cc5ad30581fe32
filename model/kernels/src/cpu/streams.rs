//! Reading and writing several residual streams. Each function computes one row, and adds streams in order.

use coel_weights::isa::Isa;

use super::{lanes::Lanes, primitives::tile};
use crate::{
    math, per_isa,
    streams::{NGRAM_SCORE_MIN, StreamGates, Streams},
};

/// Replaces logits by their gates.
pub(super) fn gates(row: &mut [f32], how: &StreamGates<'_, Vec<f32>>) {
    let StreamGates { streams, scale, bias, iterations, eps } = *how;
    assert!([streams, streams * (streams + 2)].contains(&row.len()) && [scale.len(), bias.len()] == [row.len(); 2]);
    row.iter_mut().zip(scale).zip(bias).for_each(|((z, scale), bias)| *z = *z * scale + bias);
    // `pre` gates the reading of each stream, `post` the writing to it, and the matrix `comb` mixes the streams. A
    // row may have only `pre`.
    let (pre, rest) = row.split_at_mut(streams);
    pre.iter_mut().for_each(|z| *z = math::sigmoid(*z) + eps);
    let Some((post, comb)) = rest.split_at_mut_checked(streams) else { return };
    post.iter_mut().for_each(|z| *z = 2.0 * math::sigmoid(*z));
    comb.chunks_exact_mut(streams).for_each(math::softmax);
    comb.iter_mut().for_each(|weight| *weight += eps);
    let mut normalize = |between_lines: usize, within_line: usize| {
        for line in 0..streams {
            let places = (0..streams).map(|at| line * between_lines + at * within_line);
            let sum = places.clone().map(|at| comb[at]).sum::<f32>() + eps;
            places.for_each(|at| comb[at] /= sum);
        }
    };
    // Sinkhorn iterations: normalize the columns of `comb`, then its rows and columns in turn.
    normalize(1, streams);
    for _ in 1..iterations {
        normalize(streams, 1);
        normalize(1, streams);
    }
}

per_isa! {
    /// Mixes the streams `x` into a block's input. `out` starts as zeros.
    pub(super) fn read(isa: Isa, x: &[f32], gates: &[f32], streams: Streams, out: &mut [f32]) = read_body
}

#[inline(always)]
unsafe fn read_body<V: Lanes, const R: usize, const C: usize>(
    x: &[f32],
    gates: &[f32],
    streams: Streams,
    out: &mut [f32],
) {
    let d = out.len();
    for (stream, x) in x.chunks_exact(d).enumerate() {
        match streams {
            Streams::Mixed(_) => add_scaled(out, gates[stream], x),
            Streams::Gated(count) => {
                let share = 1.0 / count as f32;
                for ((out, x), gate) in out.iter_mut().zip(x).zip(&gates[stream * d..][..d]) {
                    *out += math::sigmoid(*gate) * x * share;
                }
            }
        }
    }
}

per_isa! {
    /// Computes the new streams from the old ones, `x`, and a block's output `y`. `out` starts as zeros.
    pub(super) fn write(isa: Isa, x: &[f32], y: &[f32], gates: &[f32], streams: Streams, out: &mut [f32]) = write_body
}

#[inline(always)]
unsafe fn write_body<V: Lanes, const R: usize, const C: usize>(
    x: &[f32],
    y: &[f32],
    gates: &[f32],
    streams: Streams,
    out: &mut [f32],
) {
    let d = y.len();
    assert!(x.len() == streams.count() * d && out.len() == x.len());
    for (to, out) in out.chunks_exact_mut(d).enumerate() {
        match streams {
            Streams::Mixed(count) => {
                for (from, x) in x.chunks_exact(d).enumerate() {
                    add_scaled(out, gates[(2 + from) * count + to], x);
                }
                add_scaled(out, gates[count + to], y);
            }
            Streams::Gated(count) => {
                out.copy_from_slice(&x[to * d..][..d]);
                add_scaled(out, 2.0 * math::sigmoid(gates[to] / count as f32), y);
            }
        }
    }
}

per_isa! {
    /// Writes `value` to each stream, gated by the dot product of that stream's key and query. `out` starts as zeros.
    pub(super) fn ngram_gate(isa: Isa, keys: &[f32], queries: &[f32], value: &[f32], out: &mut [f32]) = ngram_gate_body
}

#[inline(always)]
unsafe fn ngram_gate_body<V: Lanes, const R: usize, const C: usize>(
    keys: &[f32],
    queries: &[f32],
    value: &[f32],
    out: &mut [f32],
) {
    let d = value.len();
    for ((key, query), out) in keys.chunks_exact(d).zip(queries.chunks_exact(d)).zip(out.chunks_exact_mut(d)) {
        // SAFETY: the caller enables the instruction set of `V`.
        let score = unsafe { tile::<V, 1, 1>(key, query, d) }[0][0] / (d as f32).sqrt();
        let sign = if score == 0.0 { 0.0 } else { score.signum() };
        add_scaled(out, math::sigmoid(sign * score.abs().max(NGRAM_SCORE_MIN).sqrt()), value);
    }
}

#[inline(always)]
fn add_scaled(out: &mut [f32], factor: f32, x: &[f32]) {
    for (out, x) in out.iter_mut().zip(x) {
        *out += factor * x;
    }
}
