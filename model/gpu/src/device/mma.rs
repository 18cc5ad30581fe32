//! Batched matmul of sliced and ggml block matrices on integer tensor cores, bit-identical to [`sliced`](super::sliced)
//! and [`packed`](super::packed).
//!
//! One `mma.m16n8k32` exactly multiplies a cell (16 outputs by 32 columns) by one group of eight rows. A warp adds its
//! groups in ascending order, in registers. For sliced matrices, a warp handles all groups of one block of outputs. For
//! ggml's block types, which are first decoded to cells, it handles one block of outputs and eight rows. The common block types take the [`wide`] tile instead.
//!
//! Thread `4 g + t` of a warp supplies word `t` of outputs `g` and `g + 8`, and the same eight columns of row `g`. It
//! receives those two outputs for rows `2 t` and `2 t + 1`. The instruction permutes the columns, but equally in both
//! operands, so slices need no other layout.

use cubecl::prelude::*;

use super::{
    blocks::{HALF_OFFSETS, HALF_SCALES, OFFSET, ONES, SPAN, decode, fetch_groups, layout},
    product::{AT, BLOCK, COLUMNS, OUTPUTS, Product, REFINE_AT, Tile, bias, fetch, field, locate, store},
    quantize::{GROUP, GROUP_WORDS, STEP, TOTAL},
    sliced::{BASE, REFINE, accumulate, constants, int8_input},
    specialized::{Decoder, is_among},
    wide,
};

pub const WARP: usize = 32;
/// Output blocks and threads per cube, for sliced matrices.
pub const BLOCKS: usize = 4;
pub const THREADS: usize = BLOCKS * WARP;
/// The same for ggml's block types.
pub const PACKED_BLOCKS: usize = WARP / BLOCK;
pub const PACKED_THREADS: usize = SPAN * WARP;
/// Rows per cube, in both kernels.
pub const ROWS: usize = 32;
/// Groups in shared memory at a time, and the row stride there. Padding here and below avoids bank conflicts.
const ROUND: usize = SPAN;
const ROW_WORDS: usize = ROUND * HELD_WORDS + 4;
/// The words of a group of inputs, without its padding.
const HELD_WORDS: usize = TOTAL + 1;
/// Words of shared memory for an output's undecoded span. This fits Q8_0, the largest type, at any byte offset within a
/// 16-byte quad.
const SPAN_WORDS: usize = 73;
/// Words per decoded group (even level words, odd level words, constants), and words for a group's two cells.
const DECODED: usize = 12;
const CELLS_WORDS: usize = WARP * DECODED + 4;
/// The bits of 1.5 * 2^23. An integer accumulator that starts at this value can be reinterpreted as a float, which
/// saves a slow conversion.
pub const FLOAT: i32 = 0x4B40_0000;
pub const FLOAT_VALUE: f32 = 12_582_912.0;

/// The format of the cells in shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Base,
    Refined,
    Decoded,
}

/// Cells in shared memory. A sliced cell is addressed by its index, and a decoded one by its word offset in `base`.
#[derive(CubeType)]
struct Cells {
    base: SharedMemory<u32>,
    refine: SharedMemory<u32>,
}

/// The levels of columns `8 t..8 t + 8` for one `output` of a cell, as two words of four bytes. `product` counts the
/// [dot products](super::blocks) of a decoded group.
#[cube]
fn levels(cells: &Cells, cell: usize, product: usize, output: usize, t: usize, #[comptime] kind: Kind) -> Array<u32> {
    let mut both = Array::<u32>::new(2usize);
    if comptime!(kind == Kind::Decoded) {
        #[unroll]
        for half in 0..2usize {
            // Product 2 has ones for levels. Products 1 and 2 cover only the first 16 columns, which is where `t < 2`.
            let four = select(product == 2usize, ONES, cells.base[cell + output * DECODED + t + comptime!(4 * half)]);
            both[half] = select(product == 0usize || t < 2usize, four, 0u32);
        }
    } else {
        let high = cells.base[cell * (4 * BASE) + BLOCK * t + output];
        let mut low = 0u32;
        if comptime!(kind == Kind::Refined) {
            low = cells.refine[cell * (4 * REFINE) + BLOCK * t + output];
        }
        both[0usize] = ((high << 4u32) & 0xF0F0_F0F0u32) | (low & 0x0F0F_0F0Fu32);
        both[1usize] = (high & 0xF0F0_F0F0u32) | ((low >> 4u32) & 0x0F0F_0F0Fu32);
    }
    both
}

