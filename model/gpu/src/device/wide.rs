//! The tensor core tiles of the [specialized](super::specialized) block types.
//!
//! Each warp has its own outputs, and adds their groups in order for all rows of the tile, so warps exchange no sums.
//! Blocks stay undecoded in shared memory, and a thread decodes only the words that it supplies to the instruction: word
//! `t` of each half of a group. Four threads would repeat the work for a group's constants, so those are decoded in a
//! step of their own.
//!
//! Shared memory has a ring of *stages*, each with one span. Copies fill the others while one is multiplied.

use cubecl::prelude::*;

use super::{
    blocks::{OFFSET, SPAN, decode_constants, layout, read_levels},
    copies,
    hints::await_inputs,
    mma::{FLOAT, FLOAT_VALUE, WARP, instruction},
    product::{
        BLOCK, COLUMNS, OUTPUTS, Product, SKIPPED, Tile, bias, bounded_shared, destination, field, locate_early, scaled,
    },
    quantize::{GROUP, GROUP_WORDS, STEP, TOTAL},
    sliced::int8_input,
    specialized::{Common, Decoder, announce},
};

const WARPS: usize = 4;
pub const THREADS: usize = WARPS * WARP;
/// The quads of a row's span of inputs, and the words between two rows. The padding avoids bank conflicts.
const ROW_QUADS: usize = SPAN * GROUP_WORDS / 4;
const ROW_WORDS: usize = 4 * ROW_QUADS + 4;
/// The rows of the instruction.
const ROW_BLOCK: usize = 8;

/// The size of a tile. It changes no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Shape {
    pub rows: usize,
    /// The blocks of sixteen outputs of each warp.
    blocks: usize,
    stages: usize,
}

/// By rows. Small tiles wait for memory, and so copy further ahead. The largest leaves that to other resident cubes.
pub const SHAPES: [Shape; 3] = [
    Shape { rows: 8, blocks: 1, stages: 3 },
    Shape { rows: 32, blocks: 1, stages: 2 },
    Shape { rows: 64, blocks: 2, stages: 1 },
];

impl Shape {
    pub fn outputs(self) -> usize {
        WARPS * self.blocks * BLOCK
    }

    pub fn shared_bytes(self, common: Common) -> usize {
        let stage_words = self.outputs() * common.held_words(1) + self.rows * ROW_WORDS;
        4 * (self.stages * stage_words + SPAN * self.constant_words() + 2 * self.rows)
    }

    /// Whether a cube multiplies nothing while it copies, and so needs others on its multiprocessor.
    pub fn needs_neighbours(self) -> bool {
        self.stages == 1
    }

    /// The words of one group's constants. An output has its scale, then its offset or the scale of its first half. The
    /// padding avoids bank conflicts.
    fn constant_words(self) -> usize {
        2 * self.outputs() + 4
    }

    /// The groups whose instructions may overlap. Their cells are in registers at the same time.
    fn groups_together(self) -> usize {
        (128 / self.rows).min(SPAN)
    }

    /// The rows that are skipped together if the tile lacks them. A longer run lets more instructions overlap.
    fn run_rows(self) -> usize {
        self.rows.min(2 * ROW_BLOCK)
    }
}

/// A tile's shared memory.
#[derive(CubeType)]
struct Staged {
    /// `[stages, outputs, held_words]`
    blocks: SharedMemory<u32>,
    /// `[stages, rows, ROW_WORDS]`
    x: SharedMemory<u32>,
    /// `[SPAN, constant_words]`, for the span that is being multiplied.
    constants: SharedMemory<f32>,
    /// Each row's first word in the input, and in the output.
    sources: SharedMemory<u32>,
    destinations: SharedMemory<u32>,
}

/// The stored rows of a tile's outputs.
#[derive(CubeType)]
struct Rows {
    address: u64,
    bytes: usize,
    /// The offsets of the first and the last row from `address`. Outputs beyond the matrix repeat its last row.
    first: usize,
    last: usize,
    groups: usize,
}

