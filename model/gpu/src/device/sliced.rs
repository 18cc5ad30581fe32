//! Matmul of sliced matrices with int8 rows without tensor cores, with the arithmetic of `coel_kernels::cpu::sliced`.
//!
//! A cube computes one block of sixteen outputs for a tile of rows. Four threads share a cell: each loads the nibbles
//! of four outputs and computes their exact integer dot products with the rows. One thread per output then accumulates
//! the groups in ascending order, with two fused multiply-adds each. The integer work is thus parallel, and the floats
//! add in the same order as in every other kernel class.
//!
//! One multiplication handles two columns. A word holds eight nibbles of one output, and masking it with `0x000F000F`
//! at each of four shifts leaves two nibbles `a` and `b`, 16 bits apart. Multiplying by `y + 2^16 x` gives `a y + 2^16
//! (a x + b y)` modulo 2^32. Over sixteen columns both halves stay below 2^15 in magnitude, so the rounded high half is
//! the sum of the products.

use cubecl::prelude::*;

use super::{
    product::{AT, BLOCK, COLUMNS, Product, Quad, REFINE_AT, SLAB, Tile, bias, field, input, locate, store},
    quantize::{GROUP, GROUP_WORDS, STEP, TOTAL},
};

/// The size of a base cell and of a refine cell, in quads. In a base cell, the constants follow the nibbles.
pub const BASE: usize = 18;
pub const REFINE: usize = 16;

/// Threads per cube for a tile of `rows` rows. For one row, loads of 2,048 columns are in flight at once.
pub const fn threads(rows: usize) -> usize {
    if rows == 1 { 256 } else { 128 }
}

/// The scale and the offset of a group, from its constants (`slices::constants`) in the low half of `word`.
#[cube]
pub fn constants(word: u32, #[comptime] refined: bool) -> (f32, f32) {
    let code = (word & 0xFFFFu32) >> 7u32;
    let scale = f32::reinterpret(select(code == 0u32, 0u32, (code << 19u32) + 0x3280_0000u32));
    let zero = comptime!(if refined { 16.0f32 } else { 23.5f32 });
    // Exact, so the order of operations does not matter.
    (scale, scale * (zero - 2.25f32 * f32::cast_from(word & 127u32)))
}

/// `sum` plus a group with this integer `dot` product, `scale` and `offset`. `step` and `inputs` are the row's [`STEP`],
/// and that times its [`TOTAL`].
#[cube]
pub fn accumulate(sum: f32, dot: f32, scale: f32, offset: f32, step: f32, inputs: f32) -> f32 {
    fma(offset, inputs, fma(dot, scale * step, sum))
}

/// The first word of the int8 form of a row of the tile.
#[cube]
pub fn int8_input(product: &Product, tile: &Tile, row: usize) -> usize {
    product.int8_at as usize + input(product, tile, row) / GROUP * GROUP_WORDS
}

/// Expands the group at `at` into sixteen multiplicands, in the order in which [`dot`] extracts nibbles.
#[cube]
fn multiplicands(x: &Array<u32>, at: usize) -> Array<u32> {
    let mut pairs = Array::<u32>::new(16usize);
    #[unroll]
    for word in 0..8usize {
        let unsigned = x[at + word] ^ 0x8080_8080u32;
        let swapped = (unsigned << 16u32) | (unsigned >> 16u32);
        let to = comptime!(word / 2 * 4 + word % 2);
        pairs[to] = (swapped & 0x00FF_00FFu32) - 0x0080_0080u32;
        pairs[comptime!(to + 2)] = ((swapped >> 8u32) & 0x00FF_00FFu32) - 0x0080_0080u32;
    }
    pairs
}

/// The dot product of the 32 nibbles of an `output` with a group.
#[cube]
fn dot(nibbles: &Array<Quad>, pairs: &Array<u32>, #[comptime] output: usize) -> i32 {
    let mut whole = 0i32;
    #[unroll]
    for half in 0..2usize {
        // Starting at half of 2^16 rounds the high half to nearest.
        let mut sum = 0x8000u32;
        #[unroll]
        for index in 0..8usize {
            let quad = nibbles[comptime!(2 * half + index / 4)];
            let two = (quad[output] >> comptime!(4 * (index % 4) as u32)) & 0x000F_000Fu32;
            sum += two * pairs[comptime!(8 * half + index)];
        }
        whole += i32::reinterpret(sum) >> 16i32;
    }
    whole
}