/// One MMA instruction: multiplies this thread's four words of `weights`, with byte type `A`, by two words of
/// `inputs`. Returns its four sums, each plus `start`.
#[cube]
pub fn instruction<A: Scalar>(weights: &Array<u32>, inputs: &Array<u32>, #[comptime] start: i32) -> Array<i32> {
    let mut a = Array::<Vector<A, Const<4>>>::new(4usize);
    let mut b = Array::<Vector<i8, Const<4>>>::new(2usize);
    let mut c = Array::<Vector<i32, Const<2>>>::new(2usize);
    #[unroll]
    for half in 0..2usize {
        a[half] = Vector::<A, Const<4>>::reinterpret(weights[half]);
        a[half + 2usize] = Vector::<A, Const<4>>::reinterpret(weights[half + 2usize]);
        b[half] = Vector::<i8, Const<4>>::reinterpret(inputs[half]);
        c[half] = Vector::<i32, Const<2>>::new(start);
    }
    let d = cmma::MmaDefinition::<A, i8, i32>::new(16usize, 8usize, 32usize).execute(&a, &b, &c);
    let mut sums = Array::<i32>::new(4usize);
    #[unroll]
    for index in 0..4usize {
        let two = d[comptime!(index / 2)];
        sums[index] = two[comptime!(index % 2)];
    }
    sums
}

/// A slow equivalent of [`instruction`], so that the rest of the kernel can be tested on any device.
#[cube]
fn emulation(
    cells: &Cells,
    cell: usize,
    product: usize,
    x: &SharedMemory<u32>,
    at: usize,
    #[comptime] kind: Kind,
) -> Array<i32> {
    let g = UNIT_POS as usize % WARP / 4usize;
    let t = UNIT_POS as usize % 4usize;
    let mut sums = Array::<i32>::new(4usize);
    for index in 0..4usize {
        let mut sum = 0i32;
        for word in 0..8usize {
            let both = levels(cells, cell, product, g + index / 2usize * 8usize, word / 2usize, kind);
            let weights = select(word % 2usize == 0usize, both[0usize], both[1usize]);
            let values = x[at + (2usize * t + index % 2usize) * ROW_WORDS + word];
            #[unroll]
            for byte in 0..4u32 {
                let value = i32::reinterpret(values << comptime!(24 - 8 * byte)) >> 24i32;
                let weight = i32::reinterpret(weights << comptime!(24 - 8 * byte)) >> 24i32;
                sum += (weight & comptime!(if kind == Kind::Decoded { -1i32 } else { 0xFF })) * value;
            }
        }
        sums[index] = sum + FLOAT;
    }
    sums
}

/// This thread's four words of a cell's levels, in the instruction's order.
#[cube]
fn weights(cells: &Cells, cell: usize, product: usize, #[comptime] kind: Kind) -> Array<u32> {
    let g = UNIT_POS as usize % WARP / 4usize;
    let mut weights = Array::<u32>::new(4usize);
    #[unroll]
    for half in 0..2usize {
        let both = levels(cells, cell, product, g + comptime!(8 * half), UNIT_POS as usize % 4usize, kind);
        weights[half] = both[0usize];
        weights[half + 2usize] = both[1usize];
    }
    weights
}