/// Starts to copy the blocks of `span`, if the rows have it. Neighbouring threads copy neighbouring quads.
#[cube]
fn load_blocks(rows: &Rows, span: usize, staged: &mut Staged, #[comptime] shape: Shape, #[comptime] common: Common) {
    let quads = comptime!(common.quads(1));
    let held = comptime!(common.held_words(1));
    if span * SPAN < rows.groups {
        let stage_at = span % comptime!(shape.stages) * comptime!(shape.outputs() * held);
        let skipped = span * comptime!(common.span_bytes());
        let bytes = min(rows.bytes - skipped, comptime!(common.span_bytes()));
        #[unroll]
        for step in 0..comptime!((shape.outputs() * quads).div_ceil(THREADS)) {
            let index = UNIT_POS as usize + comptime!(step * THREADS);
            let output = index / quads;
            let start = min(rows.first + output * rows.bytes, rows.last) + skipped;
            let from = (start & 0xFFFF_FFF0usize) + 16usize * (index % quads);
            if output < comptime!(shape.outputs()) && from < start + bytes {
                let to = stage_at + output * held + 4usize * (index % quads);
                copies::start(rows.address + u64::cast_from(from), &mut staged.blocks, to);
            }
        }
    }
}

/// Starts to copy the inputs of `span`, in rows of `groups`, and closes the batch of copies.
#[cube]
fn load_inputs(
    product: &Product,
    tile: &Tile,
    groups: usize,
    span: usize,
    staged: &mut Staged,
    #[comptime] shape: Shape,
) {
    // Eight threads share a row.
    let lane = UNIT_POS as usize % 8usize;
    let words = (max(groups, span * SPAN) - span * SPAN) * GROUP_WORDS;
    let stage_at = span % comptime!(shape.stages) * comptime!(shape.rows * ROW_WORDS);
    let first_word = span * comptime!(SPAN * GROUP_WORDS) + 4usize * lane;
    #[unroll]
    for turn in 0..comptime!((8 * shape.rows).div_ceil(THREADS)) {
        let row = UNIT_POS as usize / 8usize + comptime!(turn * THREADS / 8);
        if row < tile.rows {
            let from = copies::address(&product.x) + 4u64 * u64::cast_from(staged.sources[row] as usize + first_word);
            let to = bounded_shared(stage_at + row * ROW_WORDS + 4usize * lane);
            #[unroll]
            for step in 0..ROW_QUADS / 8 {
                if 4usize * lane + comptime!(32 * step) < words {
                    copies::start(from + comptime!(128 * step as u64), &mut staged.x, to + comptime!(32 * step));
                }
            }
        }
    }
    copies::commit();
}

/// The byte offset in shared memory at which `span` of `output` starts.
#[cube]
fn span_start(rows: &Rows, output: usize, span: usize, #[comptime] shape: Shape, #[comptime] common: Common) -> usize {
    let stage_output = span % comptime!(shape.stages) * comptime!(shape.outputs()) + output;
    let stored = rows.first + output * rows.bytes + span * comptime!(common.span_bytes());
    // The mask tells the compiler which low bits are always zero. Outputs beyond the matrix may be decoded from the wrong
    // bytes, but are not stored.
    stage_output * comptime!(4 * common.held_words(1)) + (stored & comptime!(16 - common.alignment()))
}

/// Decodes the constants of this warp's outputs in `span`.
#[cube]
fn stage_constants(
    product: &Product,
    tile: &Tile,
    rows: &Rows,
    span: usize,
    staged: &mut Staged,
    #[comptime] shape: Shape,
    #[comptime] decoder: Decoder,
) {
    let common = comptime!(decoder.common());
    let lanes = comptime!(THREADS / shape.outputs());
    let output = UNIT_POS as usize / lanes;
    let first_position = UNIT_POS as usize % lanes * comptime!(SPAN / lanes);
    let start = span_start(rows, output, span, shape, common);
    let to = bounded_shared(first_position * comptime!(shape.constant_words()) + 2usize * output);
    let second = comptime!(if common.has_offset() { OFFSET } else { 1 });
    // All reads come first, because the compiler must assume that a write to shared memory changes them.
    let mut found = Array::<f32>::new(comptime!(2 * SPAN / lanes));
    #[unroll]
    for step in 0..comptime!(SPAN / lanes) {
        let layout = layout(product, tile, 0usize, first_position + step, decoder);
        let constants = decode_constants(&staged.blocks, &layout, start, decoder);
        found[comptime!(2 * step)] = constants[0usize];
        found[comptime!(2 * step + 1)] = constants[second];
    }
    #[unroll]
    for index in 0..comptime!(2 * SPAN / lanes) {
        staged.constants[to + comptime!(index / 2 * shape.constant_words() + index % 2)] = found[index];
    }
}