/// The matmul kernel, with tiles of `rows` rows.
#[cube(launch_unchecked)]
pub fn sliced(product: &Product, out: &mut Array<f32>, #[comptime] refined: bool, #[comptime] rows: usize) {
    let round_groups = comptime!(threads(rows) / 4);
    // Stride of a thread's four outputs in shared memory, padded to avoid bank conflicts.
    let output_stride = comptime!(threads(rows) + 4);
    let tile = locate(product, rows, BLOCK);
    if tile.rows > 0usize {
        let mut scales = SharedMemory::<f32>::new(comptime!(4 * output_stride));
        let mut offsets = SharedMemory::<f32>::new(comptime!(4 * output_stride));
        let mut dots = SharedMemory::<f32>::new(comptime!(rows * 4 * output_stride));
        let mut steps = SharedMemory::<f32>::new(comptime!(rows * round_groups));
        let mut input_sums = SharedMemory::<f32>::new(comptime!(rows * round_groups));
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let slab = field(product, &tile, SLAB);
        let thread = UNIT_POS as usize;
        let quarter = thread % 4usize;
        let mut sum = 0.0f32;
        let mut first = 0usize;
        while first < groups {
            let group = first + thread / 4usize;
            if group < groups {
                let cell = CUBE_POS_X as usize * groups + group;
                let base_at = field(product, &tile, AT) + cell * BASE;
                let refine_at = field(product, &tile, REFINE_AT) + cell * REFINE;
                // Four quads of nibbles, then one with the constants of eight outputs.
                let mut base = Array::<Quad>::new(5usize);
                let mut refine = Array::<Quad>::new(4usize);
                #[unroll]
                for index in 0..product.slabs.len() {
                    if slab == index {
                        let slab = product.slabs.index(index);
                        base[4usize] = slab[base_at + REFINE + quarter / 2usize];
                        #[unroll]
                        for word in 0..4usize {
                            base[word] = slab[base_at + 4usize * word + quarter];
                            if comptime!(refined) {
                                refine[word] = slab[refine_at + 4usize * word + quarter];
                            }
                        }
                    }
                }
                for row in 0..tile.rows {
                    let at = int8_input(product, &tile, row) + group * GROUP_WORDS;
                    let pairs = multiplicands(&product.x, at);
                    if quarter == 0usize {
                        let step = f32::reinterpret(product.x[at + STEP]);
                        steps[row * round_groups + thread / 4usize] = step;
                        input_sums[row * round_groups + thread / 4usize] =
                            step * f32::reinterpret(product.x[at + TOTAL]);
                    }
                    #[unroll]
                    for output in 0..4usize {
                        let mut whole = 16i32 * dot(&base, &pairs, output);
                        if comptime!(refined) {
                            whole += dot(&refine, &pairs, output);
                        }
                        dots[(4usize * row + output) * output_stride + thread] = f32::cast_from(whole);
                    }
                }
                let eight_constants = base[4usize];
                #[unroll]
                for output in 0..4usize {
                    let even = eight_constants[comptime!(output / 2)];
                    let odd = eight_constants[comptime!(2 + output / 2)];
                    let two_constants = select(quarter % 2usize == 0usize, even, odd);
                    let (scale, offset) = constants(two_constants >> comptime!(16 * (output % 2) as u32), refined);
                    scales[output * output_stride + thread] = scale;
                    offsets[output * output_stride + thread] = offset;
                }
            }
            sync_cube();
            let row = thread / BLOCK;
            if row < tile.rows {
                for index in 0..min(groups - first, round_groups) {
                    let at = quarter * output_stride + 4usize * index + thread % BLOCK / 4usize;
                    let dot = dots[4usize * row * output_stride + at];
                    let input = row * round_groups + index;
                    sum = accumulate(sum, dot, scales[at], offsets[at], steps[input], input_sums[input]);
                }
            }
            sync_cube();
            first += round_groups;
        }
        if thread < tile.rows * BLOCK {
            let output = CUBE_POS_X as usize * BLOCK + thread % BLOCK;
            store(product, &tile, thread / BLOCK, output, sum, bias(product, &tile, output), out);
        }
    }
}