/// This thread's four dot products of a cell, whose [`weights`] it has, with the group of eight rows at word `at`.
#[cube]
fn dots(
    cells: &Cells,
    cell: usize,
    product: usize,
    weights: &Array<u32>,
    x: &SharedMemory<u32>,
    at: usize,
    #[comptime] kind: Kind,
    #[comptime] emulated: bool,
) -> Array<f32> {
    let own_at = at + UNIT_POS as usize % WARP / 4usize * ROW_WORDS + 2usize * (UNIT_POS as usize % 4usize);
    let mut inputs = Array::<u32>::new(2usize);
    #[unroll]
    for half in 0..2usize {
        inputs[half] = x[own_at + half];
    }
    let sums = if comptime!(emulated) {
        emulation(cells, cell, product, x, at, kind)
    } else if comptime!(kind == Kind::Decoded) {
        instruction::<i8>(weights, &inputs, FLOAT)
    } else {
        instruction::<u8>(weights, &inputs, FLOAT)
    };
    let mut dots = Array::<f32>::new(4usize);
    #[unroll]
    for index in 0..4usize {
        dots[index] = f32::reinterpret(sums[index]) - FLOAT_VALUE;
    }
    dots
}

/// Word `word` of the input group at `at`, in the row of this thread's result `index`.
#[cube]
fn row_constant(x: &SharedMemory<u32>, at: usize, #[comptime] index: usize, #[comptime] word: usize) -> f32 {
    f32::reinterpret(x[at + (2usize * (UNIT_POS as usize % 4usize) + comptime!(index % 2)) * ROW_WORDS + word])
}

/// Multiplies a sliced cell with input group `group` of all rows, and adds the result to this thread's `sums`.
#[cube]
fn add_sliced(
    cells: &Cells,
    cell: usize,
    x: &SharedMemory<u32>,
    group: usize,
    tile: &Tile,
    sums: &mut Array<f32>,
    #[comptime] kind: Kind,
    #[comptime] emulated: bool,
) {
    let g = UNIT_POS as usize % WARP / 4usize;
    let weights = weights(cells, cell, 0usize, kind);
    let mut scales = Array::<f32>::new(2usize);
    let mut offsets = Array::<f32>::new(2usize);
    #[unroll]
    for half in 0..2usize {
        let two_constants = cells.base[cell * (4 * BASE) + 4 * REFINE + (g + comptime!(8 * half)) / 2usize];
        let (scale, offset) = constants(two_constants >> (16u32 * (g as u32 % 2u32)), comptime!(kind == Kind::Refined));
        scales[half] = scale;
        offsets[half] = offset;
    }
    #[unroll]
    for row_block in 0..ROWS / 8 {
        if 8usize * row_block < tile.rows {
            let at = 8usize * row_block * ROW_WORDS + group * HELD_WORDS;
            let dots = dots(cells, cell, 0usize, &weights, x, at, kind, emulated);
            #[unroll]
            for index in 0..4usize {
                let step = row_constant(x, at, index, STEP);
                let input_sum = step * row_constant(x, at, index, TOTAL);
                let to = comptime!(4 * row_block + index);
                let half = comptime!(index / 2);
                sums[to] = accumulate(sums[to], dots[index], scales[half], offsets[half], step, input_sum);
            }
        }
    }
}

/// Multiplies a decoded cell, which has this many `products` besides its offset's, with the group of eight rows at word
/// `at`. Adds the result to this thread's four `sums`.
#[cube]
fn add_decoded(
    cells: &Cells,
    cell: usize,
    products: usize,
    x: &SharedMemory<u32>,
    at: usize,
    sums: &mut Array<f32>,
    #[comptime] emulated: bool,
) {
    let kind = comptime!(Kind::Decoded);
    let constants_at = cell + UNIT_POS as usize % WARP / 4usize * DECODED + 8usize;
    let mut terms = Array::<f32>::new(4usize);
    #[unroll]
    for index in 0..4usize {
        terms[index] = 0.0f32;
    }
    for product in 0..products {
        let dots = dots(cells, cell, product, &weights(cells, cell, product, kind), x, at, kind, emulated);
        #[unroll]
        for index in 0..4usize {
            let constant = f32::reinterpret(cells.base[constants_at + comptime!(index / 2 * 8 * DECODED) + product]);
            terms[index] = fma(dots[index], constant, terms[index]);
        }
    }
    #[unroll]
    for index in 0..4usize {
        let offset = f32::reinterpret(cells.base[constants_at + comptime!(index / 2 * 8 * DECODED + OFFSET)]);
        let term = fma(offset, row_constant(x, at, index, TOTAL), terms[index]);
        sums[index] = fma(term, row_constant(x, at, index, STEP), sums[index]);
    }
}

