//! Gated DeltaNet in its recurrent form: the convolution, the delta rule and the gated norm.
//!
//! A layer's pool is `[slots, slot_values]`. A slot holds the convolution's window `[taps - 1, channels]`, then the
//! matrices `[value_heads, key_dim, value_dim]`. Every token takes the same operations on an f32 state, so results are
//! bit-identical however a sequence is split into spans.

use cubecl::prelude::*;

use super::{
    numbers::{exp, sigmoid, silu, softplus},
    product::NONE,
    quantize::{self, emit},
};

/// Threads of a cube of [`convolve`] and of [`delta_rule`].
pub const THREADS: usize = 64;
/// Words per row entry: the row's position in its span, the offset of the slot to read, and the offset of the slot to
/// write if it is the span's last row. [`NONE`] means no slot.
pub const ROW_WORDS: usize = 3;
/// Words per span entry: its first and last row.
pub const SPAN_WORDS: usize = 2;
const L2_EPS: f32 = coel_kernels::recurrent::L2_EPS;

/// The inputs of each value head's decay and update gates.
#[derive(CubeLaunch, CubeType)]
pub struct Rates {
    /// The projections, `[n, value_heads]`.
    pub a: Array<f32>,
    pub b: Array<f32>,
    /// The weights, `[value_heads]`.
    pub decay: Array<f32>,
    pub step_bias: Array<f32>,
}

/// Computes the SiLU of the convolution for row `CUBE_POS_Y`, with one thread per channel. The last row of a span also
/// writes the new window.
#[cube(launch_unchecked)]
pub fn convolve(
    x: &Array<f32>,
    weights: &Array<f32>,
    rows: &Array<u32>,
    pool: &mut Array<f32>,
    out: &mut Array<f32>,
    channels: u32,
    taps: u32,
) {
    let (channels, taps) = (channels as usize, taps as usize);
    let (row, channel) = (CUBE_POS_Y as usize, CUBE_POS_X as usize * THREADS + UNIT_POS as usize);
    if channel < channels {
        let entry = row * ROW_WORDS;
        let (position, read, write) = (rows[entry] as usize, rows[entry + 1usize], rows[entry + 2usize]);
        let mut sum = 0.0f32;
        for tap in 0..taps {
            let back = taps - 1usize - tap;
            let mut value = 0.0f32;
            if back <= position {
                value = x[(row - back) * channels + channel];
            } else if read != NONE {
                value = pool[read as usize + (position + tap) * channels + channel];
            }
            sum = fma(weights[tap * channels + channel], value, sum);
            if write != NONE && tap > 0usize {
                pool[write as usize + (tap - 1usize) * channels + channel] = value;
            }
        }
        out[row * channels + channel] = silu(sum);
    }
}

/// The delta rule over span `CUBE_POS_Z` in value head `CUBE_POS_Y`. `x` is the output of [`convolve`].
///
/// Columns of a head's matrix are independent, so each thread keeps one in registers for the whole span. Queries and
/// keys are not L2-normalized in place: their dot products are scaled instead.
#[cube(launch_unchecked)]
pub fn delta_rule(
    x: &Array<f32>,
    rates: &Rates,
    rows: &Array<u32>,
    spans: &Array<u32>,
    pool: &mut Array<f32>,
    out: &mut Array<f32>,
    window_values: u32,
    key_heads: u32,
    value_dim: u32,
    tiled: u32,
    #[comptime] key_dim: usize,
) {
    let (heads, key_heads, value_dim) = (CUBE_COUNT_Y as usize, key_heads as usize, value_dim as usize);
    let (head, column) = (CUBE_POS_Y as usize, CUBE_POS_X as usize * THREADS + UNIT_POS as usize);
    if column < value_dim {
        let span = CUBE_POS_Z as usize * SPAN_WORDS;
        let (first, last) = (spans[span] as usize, spans[span + 1usize] as usize);
        let (read, write) = (rows[last * ROW_WORDS + 1usize], rows[last * ROW_WORDS + 2usize]);
        let key_head = select(tiled != 0u32, head % key_heads, head / (heads / key_heads));
        let key_width = key_heads * key_dim;
        let channels = 2usize * key_width + heads * value_dim;
        let within = window_values as usize + head * key_dim * value_dim + column;
        let mut state = Array::<f32>::new(key_dim);
        #[unroll]
        for index in 0..key_dim {
            state[index] = 0.0f32;
        }
        if read != NONE {
            #[unroll]
            for index in 0..key_dim {
                state[index] = pool[read as usize + within + index * value_dim];
            }
        }
        for row in first..last + 1usize {
            let query = row * channels + key_head * key_dim;
            let key = query + key_width;
            let kept = exp(rates.decay[head] * softplus(rates.a[row * heads + head] + rates.step_bias[head]));
            let mut recalled = 0.0f32;
            let mut key_squares = 0.0f32;
            #[unroll]
            for index in 0..key_dim {
                let k = x[key + index];
                state[index] *= kept;
                recalled = fma(k, state[index], recalled);
                key_squares = fma(k, k, key_squares);
            }
            let key_scale = 1.0f32 / f32::sqrt(key_squares + L2_EPS);
            let value = x[row * channels + 2usize * key_width + head * value_dim + column];
            let delta = (value - recalled * key_scale) * sigmoid(rates.b[row * heads + head]) * key_scale;
            let mut output = 0.0f32;
            let mut query_squares = 0.0f32;
            #[unroll]
            for index in 0..key_dim {
                let q = x[query + index];
                state[index] = fma(x[key + index], delta, state[index]);
                output = fma(q, state[index], output);
                query_squares = fma(q, q, query_squares);
            }
            let length = f32::sqrt((query_squares + L2_EPS) * comptime!(key_dim as f32));
            out[(row * heads + head) * value_dim + column] = output / length;
        }
        #[unroll]
        for index in 0..key_dim {
            pool[write as usize + within + index * value_dim] = state[index];
        }
    }
}

/// Writes the norm of each head of `x` times `silu(z)` or `sigmoid(z)` as f32 and int8, with one thread per value.
#[cube(launch_unchecked)]
pub fn gated_norm(
    x: &Array<f32>,
    z: &Array<f32>,
    weight: &Array<f32>,
    out: &mut Array<u32>,
    int8_at: u32,
    values: u32,
    dim: u32,
    eps: f32,
    #[comptime] sigmoid_gate: bool,
) {
    let (at, end) = (CUBE_POS * quantize::THREADS + UNIT_POS as usize, values as usize);
    let value = min(at, end - 1usize);
    let within = value % dim as usize;
    let mut squares = 0.0f32;
    for index in 0..dim as usize {
        let other = x[value - within + index];
        squares = fma(other, other, squares);
    }
    let scale = 1.0f32 / f32::sqrt(squares / f32::cast_from(dim) + eps);
    let gate = if comptime!(sigmoid_gate) { sigmoid(z[value]) } else { silu(z[value]) };
    emit(weight[within] * (x[value] * scale) * gate, at, end, out, int8_at);
}