/// One group of sixteen outputs, as this thread holds it.
#[derive(CubeType)]
struct Cell {
    /// In the instruction's order.
    levels: Array<u32>,
    /// Two for each of the thread's outputs.
    constants: Array<f32>,
}

/// Reads the cell of the group at `position` for the warp's `block`. `starts` has the [`span_start`] of the thread's two
/// outputs in its first block. Sixteen stored rows are a whole number of quads, so these also serve the other blocks.
#[cube]
fn read_cell(
    product: &Product,
    tile: &Tile,
    staged: &Staged,
    codebooks: &Array<u32>,
    starts: &Array<usize>,
    position: usize,
    #[comptime] block: usize,
    #[comptime] shape: Shape,
    #[comptime] decoder: Decoder,
) -> Cell {
    let layout = layout(product, tile, 0usize, position, decoder);
    let skipped = comptime!(block * BLOCK * decoder.common().held_words(1));
    let constants_at = bounded_shared(position * comptime!(shape.constant_words()) + 2usize * first_output(shape));
    let mut levels = Array::<u32>::new(4usize);
    let mut constants = Array::<f32>::new(4usize);
    #[unroll]
    for half in 0..2usize {
        let mut both = Array::<u32>::new(2usize);
        let t = UNIT_POS as usize % 4usize;
        read_levels(&staged.blocks, codebooks, &layout, starts[half], t, &mut both, skipped, 1usize, decoder);
        #[unroll]
        for index in 0..2usize {
            levels[comptime!(2 * index + half)] = both[index];
            constants[comptime!(2 * half + index)] =
                staged.constants[constants_at + comptime!(2 * (block * BLOCK + 8 * half) + index)];
        }
    }
    Cell { levels, constants }
}

/// This thread's first output in the tile. Its others follow at distances of eight.
#[cube]
fn first_output(#[comptime] shape: Shape) -> usize {
    UNIT_POS as usize / WARP * comptime!(shape.blocks * BLOCK) + UNIT_POS as usize % WARP / 4usize
}

/// Adds the product of a `cell` and eight rows to the four `sums` from `first_sum` on. `scales` has the step and the total
/// of each of the thread's two rows.
#[cube]
fn add_cell(
    cell: &Cell,
    inputs: &Array<u32>,
    scales: &Array<f32>,
    is_added: bool,
    sums: &mut Array<f32>,
    #[comptime] first_sum: usize,
    #[comptime] common: Common,
) {
    let dots = instruction::<i8>(&cell.levels, inputs, FLOAT);
    let mut terms = Array::<f32>::new(4usize);
    #[unroll]
    for index in 0..4usize {
        // The scale has at most 22 bits, so its product with `FLOAT_VALUE` is exact, and this rounds as `dot * scale` does.
        let scale = cell.constants[comptime!(index / 2 * 2)];
        terms[index] = fma(f32::reinterpret(dots[index]), scale, scale * -FLOAT_VALUE);
    }
    if comptime!(common.has_half_scales()) {
        let mut first_half = Array::<u32>::new(2usize);
        first_half[0usize] = inputs[0usize];
        first_half[1usize] = 0u32;
        let half_dots = instruction::<i8>(&cell.levels, &first_half, FLOAT);
        #[unroll]
        for index in 0..4usize {
            let dot = f32::reinterpret(half_dots[index]) - FLOAT_VALUE;
            terms[index] = fma(dot, cell.constants[comptime!(index / 2 * 2 + 1)], terms[index]);
        }
    }
    #[unroll]
    for index in 0..4usize {
        if comptime!(common.has_offset()) {
            let offset = cell.constants[comptime!(index / 2 * 2 + 1)];
            terms[index] = fma(offset, scales[comptime!(index % 2 * 2 + 1)], terms[index]);
        }
        let to = comptime!(first_sum + index);
        sums[to] = select(is_added, fma(terms[index], scales[comptime!(index % 2 * 2)], sums[to]), sums[to]);
    }
}

