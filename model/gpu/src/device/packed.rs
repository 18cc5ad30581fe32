//! Matmul of ggml's block types with a few int8 rows, using integer dot products.
//!
//! A cube computes one block of sixteen outputs over a tile of rows. Eight neighbouring threads share an output: they
//! load its bytes together, each multiplies every eighth group, and shuffles add their sums. [`blocks`](super::blocks)
//! defines the order. The kernel is portable, or [specialized](super::specialized) for one type.

use cubecl::prelude::*;

use super::{
    blocks::{HALF_OFFSETS, HALF_SCALES, OFFSET, ONES, SPAN, decode, fetch_groups, layout, total},
    dot::{Language, dot4},
    product::{BLOCK, COLUMNS, Product, bias, bounded, field, locate, store},
    quantize::{GROUP, GROUP_WORDS, STEP, SUM},
    sliced::{accumulate, int8_input},
    specialized::{Decoder, announce, is_among},
};

pub const THREADS: usize = BLOCK * SPAN;
/// The most bytes per output in shared memory at a time: three spans of Q6_K.
const ROUND_BYTES: usize = 640;
/// Words that hold [`ROUND_BYTES`] at any byte offset within a 16-byte quad. The number is odd to avoid bank conflicts.
const HELD: usize = ROUND_BYTES / 4 + 5;

/// The spans of a specialized kernel's round. Four divide the common row lengths.
const ROUND_SPANS: usize = 4;

/// The words of shared memory for each output.
fn held_words(decoder: Decoder) -> usize {
    match decoder {
        Decoder::Portable => HELD,
        // Quads are read and written whole, which avoids conflicts at any stride.
        Decoder::Specialized(common) if decoder.alignment() == 16 => 4 * common.quads(ROUND_SPANS),
        Decoder::Specialized(common) => 4 * common.quads(ROUND_SPANS) + 1,
    }
}

/// `sum` plus the terms of a decoded group times the inputs at word `at`.
#[cube]
fn add_group(
    sum: f32,
    levels: &Array<u32>,
    constants: &Array<f32>,
    encoding: usize,
    x: &Array<u32>,
    at: usize,
    #[comptime] language: Language,
    #[comptime] decoder: Decoder,
) -> f32 {
    let mut first = 0i32;
    let mut second = 0i32;
    #[unroll]
    for word in 0..4usize {
        first = dot4(levels[word], x[at + word], first, language);
        second = dot4(levels[word + 4usize], x[at + word + 4usize], second, language);
    }
    let step = f32::reinterpret(x[at + STEP]);
    let inputs = f32::reinterpret(x[at + SUM]);
    let mut result =
        accumulate(sum, f32::cast_from(first + second), constants[0usize], constants[OFFSET], step, inputs);
    if is_among(encoding, HALF_SCALES, decoder) {
        result = accumulate(result, f32::cast_from(first), constants[1usize], 0.0f32, step, inputs);
    }
    if is_among(encoding, HALF_OFFSETS, decoder) {
        let mut half = 0i32;
        #[unroll]
        for word in 0..4usize {
            half = dot4(ONES, x[at + word], half, language);
        }
        result = accumulate(result, f32::cast_from(half), constants[2usize], 0.0f32, step, inputs);
    }
    result
}

/// The matmul kernel. A tile has `rows` rows, at most [`SPAN`]. Without `shuffles`, sums are reduced through shared
/// memory.
#[cube(launch_unchecked)]
pub fn packed(
    product: &Product,
    codebooks: &Array<u32>,
    out: &mut Array<f32>,
    #[comptime] rows: usize,
    #[comptime] language: Language,
    #[comptime] shuffles: bool,
    #[comptime] decoder: Decoder,
) {
    let tile = locate(product, rows, BLOCK);
    if tile.rows > 0usize {
        let held = comptime!(held_words(decoder));
        let mut words = SharedMemory::<u32>::new_aligned(comptime!(BLOCK * held), 16usize);
        let thread = UNIT_POS as usize;
        let output = CUBE_POS_X as usize * BLOCK + thread / SPAN;
        let lane = thread % SPAN;
        let layout = layout(product, &tile, output, lane, decoder);
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let mut round = ROUND_BYTES / layout.span_bytes * SPAN;
        if comptime!(decoder.is_specialized()) {
            announce(comptime!(decoder.common()));
            round = ROUND_SPANS * SPAN;
        }
        // Unrolling keeps these arrays in registers. For WGSL it is left to the driver, since compile time is quadratic
        // in the source length.
        let unrolled = comptime!(language == Language::Cuda);
        let mut sums = Array::<f32>::new(rows);
        let mut sources = Array::<usize>::new(rows);
        #[unroll(unrolled)]
        for row in 0..rows {
            sums[row] = 0.0f32;
            sources[row] = int8_input(product, &tile, min(row, tile.rows - 1usize));
        }
        let mut first = 0usize;
        while first < groups {
            let count = min(groups - first, round);
            let start = fetch_groups(product, &tile, &layout, first, count, &mut words, held, decoder);
            sync_cube();
            for span in 0..(count + (SPAN - 1) - lane) / SPAN {
                let (levels, constants) = decode(&words, codebooks, &layout, start + span * layout.span_bytes, decoder);
                let group = first + span * SPAN + lane;
                #[unroll(unrolled)]
                for row in 0..rows {
                    if row < tile.rows {
                        let at = bounded(sources[row] + group * GROUP_WORDS);
                        sums[row] = add_group(
                            sums[row],
                            &levels,
                            &constants,
                            layout.encoding,
                            &product.x,
                            at,
                            language,
                            decoder,
                        );
                    }
                }
            }
            sync_cube();
            first += round;
        }
        // Among the eight threads of an output, thread `lane` stores the result of row `lane`.
        let mut result = 0.0f32;
        if comptime!(shuffles) {
            #[unroll]
            for row in 0..rows {
                let two = sums[row] + plane_shuffle_xor(sums[row], 4u32);
                let four = two + plane_shuffle_xor(two, 2u32);
                result = select(lane == row, four + plane_shuffle_xor(four, 1u32), result);
            }
        } else {
            for row in 0..rows {
                words[row * THREADS + thread] = u32::reinterpret(sums[row]);
            }
            sync_cube();
            result = total(&words, lane * THREADS + thread - lane, 1usize);
        }
        store(product, &tile, lane, output, result, bias(product, &tile, output), out);
    }
}
