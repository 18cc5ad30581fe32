//! Gated DeltaNet, Kimi delta attention and Mamba-2: the convolution, the recurrence and the gated norm.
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

/// The fewest values of a column that are worth a thread.
const LANE_VALUES_MIN: usize = 16;

/// The number of adjacent threads that share a column of a head's matrix. Shuffles reach at least eight threads.
pub fn column_lanes(key_dim: usize) -> usize {
    [8usize, 4, 2].into_iter().find(|lanes| key_dim % lanes == 0 && key_dim / lanes >= LANE_VALUES_MIN).unwrap_or(1)
}

/// The variants of `coel_kernels::recurrent::Rule`.
pub const DELTA: u32 = 0;
pub const CHANNEL_DELTA: u32 = 1;
pub const STATE_SPACE: u32 = 2;

/// The inputs of each value head's decay and update gates.
#[derive(CubeLaunch, CubeType)]
pub struct Rates {
    /// The decay's projection `[n, value_heads]`, or for [`CHANNEL_DELTA`] the result of [`channel_decay`].
    pub a: Array<f32>,
    /// The update gate's projection `[n, value_heads]`, or for [`STATE_SPACE`] the skip weights `[value_heads]`.
    pub b: Array<f32>,
    /// The weights, `[value_heads]`.
    pub decay: Array<f32>,
    pub step_bias: Array<f32>,
}

/// Computes the SiLU of the convolution for row `CUBE_POS_Y`, with one thread per channel. The last row of a span also
/// writes the new window, possibly over the old one. The *early* rows of the span still need the old window, so the
/// last row's thread computes them first.
#[cube(launch_unchecked)]
pub fn convolve(
    x: &Array<f32>,
    weights: &Array<f32>,
    bias: &Array<f32>,
    rows: &Array<u32>,
    pool: &mut Array<f32>,
    out: &mut Array<f32>,
    channels: u32,
    taps: u32,
    #[comptime] biased: bool,
) {
    let channels = channels as usize;
    let taps = taps as usize;
    let row = CUBE_POS_Y as usize;
    let channel = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    if channel < channels {
        let entry = row * ROW_WORDS;
        let position = rows[entry] as usize;
        let read = rows[entry + 1usize];
        let write = rows[entry + 2usize];
        let is_last = write != NONE;
        // An early row, which reads the old window, is left to the thread of the span's last row.
        if is_last || position + 1usize >= taps {
            let early_rows = select(is_last, min(position, taps - 1usize), 0usize);
            for turn in 0..early_rows + 1usize {
                let turn_position = select(turn < early_rows, turn, position);
                let turn_row = row - position + turn_position;
                let mut sum = 0.0f32;
                for tap in 0..taps {
                    let rows_back = taps - 1usize - tap;
                    let mut value = 0.0f32;
                    if rows_back <= turn_position {
                        value = x[(turn_row - rows_back) * channels + channel];
                    } else if read != NONE {
                        value = pool[read as usize + (turn_position + tap) * channels + channel];
                    }
                    sum = fma(weights[tap * channels + channel], value, sum);
                    if is_last && turn == early_rows && tap > 0usize {
                        pool[write as usize + (tap - 1usize) * channels + channel] = value;
                    }
                }
                if comptime!(biased) {
                    sum += bias[channel];
                }
                out[turn_row * channels + channel] = silu(sum);
            }
        }
    }
}

/// The decay factor of each key channel in row `CUBE_POS_Y`. All columns of a head's matrix share these factors, so
/// they are computed ahead of the recurrence.
#[cube(launch_unchecked)]
pub fn channel_decay(
    rates: &Rates,
    out: &mut Array<f32>,
    width: u32,
    key_dim: u32,
    lower_bound: f32,
    #[comptime] bounded: bool,
) {
    let channel = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    if channel < width as usize {
        let at = (CUBE_POS_Y * width) as usize + channel;
        let rate = rates.decay[channel / key_dim as usize];
        let step = rates.a[at] + rates.step_bias[channel];
        let exponent = if comptime!(bounded) { lower_bound * sigmoid(-rate * step) } else { rate * softplus(step) };
        out[at] = exp(exponent);
    }
}

