//! The sparse-attention indexer: scores each row's visible groups of positions and selects the top k.
//!
//! `CUBE_POS_Y` is the row, relative to `first_row`. Each row has `stride` scores, stored as order-preserving u32 keys.

use cubecl::prelude::*;

use super::{
    attention::{Pages, place},
    norm::turns,
    route::key,
    side::stored,
};

/// Threads per cube.
pub const THREADS: usize = 256;
/// The most heads whose dot products a thread accumulates at once.
pub const HEADS_MAX: usize = 32;
/// The number of values of a four-bit radix digit.
const DIGITS: usize = 16;
/// Stride of the digits' counts in shared memory, padded to avoid bank conflicts.
const COUNT_STRIDE: usize = THREADS + 1;

/// The layer norm of each row of `x`. Rows are single keys, so every thread sums its whole row.
#[cube(launch_unchecked)]
pub fn layer_norm(x: &Array<f32>, weight: &Array<f32>, bias: &Array<f32>, out: &mut Array<f32>, dim: u32, eps: f32) {
    let from = (CUBE_POS_Y * dim) as usize;
    let column = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    if column < dim as usize {
        let mut sum = 0.0f32;
        for index in 0..dim as usize {
            sum += x[from + index];
        }
        let mean = sum / f32::cast_from(dim);
        let mut squares = 0.0f32;
        for index in 0..dim as usize {
            let centered = x[from + index] - mean;
            squares = fma(centered, centered, squares);
        }
        let scale = 1.0f32 / f32::sqrt(squares / f32::cast_from(dim) + eps);
        out[from + column] = fma(weight[column], (x[from + column] - mean) * scale, bias[column]);
    }
}

/// Scores each visible group with one thread. It reads the group's key once for every `pass_heads` heads, a divisor of
/// `heads`. The loop over a head's values is not unrolled, because wide heads would take seconds to compile and more
/// registers than a thread has.
#[cube(launch_unchecked)]
pub fn score_groups(
    q: &Array<f32>,
    weights: &Array<f32>,
    cache: &Array<u32>,
    pages: &Pages,
    scores: &mut Array<u32>,
    first_row: u32,
    stride: u32,
    ratio: u32,
    heads: u32,
    dim: u32,
    #[comptime] weighted: bool,
    #[comptime] kind: u32,
    #[comptime] pass_heads: usize,
) {
    let row = (first_row + CUBE_POS_Y) as usize;
    let group = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    if group < (pages.spans[2usize * row] / ratio) as usize {
        let at = place(pages, row, group, 0usize);
        let mut score = 0.0f32;
        for pass in 0..heads as usize / pass_heads {
            let first = row * heads as usize + pass * pass_heads;
            let mut dots = Array::<f32>::new(pass_heads);
            #[unroll]
            for head in 0..pass_heads {
                dots[head] = 0.0f32;
            }
            for index in 0..dim as usize {
                let value = stored(cache, at, index, kind);
                #[unroll]
                for head in 0..pass_heads {
                    dots[head] = fma(q[(first + head) * dim as usize + index], value, dots[head]);
                }
            }
            #[unroll]
            for head in 0..pass_heads {
                let mut dot = max(dots[head], 0.0f32);
                if comptime!(weighted) {
                    dot *= weights[first + head];
                }
                score += dot;
            }
        }
        // Map -0 to the sort key of +0, so that they tie.
        scores[(CUBE_POS_Y * stride) as usize + group] = select(score == 0.0f32, 0x8000_0000u32, key(score));
    }
}

/// Writes the top `count` groups of each row in ascending order, padded with -1. Ties go to the earlier group.
///
/// A radix selection finds the lowest chosen score in eight passes, however large `count` is.
#[cube(launch_unchecked)]
pub fn top_groups(
    scores: &Array<u32>,
    spans: &Array<u32>,
    chosen: &mut Array<f32>,
    first_row: u32,
    stride: u32,
    ratio: u32,
    count: u32,
) {
    let mut counts = SharedMemory::<u32>::new(DIGITS * COUNT_STRIDE);
    let mut totals = SharedMemory::<u32>::new(DIGITS);
    let row = (first_row + CUBE_POS_Y) as usize;
    let thread = UNIT_POS as usize;
    let (from, to) = ((CUBE_POS_Y * stride) as usize, row * count as usize);
    let groups = (spans[2usize * row] / ratio) as usize;
    let taken = min(groups, count as usize);
    // The leading digits of the lowest selected score, and the number of scores with that prefix still to select.
    let mut lowest = 0u32;
    let mut wanted = min(groups as u32, count);
    for pass in 0..8u32 {
        for digit in 0..DIGITS {
            counts[digit * COUNT_STRIDE + thread] = 0u32;
        }
        for turn in 0..turns(groups) {
            let leading = scores[from + turn * THREADS + thread] >> (28u32 - 4u32 * pass);
            if leading >> 4u32 == lowest {
                counts[(leading & 15u32) as usize * COUNT_STRIDE + thread] += 1u32;
            }
        }
        sync_cube();
        if thread < DIGITS {
            let mut total = 0u32;
            for other in 0..min(groups, THREADS) {
                total += counts[thread * COUNT_STRIDE + other];
            }
            totals[thread] = total;
        }
        sync_cube();
        let mut digit = 15usize;
        while digit > 0usize && totals[digit] < wanted {
            wanted -= totals[digit];
            digit -= 1usize;
        }
        lowest = (lowest << 4u32) | digit as u32;
    }

    // Each thread now takes consecutive groups. A prefix sum of the threads' counts gives their output positions.
    let thread_groups = (groups + (THREADS - 1)) / THREADS;
    let first = min(thread * thread_groups, groups);
    let end = min((thread + 1usize) * thread_groups, groups);
    // The first two rows of `counts` now count each thread's scores above `lowest`, and equal to it.
    counts[thread] = 0u32;
    counts[thread + COUNT_STRIDE] = 0u32;
    for group in first..end {
        counts[thread] += select(scores[from + group] > lowest, 1u32, 0u32);
        counts[thread + COUNT_STRIDE] += select(scores[from + group] == lowest, 1u32, 0u32);
    }
    sync_cube();
    let mut above = 0u32;
    let mut equal = 0u32;
    for other in 0..min(thread, groups) {
        above += counts[other];
        equal += counts[other + COUNT_STRIDE];
    }
    for group in first..end {
        let score = scores[from + group];
        // Of the scores that equal `lowest`, only the first `wanted` are chosen.
        if score > lowest || (score == lowest && equal < wanted) {
            chosen[to + (above + min(equal, wanted)) as usize] = f32::cast_from(group as u32);
        }
        above += select(score > lowest, 1u32, 0u32);
        equal += select(score == lowest, 1u32, 0u32);
    }
    for turn in 0..turns(count as usize - taken) {
        chosen[to + taken + turn * THREADS + thread] = -1.0f32;
    }
}
