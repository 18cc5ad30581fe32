//! The tensor core tile of the [specialized](super::specialized) block types: 128 outputs by 32 rows.
//!
//! As in [`mma`](super::mma), warp `w` multiplies group `w` of every span. Here the blocks stay undecoded in shared
//! memory, and a thread decodes only the words that it supplies to the instruction: word `t` of each half of a group.
//! Four threads would repeat the work for a group's constants, so those are decoded in a step of their own.
//!
//! A multiprocessor holds only one such cube, so the next span is loaded into registers while this one is multiplied.

use cubecl::prelude::*;

use super::{
    blocks::{Layout, OFFSET, SPAN, decode_constants, layout, quad_offset, quad_range, read_levels},
    mma::{PACKED_THREADS, ROW_WORDS, ROWS, WARP, instruction, store_totals},
    product::{BLOCK, COLUMNS, Product, Quad, Tile, bounded, bounded_shared, field, load_quads, locate, put_quads},
    quantize::{GROUP, GROUP_WORDS, STEP, SUM},
    sliced::{accumulate, int8_input},
    specialized::{Common, Decoder, announce},
};

/// Outputs per cube. Their sums take half of the registers that a thread can have.
pub const OUTPUTS: usize = 128;
/// The adjacent threads that load an output, and decode its constants.
const LOADERS: usize = PACKED_THREADS / OUTPUTS;
/// The outputs whose levels a warp holds in registers at a time.
const HELD_OUTPUTS: usize = WARP;
const HELD_BLOCKS: usize = HELD_OUTPUTS / BLOCK;
/// Words of the constants of one group of all outputs. An output has its scale, then its offset or its second term's
/// scale. The padding avoids bank conflicts.
const CONSTANT_WORDS: usize = 2 * OUTPUTS + 16;

/// Words for an output's span, and for the word after it, which an unaligned read touches. An odd number of quads
/// avoids bank conflicts.
fn span_words(common: Common) -> usize {
    let spare_quads = usize::from(common.alignment() < 4);
    4 * ((common.quads(1) + spare_quads) | 1)
}

/// A span of the tile in shared memory.
#[derive(CubeType)]
struct Staged {
    blocks: SharedMemory<u32>,
    constants: SharedMemory<f32>,
    /// The inputs, and at the end the partial sums.
    x: SharedMemory<u32>,
}

/// This thread's share of a span, on its way to shared memory.
#[derive(CubeType)]
struct Loaded {
    quads: Array<Quad>,
    inputs: Array<u32>,
}

/// The number of groups in the span that starts at group `first`, in rows of `groups`.
#[cube]
fn span_groups(first: usize, groups: usize, #[comptime] common: Common) -> usize {
    let mut count = min(groups - first, SPAN);
    if comptime!(common.block_groups == SPAN) {
        count = SPAN;
    }
    count
}

/// Loads the span that starts at group `first`: the blocks of this thread's output at `layout`, and the inputs of its
/// row at word `source`. Eight threads share a row.
#[cube]
fn load(
    product: &Product,
    tile: &Tile,
    layout: &Layout,
    source: usize,
    first: usize,
    loaded: &mut Loaded,
    #[comptime] decoder: Decoder,
) {
    let common = comptime!(decoder.common());
    let count = span_groups(first, field(product, tile, COLUMNS) / GROUP, common);
    let (from, quads) = quad_range(product, tile, layout, first, count, decoder);
    load_quads(product, tile, from, quads, &mut loaded.quads, LOADERS, comptime!(common.quads(1)));
    let lane = UNIT_POS as usize % SPAN;
    let at = bounded(source + first * GROUP_WORDS + lane);
    #[unroll]
    for step in 0..GROUP_WORDS {
        if lane + comptime!(step * SPAN) < count * GROUP_WORDS {
            loaded.inputs[step] = product.x[at + comptime!(step * SPAN)];
        }
    }
}

/// Writes a span that was [loaded](load) to shared memory.
#[cube]
fn stage(loaded: &Loaded, staged: &mut Staged, #[comptime] common: Common) {
    let thread = UNIT_POS as usize;
    let output_at = thread / LOADERS * comptime!(span_words(common));
    put_quads(&loaded.quads, &mut staged.blocks, output_at, LOADERS, comptime!(common.quads(1)));
    let row_at = bounded_shared(thread / SPAN * ROW_WORDS + thread % SPAN);
    #[unroll]
    for step in 0..GROUP_WORDS {
        staged.x[row_at + comptime!(step * SPAN)] = loaded.inputs[step];
    }
}