/// The inputs of one token for one column of a head's matrix.
#[derive(CubeType)]
struct Token {
    /// The offsets of this thread's first values of the query and the key in the convolution's output.
    query: usize,
    key: usize,
    value: f32,
    head: usize,
    /// The index of the row and head in `[n, value_heads]`.
    at: usize,
}

/// The sum of `part` over the `lanes` threads of a column. Shuffles and shared memory give the same bits.
#[cube]
fn column_sum(part: f32, #[comptime] lanes: usize, #[comptime] shuffles: bool) -> f32 {
    let mut sum = 0.0f32;
    sum += part;
    #[unroll]
    for level in 0..comptime!(lanes.ilog2() as usize) {
        if comptime!(shuffles) {
            sum += plane_shuffle_xor(sum, comptime!(1u32 << level));
        } else {
            let mut sums = SharedMemory::<f32>::new(THREADS);
            sums[UNIT_POS as usize] = sum;
            sync_cube();
            sum += sums[(UNIT_POS ^ comptime!(1u32 << level)) as usize];
            sync_cube();
        }
    }
    sum
}

/// Advances a column by the delta rule, and returns its output. Queries and keys are not L2-normalized in place: their
/// dot products are scaled instead.
#[cube]
fn delta_step(
    x: &Array<f32>,
    rates: &Rates,
    token: &Token,
    state: &mut Array<f32>,
    #[comptime] rule: u32,
    #[comptime] key_dim: usize,
    #[comptime] shuffles: bool,
) -> f32 {
    let lanes = comptime!(column_lanes(key_dim));
    let mut decay_factor = 1.0f32;
    if comptime!(rule == DELTA) {
        decay_factor = exp(rates.decay[token.head] * softplus(rates.a[token.at] + rates.step_bias[token.head]));
    }
    let mut recalled = 0.0f32;
    let mut key_squares = 0.0f32;
    #[unroll]
    for index in 0..comptime!(key_dim / lanes) {
        let k = x[token.key + index * lanes];
        if comptime!(rule == CHANNEL_DELTA) {
            decay_factor = rates.a[token.at * key_dim + UNIT_POS as usize % lanes + index * lanes];
        }
        state[index] *= decay_factor;
        recalled = fma(k, state[index], recalled);
        key_squares = fma(k, k, key_squares);
    }
    let key_scale = 1.0f32 / f32::sqrt(column_sum(key_squares, lanes, shuffles) + L2_EPS);
    recalled = column_sum(recalled, lanes, shuffles);
    let delta = (token.value - recalled * key_scale) * sigmoid(rates.b[token.at]) * key_scale;
    let mut output = 0.0f32;
    let mut query_squares = 0.0f32;
    #[unroll]
    for index in 0..comptime!(key_dim / lanes) {
        let q = x[token.query + index * lanes];
        state[index] = fma(x[token.key + index * lanes], delta, state[index]);
        output = fma(q, state[index], output);
        query_squares = fma(q, q, query_squares);
    }
    query_squares = column_sum(query_squares, lanes, shuffles);
    column_sum(output, lanes, shuffles) / f32::sqrt((query_squares + L2_EPS) * comptime!(key_dim as f32))
}

/// Advances a column by Mamba-2's rule, and returns its output.
#[cube]
fn state_space_step(
    x: &Array<f32>,
    rates: &Rates,
    token: &Token,
    state: &mut Array<f32>,
    #[comptime] key_dim: usize,
    #[comptime] shuffles: bool,
) -> f32 {
    let lanes = comptime!(column_lanes(key_dim));
    let step = softplus(rates.a[token.at] + rates.step_bias[token.head]);
    let decay_factor = exp(rates.decay[token.head] * step);
    let input = step * token.value;
    let mut output = 0.0f32;
    #[unroll]
    for index in 0..comptime!(key_dim / lanes) {
        state[index] = fma(x[token.key + index * lanes], input, state[index] * decay_factor);
        output = fma(x[token.query + index * lanes], state[index], output);
    }
    fma(rates.b[token.head], token.value, column_sum(output, lanes, shuffles))
}

