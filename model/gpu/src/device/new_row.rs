//! The work of [`append`](super::append) for a single row, within [`run_split`](super::attention_split::run_split) and
//! with the same bits.
//!
//! Each cube norms, clips and rotates its own queries. The cubes of the last run do the same for the row's key and value,
//! and take them from shared memory. No cube reads the row's place in the cache, so one of them can write it.

use cubecl::prelude::*;

use super::{
    append::clipped,
    attention_mma::{FIELDS, HEAD, SIDE},
    attention_ptx::pack,
    numbers::f32_to_half,
    product::Quad,
};

/// The threads of a query. Each has one of the norm's partial sums.
const LANES: usize = 16;
/// The key and the value follow the cube's queries.
const KEY: usize = SIDE;
const VALUE: usize = SIDE + 1;

/// The row's projected keys and values, `[kv_heads, dim]`, and the arguments of [`append`](super::append::append). A norm
/// has the weights of one head.
#[derive(CubeLaunch, CubeType)]
pub struct NewRow {
    pub k: Array<f32>,
    pub v: Array<f32>,
    pub q_norm: Array<f32>,
    pub k_norm: Array<f32>,
    pub cos: Array<f32>,
    pub sin: Array<f32>,
    pub eps: f32,
    pub limit: f32,
    pub half: u32,
}

/// A cube's part of the row, in shared memory.
#[derive(CubeType)]
pub struct RowMemory {
    /// `[VALUE + 1, dim + 1]`: the heads as they were projected. The padding avoids bank conflicts.
    heads: SharedMemory<f32>,
    /// `[2, dim]`: the weights of both norms.
    weights: SharedMemory<f32>,
    /// `[2, dim]`: the cosines and the sines, of which `half` are defined.
    angles: SharedMemory<f32>,
    /// `[2, dim / 2]`: the key and the value, as the cache stores them.
    pub words: SharedMemory<u32>,
}

#[cube]
pub fn row_memory(#[comptime] dim: usize) -> RowMemory {
    RowMemory {
        heads: SharedMemory::<f32>::new(comptime!((VALUE + 1) * (dim + 1))),
        weights: SharedMemory::<f32>::new(comptime!(2 * dim)),
        angles: SharedMemory::<f32>::new(comptime!(2 * dim)),
        words: SharedMemory::<u32>::new_aligned(dim, 16usize),
    }
}

/// The length of the array that [`load_heads`] fills.
pub fn thread_values(dim: usize) -> usize {
    dim / LANES + 2
}

/// Copies the weights and the angles. They were uploaded, so this needs no wait for the previous kernel.
#[cube]
pub fn load_constants(row: &NewRow, memory: &mut RowMemory, #[comptime] normed: bool, #[comptime] dim: usize) {
    let thread = UNIT_POS as usize;
    if comptime!(normed) {
        if thread < dim {
            memory.weights[thread] = row.q_norm[thread];
            memory.weights[thread + dim] = row.k_norm[thread];
        }
    }
    if UNIT_POS < row.half {
        memory.angles[thread] = row.cos[thread];
        memory.angles[thread + dim] = row.sin[thread];
    }
}

/// Loads this thread's `values`: those of its query, then one of the key and one of the value.
#[cube]
pub fn load_heads(
    q: &Array<f32>,
    row: &NewRow,
    table: &SharedMemory<u32>,
    kv_head: usize,
    values: &mut Array<f32>,
    #[comptime] dim: usize,
) {
    let count = comptime!(dim / LANES);
    let thread = UNIT_POS as usize;
    let from = table[thread / LANES * FIELDS + HEAD] as usize * dim + thread % LANES;
    #[unroll]
    for index in 0..count {
        values[index] = q[from + comptime!(index * LANES)];
    }
    let at = kv_head * dim + thread % dim;
    values[count] = row.k[at];
    values[comptime!(count + 1)] = row.v[at];
}

/// A query or the key: its offsets in [`RowMemory`], and the inverse of its root mean square.
#[derive(CubeType)]
struct Head {
    at: usize,
    weights_at: usize,
    scale: f32,
}

/// Head `index`. All threads of a warp must get here, and [`LANES`] adjacent ones with the same `index`.
#[cube]
fn head_at(
    row: &NewRow,
    memory: &RowMemory,
    index: usize,
    weights_at: usize,
    #[comptime] normed: bool,
    #[comptime] dim: usize,
) -> Head {
    let at = index * comptime!(dim + 1);
    let mut scale = 1.0f32;
    if comptime!(normed) {
        let from = at + UNIT_POS as usize % LANES;
        let mut sum = 0.0f32;
        #[unroll]
        for turn in 0..comptime!(dim / LANES) {
            let value = memory.heads[from + comptime!(turn * LANES)];
            sum = fma(value, value, sum);
        }
        // This is the order of `numbers::tree`.
        #[unroll]
        for level in 0..4usize {
            sum += plane_shuffle_xor(sum, comptime!(8u32 >> level));
        }
        scale = 1.0f32 / f32::sqrt(sum / comptime!(dim as f32) + row.eps);
    }
    Head { at, weights_at, scale }
}