/// Decodes the constants of this thread's share of `count` groups. Its output's span starts at byte `start` of a quad.
#[cube]
fn stage_constants(
    product: &Product,
    tile: &Tile,
    staged: &mut Staged,
    start: usize,
    count: usize,
    #[comptime] decoder: Decoder,
) {
    let common = comptime!(decoder.common());
    let output = UNIT_POS as usize / LOADERS;
    let lane = UNIT_POS as usize % LOADERS;
    let span = output * comptime!(4 * span_words(common)) + start;
    let to = bounded_shared(lane * CONSTANT_WORDS + 2usize * output);
    let second = comptime!(if common.has_offset() { OFFSET } else { 1 });
    #[unroll]
    for step in 0..SPAN / LOADERS {
        let position = lane + comptime!(step * LOADERS);
        if position < count {
            let layout = layout(product, tile, output, position, decoder);
            let constants = decode_constants(&staged.blocks, &layout, span, decoder);
            staged.constants[to + comptime!(step * LOADERS * CONSTANT_WORDS)] = constants[0usize];
            staged.constants[to + comptime!(step * LOADERS * CONSTANT_WORDS + 1)] = constants[second];
        }
    }
}

/// Adds the product of one cell and eight rows to the four `sums` from `first_sum` on. `levels` is in the instruction's
/// order, `constants` has two values for each of the thread's outputs, and `scales` has the step and the sum of each of
/// its rows.
#[cube]
fn add_cell(
    levels: &Array<u32>,
    constants: &Array<f32>,
    inputs: &Array<u32>,
    scales: &Array<f32>,
    sums: &mut Array<f32>,
    #[comptime] first_sum: usize,
    #[comptime] common: Common,
) {
    #[unroll]
    for term in 0..comptime!(common.terms()) {
        // Term 1 covers only the first half of the group.
        let mut covered = Array::<u32>::new(2usize);
        covered[0usize] = inputs[0usize];
        covered[1usize] = inputs[1usize] & comptime!(if term == 0 { u32::MAX } else { 0 });
        // Sums that start at zero need a conversion, but no registers to start from.
        let dots = instruction::<i8>(levels, &covered, 0i32);
        #[unroll]
        for index in 0..4usize {
            let to = comptime!(first_sum + index);
            let dot = f32::cast_from(dots[index]);
            let scale = constants[comptime!(index / 2 * 2 + term)];
            let step = scales[comptime!(index % 2 * 2)];
            let input_sum = scales[comptime!(index % 2 * 2 + 1)];
            if comptime!(common.has_offset()) {
                let offset = constants[comptime!(index / 2 * 2 + 1)];
                sums[to] = accumulate(sums[to], dot, scale, offset, step, input_sum);
            } else {
                // An offset of zero matters only if the sum has overflowed. It then makes the result NaN, as it does
                // here, where it costs one instruction per row instead of one per result.
                sums[to] = fma(dot, scale * fma(0.0f32, input_sum, step), sums[to]);
            }
        }
    }
}

/// Multiplies this warp's group of [`HELD_OUTPUTS`] outputs from `first_output` on with all rows. `starts` has the
/// byte offset of the span within a quad, for outputs `g` and `g + 8` of any block.
#[cube]
fn add_group(
    staged: &Staged,
    codebooks: &Array<u32>,
    tile: &Tile,
    layout: &Layout,
    starts: &Array<usize>,
    sums: &mut Array<f32>,
    #[comptime] first_output: usize,
    #[comptime] decoder: Decoder,
) {
    let common = comptime!(decoder.common());
    let warp = UNIT_POS as usize / WARP;
    let g = UNIT_POS as usize % WARP / 4usize;
    let t = UNIT_POS as usize % 4usize;
    let stride = comptime!(span_words(common));
    let constants_at = bounded_shared(warp * CONSTANT_WORDS + 2usize * g);
    let inputs_at = bounded_shared(warp * GROUP_WORDS + g * ROW_WORDS + t);
    let scales_at = bounded_shared(warp * GROUP_WORDS + 2usize * t * ROW_WORDS);
    let mut block_levels = Sequence::<Array<u32>>::new();
    let mut block_constants = Sequence::<Array<f32>>::new();
    #[unroll]
    for block in 0..HELD_BLOCKS {
        let mut levels = Array::<u32>::new(4usize);
        let mut constants = Array::<f32>::new(4usize);
        #[unroll]
        for half in 0..2usize {
            // The outputs before this one, apart from `g`.
            let skipped = comptime!(first_output + block * BLOCK + 8 * half);
            let span = g * comptime!(4 * stride) + starts[half];
            let mut both = Array::<u32>::new(2usize);
            read_levels(
                &staged.blocks,
                codebooks,
                layout,
                span,
                t,
                &mut both,
                comptime!(skipped * stride),
                1usize,
                decoder,
            );
            #[unroll]
            for index in 0..2usize {
                levels[comptime!(2 * index + half)] = both[index];
                constants[comptime!(2 * half + index)] =
                    staged.constants[constants_at + comptime!(2 * skipped + index)];
            }
        }
        block_levels.push(levels);
        block_constants.push(constants);
    }
    #[unroll]
    for row_block in 0..ROWS / 8 {
        if 8usize * row_block < tile.rows {
            let mut inputs = Array::<u32>::new(2usize);
            let mut scales = Array::<f32>::new(4usize);
            #[unroll]
            for index in 0..2usize {
                inputs[index] = staged.x[inputs_at + comptime!(8 * row_block * ROW_WORDS + 4 * index)];
                let row = comptime!((8 * row_block + index) * ROW_WORDS);
                scales[comptime!(2 * index)] = f32::reinterpret(staged.x[scales_at + comptime!(row + STEP)]);
                scales[comptime!(2 * index + 1)] = f32::reinterpret(staged.x[scales_at + comptime!(row + SUM)]);
            }
            #[unroll]
            for block in 0..HELD_BLOCKS {
                let first_sum = comptime!((first_output / BLOCK + block) * ROWS / 2 + 4 * row_block);
                let levels = block_levels.index(block);
                add_cell(levels, block_constants.index(block), &inputs, &scales, sums, first_sum, common);
            }
        }
    }
}