/// Copies `count` groups of inputs from word `from` on to a row of `x`. Each row is copied by `threads` adjacent
/// threads.
#[cube]
fn copy_row(
    product: &Product,
    tile: &Tile,
    from: usize,
    count: usize,
    x: &mut SharedMemory<u32>,
    #[comptime] threads: usize,
) {
    let row = UNIT_POS as usize / threads;
    let lane = UNIT_POS as usize % threads;
    if row < tile.rows {
        for step in 0..(count * HELD_WORDS + threads - 1usize - lane) / threads {
            let word = step * threads + lane;
            x[row * ROW_WORDS + word] = product.x[from + word / HELD_WORDS * GROUP_WORDS + word % HELD_WORDS];
        }
    }
}

/// The tensor core matmul kernel for sliced matrices.
#[cube(launch_unchecked)]
pub fn mma(product: &Product, out: &mut Array<f32>, #[comptime] refined: bool, #[comptime] emulated: bool) {
    let tile = locate(product, ROWS, BLOCKS * BLOCK);
    if tile.rows > 0usize {
        let kind = comptime!(if refined { Kind::Refined } else { Kind::Base });
        let refine_words = comptime!(if refined { BLOCKS * ROUND * 4 * REFINE } else { 4 });
        let mut cells = Cells {
            base: SharedMemory::<u32>::new_aligned(BLOCKS * ROUND * 4 * BASE, 16usize),
            refine: SharedMemory::<u32>::new_aligned(refine_words, 16usize),
        };
        let mut x = SharedMemory::<u32>::new_aligned(ROWS * ROW_WORDS, 16usize);
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let thread = UNIT_POS as usize;
        let warp = thread / WARP;
        let g = thread % WARP / 4usize;
        let t = thread % 4usize;
        let block = CUBE_POS_X as usize * BLOCKS + warp;
        // A warp beyond the matrix computes its last block again, and stores nothing.
        let read_block = min(block, (field(product, &tile, OUTPUTS) - 1usize) / BLOCK);
        let source = int8_input(product, &tile, min(thread / 4usize, tile.rows - 1usize));

        let mut sums = Array::<f32>::new(ROWS / 2);
        #[unroll]
        for index in 0..ROWS / 2 {
            sums[index] = 0.0f32;
        }
        let mut first = 0usize;
        while first < groups {
            let count = min(groups - first, ROUND);
            let from = read_block * groups + first;
            let to = warp * (4 * ROUND);
            let base_at = field(product, &tile, AT) + from * BASE;
            fetch(product, &tile, base_at, count * BASE, &mut cells.base, to * BASE, WARP);
            if comptime!(refined) {
                let refine_at = field(product, &tile, REFINE_AT) + from * REFINE;
                fetch(product, &tile, refine_at, count * REFINE, &mut cells.refine, to * REFINE, WARP);
            }
            copy_row(product, &tile, source + first * GROUP_WORDS, count, &mut x, 4usize);
            sync_cube();
            for group in 0..count {
                add_sliced(&cells, warp * ROUND + group, &x, group, &tile, &mut sums, kind, emulated);
            }
            sync_cube();
            first += ROUND;
        }
        let mut biases = Array::<f32>::new(2usize);
        #[unroll]
        for half in 0..2usize {
            biases[half] = bias(product, &tile, block * BLOCK + g + 8usize * half);
        }
        #[unroll]
        for index in 0..ROWS / 2 {
            let row = 2usize * t + comptime!(index / 4 * 8 + index % 2);
            let half = comptime!(index / 2 % 2);
            store(product, &tile, row, block * BLOCK + g + comptime!(8 * half), sums[index], biases[half], out);
        }
    }
}

