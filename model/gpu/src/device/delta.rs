//! Gated DeltaNet, Kimi delta attention and Mamba-2: the convolution, the recurrence and the gated norm.
//!
//! A layer's pool is `[slots, slot_values]`. A slot holds the convolution's window `[taps - 1, channels]`, then the
//! matrices `[value_heads, key_dim, value_dim]`. Every token takes the same operations on an f32 state, so results are
//! bit-identical however a sequence is split into spans.
//!
//! A single row of a delta rule needs no [`convolve`]. Each cube of [`delta_rule`] convolves the channels that it reads.
//! Several cubes read the window of a key head, so it moves in the next launch, which is [`gated_norm`].

use cubecl::prelude::*;

use super::{
    hints::await_inputs,
    norm::turns,
    numbers::{exp, sigmoid, silu, softplus, tree},
    product::{NONE, bounded_shared},
    quantize::{self, emit},
};

/// Threads of a cube of [`convolve`] and of [`delta_rule`].
pub const THREADS: usize = 128;
/// Words per row entry: the row's position in its span, the offset of the slot to read, and the offset of the slot to
/// write if it is the span's last row. [`NONE`] means no slot.
pub const ROW_WORDS: usize = 3;
/// Words per span entry: its first and last row.
pub const SPAN_WORDS: usize = 2;
const L2_EPS: f32 = coel_kernels::recurrent::L2_EPS;

/// The fewest values of a column that are worth a thread.
const LANE_VALUES_MIN: usize = 16;

/// The most values of queries, and as many of keys, in shared memory.
const STAGED_MAX: usize = 2048;
/// Partial sums of a head's squares in [`gated_norm`].
const NORM_LANES: usize = 16;