/// Multiplies a tile of the type of a specialized `decoder`.
#[cube]
pub fn multiply(product: &Product, codebooks: &Array<u32>, out: &mut Array<f32>, #[comptime] decoder: Decoder) {
    let common = comptime!(decoder.common());
    announce(common);
    let tile = locate(product, ROWS, OUTPUTS);
    if tile.rows > 0usize {
        let stride = comptime!(span_words(common));
        let mut staged = Staged {
            blocks: SharedMemory::<u32>::new_aligned(comptime!(OUTPUTS * stride), 16usize),
            constants: SharedMemory::<f32>::new_aligned(SPAN * CONSTANT_WORDS, 16usize),
            x: SharedMemory::<u32>::new_aligned(ROWS * ROW_WORDS, 16usize),
        };
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let thread = UNIT_POS as usize;
        let warp = thread / WARP;
        let first_output = CUBE_POS_X as usize * OUTPUTS;
        let own = layout(product, &tile, first_output + thread / LOADERS, 0usize, decoder);
        // Sixteen rows are a whole number of quads, so these two also stand for the other blocks. Outputs beyond the
        // matrix may be decoded from the wrong bytes, but are not stored.
        let upper = layout(product, &tile, first_output + thread % WARP / 4usize, warp, decoder);
        let lower = layout(product, &tile, first_output + thread % WARP / 4usize + 8usize, warp, decoder);
        let source = int8_input(product, &tile, min(thread / SPAN, tile.rows - 1usize));

        let mut sums = Array::<f32>::new(OUTPUTS / BLOCK * ROWS / 2);
        #[unroll]
        for index in 0..OUTPUTS / BLOCK * ROWS / 2 {
            sums[index] = 0.0f32;
        }
        let mut loaded = Loaded {
            quads: Array::<Quad>::new(comptime!(common.quads(1).div_ceil(LOADERS))),
            inputs: Array::<u32>::new(GROUP_WORDS),
        };
        let mut first = 0usize;
        load(product, &tile, &own, source, 0usize, &mut loaded, decoder);
        while first < groups {
            let count = span_groups(first, groups, common);
            stage(&loaded, &mut staged, common);
            if first + SPAN < groups {
                load(product, &tile, &own, source, first + SPAN, &mut loaded, decoder);
            }
            sync_cube();
            stage_constants(product, &tile, &mut staged, quad_offset(&own, first, decoder), count, decoder);
            sync_cube();
            if warp < count {
                let mut starts = Array::<usize>::new(2usize);
                starts[0usize] = quad_offset(&upper, first, decoder);
                starts[1usize] = quad_offset(&lower, first, decoder);
                #[unroll]
                for part in 0..OUTPUTS / HELD_OUTPUTS {
                    let held_output = comptime!(part * HELD_OUTPUTS);
                    add_group(&staged, codebooks, &tile, &upper, &starts, &mut sums, held_output, decoder);
                }
            }
            sync_cube();
            first += SPAN;
        }
        #[unroll]
        for part in 0..OUTPUTS / WARP {
            let output = first_output + comptime!(part * WARP);
            store_totals(product, &tile, &sums, output, &mut staged.x, out, comptime!(part * ROWS));
        }
    }
}
