//! Kernels for side caches: storing rows, and pooling or convolving the rows of nearby positions.
//!
//! `CUBE_POS_Y` is a row of the page table, and `CUBE_POS_X` a range of columns.

use cubecl::prelude::*;

use super::{
    append::packed,
    attention::{F16, F32, Pages, Q8, place},
    norm::turns,
    numbers::{exp, half_to_f32, signed, silu},
};

/// Threads per cube.
pub const THREADS: usize = 64;

/// Value `index` of the stored row at word `at`.
#[cube]
pub fn stored(cache: &Array<u32>, at: usize, index: usize, #[comptime] kind: u32) -> f32 {
    if comptime!(kind == F32) {
        f32::reinterpret(cache[at + index])
    } else if comptime!(kind == F16) {
        half_to_f32((cache[at + index / 2usize] >> (16u32 * (index as u32 % 2u32))) & 0xFFFFu32)
    } else {
        signed(cache[at + 1usize + index / 4usize] >> (8u32 * (index as u32 % 4u32))) * f32::reinterpret(cache[at])
    }
}

/// Stores each row of `x`, concatenated with the same row of `rest`. A cube takes `piece` values, a multiple of four,
/// or the whole row in Q8.
#[cube(launch_unchecked)]
pub fn store_rows(
    x: &Array<f32>,
    rest: &Array<f32>,
    pages: &Pages,
    cache: &mut Array<u32>,
    width: u32,
    rest_width: u32,
    #[comptime] kind: u32,
    #[comptime] piece: usize,
) {
    let mut held = SharedMemory::<f32>::new(piece);
    let row = CUBE_POS_Y as usize;
    let width = width as usize;
    let rest_width = rest_width as usize;
    for turn in 0..turns(piece) {
        let index = turn * THREADS + UNIT_POS as usize;
        let column = CUBE_POS_X as usize * piece + index;
        let mut value = 0.0f32;
        if column < width {
            value = x[row * width + column];
        } else if column - width < rest_width {
            value = rest[row * rest_width + column - width];
        }
        held[index] = value;
    }
    sync_cube();
    // `kind` is also the log2 of the values per word. A Q8 row has one more word, for its scale.
    let words = comptime!((piece >> kind) + usize::from(kind == Q8));
    let first = CUBE_POS_X as usize * words;
    let to = place(pages, row, pages.spans[2usize * row] as usize - 1usize, 0usize) + first;
    for turn in 0..turns(min(pages.row_words as usize - first, words)) {
        let word = turn * THREADS + UNIT_POS as usize;
        cache[to + word] = packed(&held, word, kind, piece);
    }
}

/// Pools the group that ends at each row, as `coel_kernels::groups::Pooling` describes. `halves` is 2 with overlap,
/// and otherwise 1.
#[cube(launch_unchecked)]
pub fn pool_groups(
    cache: &Array<u32>,
    pages: &Pages,
    bias: &Array<f32>,
    out: &mut Array<f32>,
    dim: u32,
    ratio: u32,
    halves: u32,
    #[comptime] kind: u32,
    #[comptime] weighted: bool,
) {
    let dim = dim as usize;
    let ratio = ratio as usize;
    let halves = halves as usize;
    let row = CUBE_POS_Y as usize;
    let column = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    if column < dim {
        let end = pages.spans[2usize * row] as usize;
        let width = halves * dim;
        let mut max_logit = f32::new(-3.0e38f32);
        let mut total = 0.0f32;
        let mut sum = 0.0f32;
        for position in end - min(end, halves * ratio)..end {
            let at = place(pages, row, position, 0usize);
            // With overlap, the previous group contributes the first half of its rows, and this group the second.
            let index = column + select(position + ratio < end, 0usize, width - dim);
            let mut weight = 1.0f32;
            if comptime!(weighted) {
                // An online softmax. A stored row has its logits after its values.
                let logit = stored(cache, at, width + index, kind) + bias[position % ratio * width + index];
                let rescale = exp(max_logit - max(max_logit, logit));
                max_logit = max(max_logit, logit);
                weight = exp(logit - max_logit);
                total *= rescale;
                sum *= rescale;
            }
            total += weight;
            sum = fma(weight, stored(cache, at, index, kind), sum);
        }
        out[row * dim + column] = sum / total;
    }
}

/// `a + (b + silu(c))`, where `c` is the convolution of the stored rows with `weights [taps, width]`.
#[cube(launch_unchecked)]
pub fn add_convolution(
    a: &Array<f32>,
    b: &Array<f32>,
    cache: &Array<u32>,
    pages: &Pages,
    weights: &Array<f32>,
    out: &mut Array<f32>,
    width: u32,
    taps: u32,
    dilation: u32,
    #[comptime] kind: u32,
) {
    let row = CUBE_POS_Y as usize;
    let column = CUBE_POS_X as usize * THREADS + UNIT_POS as usize;
    if column < width as usize {
        let position = pages.spans[2usize * row] - 1u32;
        let mut sum = 0.0f32;
        for tap in 0..taps {
            let back = (taps - 1u32 - tap) * dilation;
            if back <= position {
                let value = stored(cache, place(pages, row, (position - back) as usize, 0usize), column, kind);
                sum = fma(weights[(tap * width) as usize + column], value, sum);
            }
        }
        let at = row * width as usize + column;
        out[at] = a[at] + (b[at] + silu(sum));
    }
}