/// The number of adjacent threads that share a column of a head's matrix. Shuffles reach at least eight threads.
fn column_lanes(key_dim: usize) -> usize {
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
    #[comptime] taps: usize,
    #[comptime] biased: bool,
) {
    let channels = channels as usize;
    let row = CUBE_POS_Y as usize;
    let own_channel = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    let channel = min(own_channel, channels - 1usize);
    let position = rows[row * ROW_WORDS] as usize;
    let read = rows[row * ROW_WORDS + 1usize];
    let write = rows[row * ROW_WORDS + 2usize];
    let is_last = write != NONE;
    let mut own_weights = Array::<f32>::new(taps);
    #[unroll]
    for tap in 0..taps {
        own_weights[tap] = weights[tap * channels + channel];
    }
    await_inputs();
    // An early row, which reads the old window, is left to the thread of the span's last row.
    if own_channel < channels && (is_last || position + 1usize >= taps) {
        let early_rows = select(is_last, min(position, comptime!(taps - 1)), 0usize);
        for turn in 0..early_rows + 1usize {
            let turn_position = select(turn < early_rows, turn, position);
            let turn_row = row - position + turn_position;
            let mut values = Array::<f32>::new(taps);
            #[unroll]
            for tap in 0..taps {
                let rows_back = comptime!(taps - 1 - tap);
                values[tap] = 0.0f32;
                if turn_position >= rows_back {
                    values[tap] = x[(turn_row - rows_back) * channels + channel];
                } else if read != NONE {
                    values[tap] = pool[read as usize + (turn_position + tap) * channels + channel];
                }
            }
            let mut sum = 0.0f32;
            #[unroll]
            for tap in 0..taps {
                sum = fma(own_weights[tap], values[tap], sum);
            }
            if comptime!(biased) {
                sum += bias[channel];
            }
            out[turn_row * channels + channel] = silu(sum);
            if is_last && turn == early_rows {
                #[unroll]
                for tap in 1..taps {
                    pool[write as usize + comptime!(tap - 1) * channels + channel] = values[tap];
                }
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

/// How a cube of [`delta_rule`] divides a head of `key_dim` rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Division {
    key_dim: usize,
    lanes: usize,
}

impl Division {
    pub fn new(key_dim: usize) -> Self {
        Self { key_dim, lanes: column_lanes(key_dim) }
    }

    pub fn columns(self) -> usize {
        THREADS / self.lanes
    }

    /// A thread's values of a column.
    fn values(self) -> usize {
        self.key_dim / self.lanes
    }

    /// The channels that a cube reads of a row, rounded up so that all threads have equally many.
    fn channels(self) -> usize {
        (2 * self.key_dim + self.columns()).next_multiple_of(THREADS)
    }

    /// The tokens in shared memory at a time.
    fn tokens(self) -> usize {
        (STAGED_MAX / self.key_dim).clamp(1, self.columns().min(16))
    }

    /// The words between the values of two lanes. They are an odd number of quads, which avoids bank conflicts.
    fn lane_words(self) -> usize {
        4 * (self.values().div_ceil(4) | 1)
    }

    /// The words of a token's key, or of its query.
    fn token_words(self) -> usize {
        self.lanes * self.lane_words()
    }
}

/// The inputs of some tokens in shared memory, with everything that does not depend on the column.
#[derive(CubeType)]
struct Staged {
    /// `[tokens, lanes, lane_words]`
    keys: SharedMemory<f32>,
    queries: SharedMemory<f32>,
    /// `[tokens, columns]`
    values: SharedMemory<f32>,
    /// `[tokens, FACTORS]`
    factors: SharedMemory<f32>,
    /// The key, the query and the cube's values of a single row, from [`convolve_row`].
    convolved: SharedMemory<f32>,
}

/// A token's factors: of the old state, of the update, of its key, and of its output. Queries and keys are not
/// L2-normalized in place: their dot products are scaled instead.
const DECAY: usize = 0;
const UPDATE: usize = 1;
const KEY_SCALE: usize = 2;
const OUTPUT_SCALE: usize = 3;
const FACTORS: usize = 4;

/// The offsets of a head's inputs within a row of the convolution's output.
#[derive(CubeType)]
struct Channels {
    query: usize,
    key: usize,
    /// The cube's first value, and the head's last.
    value: usize,
    last_value: usize,
    count: usize,
}

/// Channel `channel` of row `tap` of the window in the slot at `read`. Without a slot, it is zero.
#[cube]
fn window_value(pool: &Array<f32>, read: u32, channels: usize, channel: usize, #[comptime] tap: usize) -> f32 {
    // The first slot stands in for a missing one, so that the load waits for no branch.
    let slot = select(read == NONE, 0u32, read) as usize;
    select(read == NONE, 0.0f32, pool[slot + tap * channels + channel])
}

/// Computes this cube's channels of the single row `x` as [`convolve`] does without a bias. It has no barrier.
#[cube]
fn convolve_row(
    x: &Array<f32>,
    weights: &Array<f32>,
    pool: &Array<f32>,
    read: u32,
    channels: &Channels,
    convolved: &mut SharedMemory<f32>,
    #[comptime] division: Division,
    #[comptime] taps: usize,
) {
    let key_dim = comptime!(division.key_dim);
    let values_at = comptime!(2 * key_dim);
    #[unroll]
    for turn in 0..comptime!(division.channels() / THREADS) {
        let index = UNIT_POS as usize + comptime!(turn * THREADS);
        let head_channel = select(index < key_dim, channels.key, channels.query) + index % key_dim;
        let value_channel = min(channels.value + max(index, values_at) - values_at, channels.last_value);
        let channel = select(index < values_at, head_channel, value_channel);
        let mut sum = 0.0f32;
        #[unroll]
        for tap in 0..comptime!(taps - 1) {
            let value = window_value(pool, read, channels.count, channel, tap);
            sum = fma(weights[tap * channels.count + channel], value, sum);
        }
        sum = fma(weights[comptime!(taps - 1) * channels.count + channel], x[channel], sum);
        convolved[index] = silu(sum);
    }
}

/// A result of the convolution: value `at` of `x`, or value `own_at` of `convolved` if this cube `convolves`.
#[cube]
fn convolution(
    x: &Array<f32>,
    at: usize,
    convolved: &SharedMemory<f32>,
    own_at: usize,
    #[comptime] convolves: bool,
) -> f32 {
    if comptime!(convolves) { convolved[own_at] } else { x[at] }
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

/// Stages the rows from `first` on, and repeats row `last` after it. The threads of a column take one token.
#[cube]
fn stage(
    x: &Array<f32>,
    rates: &Rates,
    channels: &Channels,
    first: usize,
    last: usize,
    staged: &mut Staged,
    #[comptime] rule: u32,
    #[comptime] division: Division,
    #[comptime] shuffles: bool,
    #[comptime] convolves: bool,
) {
    let lanes = comptime!(division.lanes);
    let count = comptime!(division.values());
    let columns = comptime!(division.columns());
    let head = CUBE_POS_Y as usize;
    let token = UNIT_POS as usize / lanes;
    let lane = UNIT_POS as usize % lanes;
    let row = min(first + token, last);
    let from = row * channels.count;
    let rate_at = row * CUBE_COUNT_Y as usize + head;

    let mut keys = Array::<f32>::new(count);
    let mut queries = Array::<f32>::new(count);
    let mut key_squares = 0.0f32;
    let mut query_squares = 0.0f32;
    #[unroll]
    for index in 0..count {
        let within = lane + comptime!(index * lanes);
        let own_query = within + comptime!(division.key_dim);
        keys[index] = convolution(x, from + channels.key + within, &staged.convolved, within, convolves);
        queries[index] = convolution(x, from + channels.query + within, &staged.convolved, own_query, convolves);
        key_squares = fma(keys[index], keys[index], key_squares);
        query_squares = fma(queries[index], queries[index], query_squares);
    }
    let mut factors = Array::<f32>::new(FACTORS);
    factors[DECAY] = 1.0f32;
    if comptime!(rule != CHANNEL_DELTA) {
        factors[UPDATE] = softplus(rates.a[rate_at] + rates.step_bias[head]);
        factors[DECAY] = exp(rates.decay[head] * factors[UPDATE]);
    }
    if comptime!(rule != STATE_SPACE) {
        factors[UPDATE] = sigmoid(rates.b[rate_at]);
    }
    // The cube has a value for each of its columns and staged tokens.
    let value_turns = comptime!((division.tokens() * columns).div_ceil(THREADS));
    let mut values = Array::<f32>::new(value_turns);
    #[unroll]
    for turn in 0..value_turns {
        let index = UNIT_POS as usize + comptime!(turn * THREADS);
        let channel = min(channels.value + index % columns, channels.last_value);
        let at = min(first + index / columns, last) * channels.count + channel;
        let own_at = index % columns + comptime!(2 * division.key_dim);
        values[turn] = convolution(x, at, &staged.convolved, own_at, convolves);
    }
    factors[KEY_SCALE] = 1.0f32 / f32::sqrt(column_sum(key_squares, lanes, shuffles) + L2_EPS);
    query_squares = column_sum(query_squares, lanes, shuffles);
    factors[OUTPUT_SCALE] = 1.0f32 / f32::sqrt((query_squares + L2_EPS) * comptime!(division.key_dim as f32));

    // The previous tokens may still be in use.
    sync_cube();
    #[unroll]
    for turn in 0..value_turns {
        staged.values[UNIT_POS as usize + comptime!(turn * THREADS)] = values[turn];
    }
    if token < comptime!(division.tokens()) {
        let to = UNIT_POS as usize * comptime!(division.lane_words());
        #[unroll]
        for index in 0..count {
            staged.keys[to + index] = keys[index];
            staged.queries[to + index] = queries[index];
        }
        if lane == 0usize {
            #[unroll]
            for index in 0..FACTORS {
                staged.factors[token * FACTORS + index] = factors[index];
            }
        }
    }
    sync_cube();
}

/// Advances a column by a staged `token`, and returns its output. `at` is the index of its row and head in
/// `[n, value_heads]`.
#[cube]
fn advance(
    staged: &Staged,
    rates: &Rates,
    token: usize,
    at: usize,
    state: &mut Array<f32>,
    #[comptime] rule: u32,
    #[comptime] division: Division,
    #[comptime] shuffles: bool,
) -> f32 {
    let lanes = comptime!(division.lanes);
    let count = comptime!(division.values());
    let lane = UNIT_POS as usize % lanes;
    let from = bounded_shared(token * comptime!(division.token_words()) + lane * comptime!(division.lane_words()));
    let value = staged.values[token * comptime!(division.columns()) + UNIT_POS as usize / lanes];
    let factors_at = bounded_shared(token * FACTORS);
    let mut decay = staged.factors[factors_at + DECAY];
    // Two partial sums halve the chain of dependent additions.
    let mut recalled = Array::<f32>::new(2usize);
    let mut output = Array::<f32>::new(2usize);
    #[unroll]
    for half in 0..2usize {
        recalled[half] = 0.0f32;
        output[half] = 0.0f32;
    }
    #[unroll]
    for index in 0..count {
        if comptime!(rule == CHANNEL_DELTA) {
            decay = rates.a[at * comptime!(division.key_dim) + lane + comptime!(index * lanes)];
        }
        state[index] *= decay;
        let half = comptime!(index % 2);
        recalled[half] = fma(staged.keys[from + index], state[index], recalled[half]);
    }
    let mut delta = value * staged.factors[factors_at + UPDATE];
    if comptime!(rule != STATE_SPACE) {
        let key_scale = staged.factors[factors_at + KEY_SCALE];
        let known = column_sum(recalled[0usize] + recalled[1usize], lanes, shuffles) * key_scale;
        delta = (value - known) * (staged.factors[factors_at + UPDATE] * key_scale);
    }
    #[unroll]
    for index in 0..count {
        state[index] = fma(staged.keys[from + index], delta, state[index]);
        let half = comptime!(index % 2);
        output[half] = fma(staged.queries[from + index], state[index], output[half]);
    }
    let sum = column_sum(output[0usize] + output[1usize], lanes, shuffles);
    if comptime!(rule == STATE_SPACE) {
        fma(rates.b[CUBE_POS_Y as usize], value, sum)
    } else {
        sum * staged.factors[factors_at + OUTPUT_SCALE]
    }
}

/// Moves a thread's `state` between its own column and the one that it copies from or to device memory. There, adjacent
/// threads have adjacent columns, so that a warp's accesses fill whole sectors.
#[cube]
fn exchange(state: &mut Array<f32>, buffer: &mut SharedMemory<f32>, from: usize, to: usize, #[comptime] count: usize) {
    #[unroll]
    for round in 0..comptime!(count.div_ceil(EXCHANGED)) {
        let values = comptime!(EXCHANGED.min(count - round * EXCHANGED));
        sync_cube();
        #[unroll]
        for index in 0..values {
            buffer[from + comptime!(index * EXCHANGE_WORDS)] = state[comptime!(round * EXCHANGED + index)];
        }
        sync_cube();
        #[unroll]
        for index in 0..values {
            state[comptime!(round * EXCHANGED + index)] = buffer[to + comptime!(index * EXCHANGE_WORDS)];
        }
    }
}

/// The values of each thread in one round of an [`exchange`], and the words between them. The padding avoids bank
/// conflicts.
const EXCHANGED: usize = 16;
const EXCHANGE_WORDS: usize = THREADS + 32;

/// The recurrence `rule` over span `CUBE_POS_Z` in value head `CUBE_POS_Y`. `x` is the output of [`convolve`].
/// Unless `taps` is zero, it is instead a single row of that kernel's input, and `weights` are the convolution's.
///
/// Columns of a head's matrix are independent, so [`column_lanes`] threads of a warp keep one in registers for the
/// whole span. They take its values in turn.
#[cube(launch_unchecked)]
pub fn delta_rule(
    x: &Array<f32>,
    weights: &Array<f32>,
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
    #[comptime] division: Division,
    #[comptime] shuffles: bool,
    #[comptime] taps: usize,
) {
    let convolves = comptime!(taps > 0);
    let key_dim = comptime!(division.key_dim);
    let lanes = comptime!(division.lanes);
    let columns = comptime!(division.columns());
    let count = comptime!(division.values());
    let tokens = comptime!(division.tokens());
    let key_words = comptime!((tokens * division.token_words()).max(EXCHANGED * EXCHANGE_WORDS));
    let mut staged = Staged {
        keys: SharedMemory::<f32>::new_aligned(key_words, 16usize),
        queries: SharedMemory::<f32>::new_aligned(comptime!(tokens * division.token_words()), 16usize),
        values: SharedMemory::<f32>::new(comptime!((tokens * columns).next_multiple_of(THREADS))),
        factors: SharedMemory::<f32>::new_aligned(comptime!(tokens * FACTORS), 16usize),
        convolved: SharedMemory::<f32>::new(comptime!(division.channels())),
    };
    let heads = CUBE_COUNT_Y as usize;
    let key_heads = key_heads as usize;
    let value_dim = value_dim as usize;
    let head = CUBE_POS_Y as usize;
    let thread = UNIT_POS as usize;
    let first_column = CUBE_POS_X as usize * columns;
    let span = CUBE_POS_Z as usize * SPAN_WORDS;
    let first = spans[span] as usize;
    let last = spans[span + 1usize] as usize;
    let read = rows[last * ROW_WORDS + 1usize];
    let write = rows[last * ROW_WORDS + 2usize];
    // If `tiled`, value heads cycle through the key heads. Otherwise adjacent value heads share one.
    let query = select(tiled != 0u32, head % key_heads, head / (heads / key_heads)) * key_dim;
    let head_values = 2usize * key_heads * key_dim + head * value_dim;
    let channels = Channels {
        query,
        key: query + key_heads * key_dim,
        value: head_values + first_column,
        last_value: head_values + value_dim - 1usize,
        count: 2usize * key_heads * key_dim + heads * value_dim,
    };

    // All threads must reach the barriers, so those beyond the matrix compute a column of zeros.
    let copied_column = first_column + thread % columns;
    let copied_at = window_values as usize + (head * key_dim + thread / columns) * value_dim + copied_column;
    let copied_place = thread / columns * comptime!(columns + 4) + thread % columns;
    let own_place = thread % lanes * comptime!(columns + 4) + thread / lanes;
    let mut state = Array::<f32>::new(count);
    #[unroll]
    for index in 0..count {
        state[index] = 0.0f32;
    }
    await_inputs();
    if read != NONE && copied_column < value_dim {
        #[unroll]
        for index in 0..count {
            state[index] = pool[read as usize + copied_at + comptime!(index * lanes) * value_dim];
        }
    }
    if comptime!(convolves) {
        convolve_row(x, weights, pool, read, &channels, &mut staged.convolved, division, taps);
    }
    exchange(&mut state, &mut staged.keys, copied_place, own_place, count);

    let column = first_column + thread / lanes;
    let mut first_staged = first;
    while first_staged <= last {
        stage(x, rates, &channels, first_staged, last, &mut staged, rule, division, shuffles, convolves);
        for token in 0..min(last + 1usize - first_staged, tokens) {
            let at = (first_staged + token) * heads + head;
            let output = advance(&staged, rates, token, at, &mut state, rule, division, shuffles);
            if column < value_dim && thread % lanes == 0usize {
                out[at * value_dim + column] = output;
            }
        }
        first_staged += tokens;
    }

    exchange(&mut state, &mut staged.keys, own_place, copied_place, count);
    if copied_column < value_dim {
        #[unroll]
        for index in 0..count {
            pool[write as usize + copied_at + comptime!(index * lanes) * value_dim] = state[index];
        }
    }
}

/// Writes `channel` of the window that follows the single row `x`, whose entry is the first of `rows`.
#[cube]
fn move_window(
    x: &Array<f32>,
    rows: &Array<u32>,
    pool: &mut Array<f32>,
    channels: usize,
    channel: usize,
    #[comptime] taps: usize,
) {
    let read = rows[1usize];
    let write = rows[2usize] as usize;
    let mut values = Array::<f32>::new(taps);
    #[unroll]
    for tap in 0..comptime!(taps - 1) {
        values[tap] = 0.0f32;
        if read != NONE {
            values[tap] = pool[read as usize + tap * channels + channel];
        }
    }
    values[comptime!(taps - 1)] = x[channel];
    #[unroll]
    for tap in 1..taps {
        pool[write + comptime!(tap - 1) * channels + channel] = values[tap];
    }
}

/// Writes the norm of each head of `x` times `silu(z)` or `sigmoid(z)` as f32 and int8, with one thread per value.
///
/// Unless `taps` is zero, further cubes move the window of a single row, with one thread for each of the `channels` of
/// `unconvolved`.
#[cube(launch_unchecked)]
pub fn gated_norm(
    x: &Array<f32>,
    z: &Array<f32>,
    weight: &Array<f32>,
    unconvolved: &Array<f32>,
    rows: &Array<u32>,
    pool: &mut Array<f32>,
    out: &mut Array<u32>,
    int8_at: u32,
    values: u32,
    channels: u32,
    eps: f32,
    #[comptime] dim: usize,
    #[comptime] sigmoid_gate: bool,
    #[comptime] taps: usize,
) {
    let norm_cubes = (values as usize + (quantize::THREADS - 1)) / quantize::THREADS;
    if CUBE_POS < norm_cubes {
        norm_heads(x, z, weight, out, int8_at, values, eps, dim, sigmoid_gate);
    }
    if comptime!(taps > 0) {
        if CUBE_POS >= norm_cubes {
            let channel = (CUBE_POS - norm_cubes) * quantize::THREADS + UNIT_POS as usize;
            await_inputs();
            if channel < channels as usize {
                move_window(unconvolved, rows, pool, channels as usize, channel, taps);
            }
        }
    }
}

/// This cube's values of [`gated_norm`].
#[cube]
fn norm_heads(
    x: &Array<f32>,
    z: &Array<f32>,
    weight: &Array<f32>,
    out: &mut Array<u32>,
    int8_at: u32,
    values: u32,
    eps: f32,
    #[comptime] dim: usize,
    #[comptime] sigmoid_gate: bool,
) {
    let mut squares = SharedMemory::<f32>::new(comptime!((quantize::THREADS / dim + 2) * NORM_LANES));
    let end = values as usize;
    let first = min(CUBE_POS * quantize::THREADS, end - 1usize);
    let at = CUBE_POS * quantize::THREADS + UNIT_POS as usize;
    let clamped_at = min(at, end - 1usize);
    let own_weight = weight[clamped_at % dim];
    await_inputs();
    let value = x[clamped_at];
    let gate = if comptime!(sigmoid_gate) { sigmoid(z[clamped_at]) } else { silu(z[clamped_at]) };
    // The partial sums of each head that this cube's values belong to.
    let first_head = first / dim;
    let heads = min(first + (quantize::THREADS - 1), end - 1usize) / dim + 1usize - first_head;
    for turn in 0..turns(heads * NORM_LANES) {
        let index = turn * quantize::THREADS + UNIT_POS as usize;
        let mut sum = 0.0f32;
        #[unroll]
        for step in 0..comptime!(dim.div_ceil(NORM_LANES)) {
            let column = index % NORM_LANES + comptime!(step * NORM_LANES);
            let other = x[(first_head + index / NORM_LANES) * dim + min(column, comptime!(dim - 1))];
            sum = select(column < dim, fma(other, other, sum), sum);
        }
        squares[index] = sum;
    }
    sync_cube();
    let mean = tree(&squares, (clamped_at / dim - first_head) * NORM_LANES) / comptime!(dim as f32);
    emit(own_weight * (value * (1.0f32 / f32::sqrt(mean + eps))) * gate, at, end, out, int8_at);
}