/// The recurrence `rule` over span `CUBE_POS_Z` in value head `CUBE_POS_Y`. `x` is the output of [`convolve`].
///
/// Columns of a head's matrix are independent, so [`column_lanes`] threads of a warp keep one in registers for the
/// whole span. They take its values in turn.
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
    #[comptime] rule: u32,
    #[comptime] key_dim: usize,
    #[comptime] shuffles: bool,
) {
    let lanes = comptime!(column_lanes(key_dim));
    let heads = CUBE_COUNT_Y as usize;
    let key_heads = key_heads as usize;
    let value_dim = value_dim as usize;
    let head = CUBE_POS_Y as usize;
    let thread = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    let lane = thread % lanes;
    // All threads must reach the sums, so those beyond the matrix compute its last column without the state.
    let is_inside = thread / lanes < value_dim;
    let column = min(thread / lanes, value_dim - 1usize);
    let span = CUBE_POS_Z as usize * SPAN_WORDS;
    let (first, last) = (spans[span] as usize, spans[span + 1usize] as usize);
    let read = rows[last * ROW_WORDS + 1usize];
    let write = rows[last * ROW_WORDS + 2usize];
    // If `tiled`, value heads cycle through the key heads. Otherwise adjacent value heads share one.
    let key_head = select(tiled != 0u32, head % key_heads, head / (heads / key_heads));
    let key_width = key_heads * key_dim;
    let channels = 2usize * key_width + heads * value_dim;
    // The offset, within a slot, of this thread's first value of the column.
    let within = window_values as usize + (head * key_dim + lane) * value_dim + column;
    let mut state = Array::<f32>::new(comptime!(key_dim / lanes));
    #[unroll]
    for index in 0..comptime!(key_dim / lanes) {
        state[index] = 0.0f32;
    }
    if read != NONE && is_inside {
        #[unroll]
        for index in 0..comptime!(key_dim / lanes) {
            state[index] = pool[read as usize + within + index * lanes * value_dim];
        }
    }
    for row in first..last + 1usize {
        let query = row * channels + key_head * key_dim + lane;
        let value = x[row * channels + 2usize * key_width + head * value_dim + column];
        let token = Token { query, key: query + key_width, value, head, at: row * heads + head };
        let output = if comptime!(rule == STATE_SPACE) {
            state_space_step(x, rates, &token, &mut state, key_dim, shuffles)
        } else {
            delta_step(x, rates, &token, &mut state, rule, key_dim, shuffles)
        };
        if is_inside && lane == 0usize {
            out[token.at * value_dim + column] = output;
        }
    }
    if is_inside {
        #[unroll]
        for index in 0..comptime!(key_dim / lanes) {
            pool[write as usize + within + index * lanes * value_dim] = state[index];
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
    let at = CUBE_POS * quantize::THREADS + UNIT_POS as usize;
    let end = values as usize;
    let clamped_at = min(at, end - 1usize);
    let column = clamped_at % dim as usize;
    let mut squares = 0.0f32;
    for index in 0..dim as usize {
        let other = x[clamped_at - column + index];
        squares = fma(other, other, squares);
    }
    let scale = 1.0f32 / f32::sqrt(squares / f32::cast_from(dim) + eps);
    let gate = if comptime!(sigmoid_gate) { sigmoid(z[clamped_at]) } else { silu(z[clamped_at]) };
    emit(weight[column] * (x[clamped_at] * scale) * gate, at, end, out, int8_at);
}