/// A value of `head`, normed and clipped.
#[cube]
fn unrotated(row: &NewRow, memory: &RowMemory, head: &Head, column: usize, #[comptime] normed: bool) -> f32 {
    let mut value = memory.heads[head.at + column];
    if comptime!(normed) {
        value = memory.weights[head.weights_at + column] * (value * head.scale);
    }
    clipped(value, row.limit)
}

/// A value of `head`, normed, clipped and rotated.
#[cube]
fn rotated(
    row: &NewRow,
    memory: &RowMemory,
    head: &Head,
    column: usize,
    #[comptime] normed: bool,
    #[comptime] dim: usize,
) -> f32 {
    let half = row.half as usize;
    let is_first = column < half;
    let is_rotated = column < 2usize * half;
    let partner_column = select(is_first, column + half, column - min(column, half));
    let angle = min(column, partner_column);
    let own = unrotated(row, memory, head, column, normed);
    let along = own * memory.angles[angle];
    let across = unrotated(row, memory, head, partner_column, normed) * memory.angles[angle + dim];
    select(is_rotated, select(is_first, along - across, along + across), own)
}

/// Turns the loaded `values` into the cube's `queries`, scaled by `factor` and as f16, in rows of `dim / 2 + 16` words. If
/// the cube `sees_row`, it also gets [`RowMemory::words`]. It has a barrier before it writes these results.
#[cube]
pub fn prepare(
    row: &NewRow,
    values: &Array<f32>,
    factor: f32,
    sees_row: bool,
    memory: &mut RowMemory,
    queries: &mut SharedMemory<u32>,
    #[comptime] normed: bool,
    #[comptime] dim: usize,
) {
    let count = comptime!(dim / LANES);
    let value_at = comptime!(VALUE * (dim + 1));
    let thread = UNIT_POS as usize;
    let query = thread / LANES;
    let lane = thread % LANES;
    #[unroll]
    for index in 0..count {
        memory.heads[query * comptime!(dim + 1) + lane + comptime!(index * LANES)] = values[index];
    }
    if thread < dim {
        memory.heads[thread + comptime!(KEY * (dim + 1))] = values[count];
        memory.heads[thread + value_at] = values[comptime!(count + 1)];
    }
    sync_cube();

    let own = head_at(row, memory, query, 0usize, normed, dim);
    for turn in 0..comptime!(dim / 2 / LANES) {
        let word = turn * LANES + lane;
        let low = rotated(row, memory, &own, 2usize * word, normed, dim) * factor;
        let high = rotated(row, memory, &own, 2usize * word + 1usize, normed, dim) * factor;
        queries[query * comptime!(dim / 2 + 16) + word] = pack(low, high);
    }
    if sees_row {
        let key = head_at(row, memory, KEY, dim, normed, dim);
        if thread < comptime!(dim / 2) {
            let column = 2usize * thread;
            let key_low = rotated(row, memory, &key, column, normed, dim);
            let key_high = rotated(row, memory, &key, column + 1usize, normed, dim);
            memory.words[thread] = cache_word(key_low, key_high);
            let value_low = clipped(memory.heads[column + value_at], row.limit);
            let value_high = clipped(memory.heads[column + comptime!(value_at + 1)], row.limit);
            memory.words[thread + comptime!(dim / 2)] = cache_word(value_low, value_high);
        }
    }
}

/// Two values of an F16 cache. Unlike [`pack`], it saturates.
#[cube]
fn cache_word(low: f32, high: f32) -> u32 {
    f32_to_half(low) | (f32_to_half(high) << 16u32)
}

/// Writes the row's key and value to word `to` of the caches.
#[cube]
pub fn store_row(
    memory: &RowMemory,
    to: usize,
    keys: &mut Array<Quad>,
    values: &mut Array<u32>,
    #[comptime] dim: usize,
) {
    let thread = UNIT_POS as usize;
    if thread < comptime!(dim / 8) {
        let mut quad = Quad::new(memory.words[4usize * thread]);
        #[unroll]
        for word in 1..4usize {
            quad[word] = memory.words[4usize * thread + word];
        }
        keys[to / 4usize + thread] = quad;
    }
    if thread < comptime!(dim / 2) {
        values[to + thread] = memory.words[thread + comptime!(dim / 2)];
    }
}