/// The tensor core matmul kernel for any of ggml's block types.
#[cube(launch_unchecked)]
pub fn packed_mma(product: &Product, codebooks: &Array<u32>, out: &mut Array<f32>, #[comptime] emulated: bool) {
    let decoder = comptime!(Decoder::Portable);
    let tile = locate(product, ROWS, WARP);
    if tile.rows > 0usize {
        let mut words = SharedMemory::<u32>::new(WARP * SPAN_WORDS);
        let mut cells = Cells {
            base: SharedMemory::<u32>::new_aligned(SPAN * CELLS_WORDS, 16usize),
            refine: SharedMemory::<u32>::new(1usize),
        };
        let mut x = SharedMemory::<u32>::new_aligned(ROWS * ROW_WORDS, 16usize);
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let thread = UNIT_POS as usize;
        let block = thread / WARP % PACKED_BLOCKS;
        let first_row = thread / WARP / PACKED_BLOCKS * 8usize;
        let layout = layout(product, &tile, CUBE_POS_X as usize * WARP + thread / SPAN, thread % SPAN, decoder);
        let mut products = 1usize;
        if is_among(layout.encoding, HALF_SCALES, decoder) {
            products = select(is_among(layout.encoding, HALF_OFFSETS, decoder), 3usize, 2usize);
        }
        let source = int8_input(product, &tile, min(thread / SPAN, tile.rows - 1usize));

        let mut sums = Array::<f32>::new(4usize);
        #[unroll]
        for index in 0..4usize {
            sums[index] = 0.0f32;
        }
        let mut first = 0usize;
        while first < groups {
            let count = min(groups - first, SPAN);
            let span = fetch_groups(product, &tile, &layout, first, count, &mut words, SPAN_WORDS, decoder);
            // This barrier also waits for the previous round's reads of cells and inputs.
            sync_cube();
            copy_row(product, &tile, source + first * GROUP_WORDS, count, &mut x, SPAN);
            if thread % SPAN < count {
                let (levels, constants) = decode(&words, codebooks, &layout, span, decoder);
                let to = thread % SPAN * CELLS_WORDS + thread / SPAN * DECODED;
                #[unroll]
                for index in 0..4usize {
                    cells.base[to + index] = levels[comptime!(2 * index)];
                    cells.base[to + comptime!(index + 4)] = levels[comptime!(2 * index + 1)];
                    cells.base[to + comptime!(index + 8)] = u32::reinterpret(constants[index]);
                }
            }
            sync_cube();
            for group in 0..select(first_row < tile.rows, count, 0usize) {
                let cell = group * CELLS_WORDS + block * (BLOCK * DECODED);
                add_decoded(
                    &cells,
                    cell,
                    products,
                    &x,
                    first_row * ROW_WORDS + group * HELD_WORDS,
                    &mut sums,
                    emulated,
                );
            }
            first += SPAN;
        }
        #[unroll]
        for index in 0..4usize {
            let row = first_row + 2usize * (thread % 4usize) + comptime!(index % 2);
            let output = CUBE_POS_X as usize * WARP + block * BLOCK + thread % WARP / 4usize + comptime!(index / 2 * 8);
            store(product, &tile, row, output, sums[index], bias(product, &tile, output), out);
        }
    }
}

/// The tensor core matmul kernel for the block type of a specialized `decoder`.
#[cube(launch_unchecked)]
pub fn wide_mma(
    product: &Product,
    codebooks: &Array<u32>,
    out: &mut Array<f32>,
    #[comptime] shape: wide::Shape,
    #[comptime] decoder: Decoder,
) {
    wide::multiply(product, codebooks, out, shape, decoder);
}