/// Multiplies the groups of `span`.
#[cube]
fn add_span(
    product: &Product,
    tile: &Tile,
    rows: &Rows,
    staged: &Staged,
    codebooks: &Array<u32>,
    span: usize,
    sums: &mut Array<f32>,
    #[comptime] shape: Shape,
    #[comptime] decoder: Decoder,
) {
    let common = comptime!(decoder.common());
    let g = UNIT_POS as usize % WARP / 4usize;
    let t = UNIT_POS as usize % 4usize;
    let stage_at = span % comptime!(shape.stages) * comptime!(shape.rows * ROW_WORDS);
    let mut starts = Array::<usize>::new(2usize);
    #[unroll]
    for half in 0..2usize {
        starts[half] = span_start(rows, first_output(shape) + comptime!(8 * half), span, shape, common);
    }
    // Groups beyond a partial span are computed from stale bytes, but not added.
    let together = comptime!(shape.groups_together());
    let count = select(comptime!(common.block_groups == SPAN), SPAN, min(rows.groups - span * SPAN, SPAN));
    for turn in 0..(count + comptime!(together - 1)) / together {
        let first = if comptime!(together == SPAN) { 0usize.runtime() } else { turn * together };
        let mut cells = Sequence::<Cell>::new();
        #[unroll]
        for index in 0..comptime!(together * shape.blocks) {
            let position = first + comptime!(index / shape.blocks);
            let block = comptime!(index % shape.blocks);
            cells.push(read_cell(product, tile, staged, codebooks, &starts, position, block, shape, decoder));
        }
        let group_at = stage_at + first * GROUP_WORDS;
        let inputs_at = bounded_shared(group_at + g * ROW_WORDS + t);
        let scales_at = (group_at + 2usize * t * ROW_WORDS) & 0xFFFCusize;
        #[unroll]
        for run in 0..comptime!(shape.rows / shape.run_rows()) {
            if comptime!(run * shape.run_rows()) < tile.rows {
                #[unroll]
                for step in 0..comptime!(together * shape.run_rows() / ROW_BLOCK) {
                    let group = comptime!(step % together);
                    let row = comptime!(run * shape.run_rows() + step / together * ROW_BLOCK);
                    let at = comptime!(row * ROW_WORDS + group * GROUP_WORDS);
                    let mut inputs = Array::<u32>::new(2usize);
                    let mut scales = Array::<f32>::new(4usize);
                    #[unroll]
                    for index in 0..2usize {
                        inputs[index] = staged.x[inputs_at + comptime!(at + 4 * index)];
                        let step_at = scales_at + comptime!(at + index * ROW_WORDS + STEP);
                        let total_at = scales_at + comptime!(at + index * ROW_WORDS + TOTAL);
                        scales[comptime!(2 * index)] = f32::reinterpret(staged.x[step_at]);
                        scales[comptime!(2 * index + 1)] = f32::reinterpret(staged.x[total_at]);
                    }
                    #[unroll]
                    for block in 0..comptime!(shape.blocks) {
                        let cell = cells.index(comptime!(group * shape.blocks + block));
                        let first_sum = comptime!(4 * (row / ROW_BLOCK * shape.blocks + block));
                        add_cell(cell, &inputs, &scales, first + group < count, sums, first_sum, common);
                    }
                }
            }
        }
    }
}

/// Stores this thread's `sums`, which are `[row blocks, blocks, 2 outputs, 2 rows]`.
#[cube]
fn store_sums(
    product: &Product,
    tile: &Tile,
    staged: &Staged,
    sums: &Array<f32>,
    out: &mut Array<f32>,
    #[comptime] shape: Shape,
) {
    let own_outputs = comptime!(2 * shape.blocks);
    let first = CUBE_POS_X as usize * comptime!(shape.outputs()) + first_output(shape);
    let outputs = field(product, tile, OUTPUTS);
    let mut results = Array::<f32>::new(comptime!(shape.rows * shape.blocks / 2));
    #[unroll]
    for output in 0..own_outputs {
        let own_bias = bias(product, tile, first + comptime!(8 * output));
        #[unroll]
        for row in 0..comptime!(shape.rows / 4) {
            let at = comptime!(2 * (row / 2 * own_outputs + output) + row % 2);
            results[at] = scaled(product, tile, sums[at], own_bias);
        }
    }
    #[unroll]
    for own_row in 0..comptime!(shape.rows / 4) {
        let row = 2usize * (UNIT_POS as usize % 4usize) + comptime!(own_row / 2 * ROW_BLOCK + own_row % 2);
        if row < tile.rows {
            let to = staged.destinations[row] as usize + first;
            #[unroll]
            for output in 0..own_outputs {
                if first + comptime!(8 * output) < outputs {
                    let at = comptime!(2 * (own_row / 2 * own_outputs + output) + own_row % 2);
                    out[to + comptime!(8 * output)] = results[at];
                }
            }
        }
    }
}

/// Multiplies a tile of the type of a specialized `decoder`.
#[cube]
pub fn multiply(
    product: &Product,
    codebooks: &Array<u32>,
    out: &mut Array<f32>,
    #[comptime] shape: Shape,
    #[comptime] decoder: Decoder,
) {
    let common = comptime!(decoder.common());
    let outputs = comptime!(shape.outputs());
    let ahead = comptime!(shape.stages - 1);
    announce(common);
    let tile = locate_early(product, comptime!(shape.rows), outputs);
    if tile.rows > 0usize {
        let mut staged = Staged {
            blocks: SharedMemory::<u32>::new_aligned(comptime!(shape.stages * outputs * common.held_words(1)), 16usize),
            x: SharedMemory::<u32>::new_aligned(comptime!(shape.stages * shape.rows * ROW_WORDS), 16usize),
            constants: SharedMemory::<f32>::new_aligned(comptime!(SPAN * shape.constant_words()), 16usize),
            sources: SharedMemory::<u32>::new(comptime!(shape.rows)),
            destinations: SharedMemory::<u32>::new(comptime!(shape.rows)),
        };
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let bytes = groups / comptime!(common.block_groups) * comptime!(common.block_bytes);
        let skipped = field(product, &tile, SKIPPED);
        let rows = Rows {
            address: copies::part_address(product, &tile),
            bytes,
            first: (skipped + CUBE_POS_X as usize * outputs) * bytes,
            last: (skipped + field(product, &tile, OUTPUTS) - 1usize) * bytes,
            groups,
        };
        for span in 0..ahead {
            load_blocks(&rows, span, &mut staged, shape, common);
        }
        let thread = UNIT_POS as usize;
        if thread < tile.rows {
            staged.sources[thread] = int8_input(product, &tile, thread) as u32;
            staged.destinations[thread] = destination(product, &tile, thread) as u32;
        }
        sync_cube();
        await_inputs();
        for span in 0..ahead {
            load_inputs(product, &tile, groups, span, &mut staged, shape);
        }

        let mut sums = Array::<f32>::new(comptime!(shape.rows * shape.blocks / 2));
        #[unroll]
        for index in 0..comptime!(shape.rows * shape.blocks / 2) {
            sums[index] = 0.0f32;
        }
        for span in 0..(groups + (SPAN - 1)) / SPAN {
            load_blocks(&rows, span + ahead, &mut staged, shape, common);
            load_inputs(product, &tile, groups, span + ahead, &mut staged, shape);
            copies::finish(ahead);
            sync_cube();
            stage_constants(product, &tile, &rows, span, &mut staged, shape, decoder);
            sync_plane();
            add_span(product, &tile, &rows, &staged, codebooks, span, &mut sums, shape, decoder);
            sync_cube();
        }
        store_sums(product, &tile, &staged, &sums, out, shape);
    }
}
