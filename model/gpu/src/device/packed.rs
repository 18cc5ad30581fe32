//! Matrices in ggml's block types or block FP8, read in the layout of their source.
//!
//! A cube computes one block of sixteen outputs over a tile of rows. Sixteen threads share an output: each decodes every
//! sixteenth group of 32 columns to its exact f32 values and keeps one partial sum per row, and a fixed tree adds these. The
//! inputs are the values of the rows' int8 form if the launch has one, as on the CPU.
//!
//! The encoding is a field of the table and not a compile-time parameter. All threads of a cube take the same branch, and one
//! launch serves matrices of different encodings.

use coel_weights::packed::{FP4_LEVELS, IQ4_LEVELS};
use cubecl::prelude::*;

use super::{
    codebook::{self, IQ1_S},
    numbers::{NAN, byte, half_to_f32, signed, spread_nibble, tree, word},
    product::{
        AT, BLOCK, BLOCK_BYTES, COLUMNS, ENCODING, FIRST, OUTPUTS, Product, SCALE_COLUMNS, SCALE_ROWS, SCALES_AT,
        SKIPPED, Tile, bias, fetch, field, input, locate, slab_word, store,
    },
    quantize::{GROUP, GROUP_WORDS, STEP},
};

/// Encodings whose block is one group. FP8 counts as one of them.
pub const Q4_0: usize = 0;
pub const Q4_1: usize = 1;
pub const Q5_0: usize = 2;
pub const Q5_1: usize = 3;
pub const IQ4_NL: usize = 4;
pub const MXFP4: usize = 5;
pub const Q8_0: usize = 6;
pub const FP8: usize = 7;
/// Encodings whose block is eight groups. Those of [`codebook`] follow.
pub const Q2_K: usize = 8;
pub const Q3_K: usize = 9;
pub const Q4_K: usize = 10;
pub const Q5_K: usize = 11;
pub const Q6_K: usize = 12;
pub const IQ4_XS: usize = 13;

/// Threads of an output, and groups in shared memory at a time.
const SHARE: usize = 16;
/// Threads of a cube, and possible codes of a weight.
pub const THREADS: usize = BLOCK * SHARE;
/// Shared words of an output: sixteen blocks of Q8_0 that begin anywhere in a quad, and what [`word`] reads past them.
const HELD: usize = 148;
/// Distances in shared memory of two groups of inputs, and of two outputs' partial sums. They avoid bank conflicts.
const GROUP_STRIDE: usize = GROUP + 4;
const SUM_STRIDE: usize = SHARE + 1;

/// Four entries of a table as one word.
const fn table_word(table: [i8; 16], index: usize) -> u32 {
    let at = 4 * index;
    u32::from_le_bytes([table[at] as u8, table[at + 1] as u8, table[at + 2] as u8, table[at + 3] as u8])
}

/// The number that `code` stands for, before scaling.
#[cube]
fn level(encoding: usize, code: u32) -> f32 {
    let mut level = f32::cast_from(code);
    if encoding == Q4_0 {
        level -= 8.0f32;
    } else if encoding == Q5_0 {
        level -= 16.0f32;
    } else if encoding == Q3_K {
        level -= 4.0f32;
    } else if encoding == Q6_K {
        level -= 32.0f32;
    } else if encoding == Q8_0 {
        level = signed(code);
    } else if encoding >= IQ1_S {
        level = codebook::level(encoding, code);
    } else if encoding == FP8 {
        let rest = code & 0x7Fu32;
        let small = u32::reinterpret(f32::cast_from(rest) * 0.001_953_125f32);
        let finite = select(rest < 8u32, small, (rest + 960u32) << 20u32);
        level = f32::reinterpret(select(rest == 0x7Fu32, NAN, finite) | ((code & 0x80u32) << 24u32));
    } else if encoding == IQ4_NL || encoding == IQ4_XS || encoding == MXFP4 {
        #[unroll]
        for index in 0..4usize {
            if code as usize / 4usize == index {
                let (fp4, iq4) = (comptime!(table_word(FP4_LEVELS, index)), comptime!(table_word(IQ4_LEVELS, index)));
                level = signed(select(encoding == MXFP4, fp4, iq4) >> (8u32 * (code % 4u32)));
            }
        }
    }
    level
}

/// The codes of group `group` of the block at byte `block`, one per byte.
#[cube]
fn read_codes(
    words: &SharedMemory<u32>,
    block: usize,
    block_bytes: usize,
    group: usize,
    encoding: usize,
    codes: &mut Array<u32>,
) {
    let g = group as u32;
    // The low bits of a code are in 32 bytes, or in both nibbles of 16 bytes.
    let mut low = block_bytes - 16usize;
    let mut low_shift = 0u32;
    let mut low_mask = 0x0F0F_0F0Fu32;
    // Its high bits, if any, are in 32 other bytes.
    let mut high = 0usize;
    let mut high_shift = g;
    let mut high_mask = 0u32;
    let mut low_bits = 4u32;
    if encoding == Q8_0 || encoding == FP8 {
        low = block_bytes - GROUP;
        low_mask = 0xFFFF_FFFFu32;
    } else if encoding == Q4_K || encoding == Q5_K {
        low = block_bytes - 128usize + 32usize * (group / 2usize);
        low_shift = 4u32 * (g % 2u32);
        high = 16usize;
        high_mask = select(encoding == Q5_K, 0x0101_0101u32, 0u32);
    } else if encoding == Q6_K {
        low = 64usize * (group / 4usize) + 32usize * (group % 2usize);
        low_shift = 4u32 * (g % 4u32 / 2u32);
        high = 128usize + 32usize * (group / 4usize);
        high_shift = 2u32 * (g % 4u32);
        high_mask = 0x0303_0303u32;
    } else if encoding == Q2_K || encoding == Q3_K {
        low = select(encoding == Q2_K, 16usize, 32usize) + 32usize * (group / 4usize);
        low_shift = 2u32 * (g % 4u32);
        low_mask = 0x0303_0303u32;
        high_mask = select(encoding == Q3_K, 0x0101_0101u32, 0u32);
        low_bits = 2u32;
    } else if encoding == IQ4_XS {
        low = 8usize + 16usize * group;
    }
    let nibbles = encoding <= MXFP4 || encoding == IQ4_XS;
    let (second, second_shift) = (select(nibbles, 0usize, 16usize), select(nibbles, 4u32, low_shift));
    #[unroll]
    for index in 0..4usize {
        let at = block + low + 4usize * index;
        codes[index] = (word(words, at) >> low_shift) & low_mask;
        codes[index + 4usize] = (word(words, at + second) >> second_shift) & low_mask;
    }
    if high_mask != 0u32 {
        #[unroll]
        for index in 0..8usize {
            codes[index] |= ((word(words, block + high + 4usize * index) >> high_shift) & high_mask) << low_bits;
        }
    } else if encoding == Q5_0 || encoding == Q5_1 {
        let fifth = word(words, block + low - 4usize);
        #[unroll]
        for index in 0..8usize {
            codes[index] |= spread_nibble(fifth >> comptime!(4 * index as u32)) << 4u32;
        }
    }
}

/// The scales of the two halves of a ggml group, then their offsets. A weight is `scale * level + offset`.
#[cube]
fn read_constants(words: &SharedMemory<u32>, block: usize, group: usize, encoding: usize, constants: &mut Array<f32>) {
    let g = group as u32;
    let at = select(encoding == Q3_K, 108usize, select(encoding == Q6_K, 208usize, 0usize));
    let halves = word(words, block + select(encoding == Q2_K, 80usize, at));
    let (scale, minimum) = (half_to_f32(halves & 0xFFFFu32), half_to_f32(halves >> 16u32));
    #[unroll]
    for half in 0..2usize {
        constants[half] = scale;
        constants[half + 2usize] = select(encoding == Q4_1 || encoding == Q5_1, minimum, 0.0f32);
    }
    if encoding == Q4_K || encoding == Q5_K {
        // Six bits each. The last four groups have their top two bits above those of the first four.
        let at = block + 4usize + group % 4usize;
        let (first, second, third) = (byte(words, at), byte(words, at + 4usize), byte(words, at + 8usize));
        let factor = select(g < 4u32, first & 63u32, (third & 15u32) | ((first >> 6u32) << 4u32));
        let depth = select(g < 4u32, second & 63u32, (third >> 4u32) | ((second >> 6u32) << 4u32));
        #[unroll]
        for half in 0..2usize {
            constants[half] = scale * f32::cast_from(factor);
            constants[half + 2usize] = -minimum * f32::cast_from(depth);
        }
    } else if encoding == Q6_K {
        #[unroll]
        for half in 0..2usize {
            constants[half] = scale * signed(byte(words, block + 192usize + 2usize * group + half));
        }
    } else if encoding == Q2_K {
        #[unroll]
        for half in 0..2usize {
            let both = byte(words, block + 2usize * group + half);
            constants[half] = scale * f32::cast_from(both & 15u32);
            constants[half + 2usize] = -minimum * f32::cast_from(both >> 4u32);
        }
    } else if encoding == Q3_K {
        #[unroll]
        for half in 0..2usize {
            let index = 2usize * group + half;
            let low = (byte(words, block + 96usize + index % 8usize) >> (4u32 * (g / 4u32))) & 15u32;
            let high = (byte(words, block + 104usize + index % 4usize) >> (2u32 * (g / 2u32))) & 3u32;
            constants[half] = scale * (f32::cast_from(low | (high << 4u32)) - 32.0f32);
        }
    } else if encoding == IQ4_XS {
        let low = (word(words, block + 4usize) >> (4u32 * g)) & 15u32;
        let high = (halves >> (16u32 + 2u32 * g)) & 3u32;
        constants[0usize] = scale * (f32::cast_from(low | (high << 4u32)) - 32.0f32);
        constants[1usize] = constants[0usize];
    } else if encoding == MXFP4 {
        // Half of the E8M0 scale, because the levels are doubled.
        let code = halves & 0xFFu32;
        let bits = select(code < 2u32, (code + 1u32) << 21u32, (code - 1u32) << 23u32);
        constants[0usize] = f32::reinterpret(bits);
        constants[1usize] = constants[0usize];
    }
}

/// The scale of a group of one of the tile's outputs, in an FP8 matrix.
#[cube]
fn fp8_scale(product: &Product, tile: &Tile, output: usize, group: usize) -> f32 {
    let width = field(product, tile, SCALE_COLUMNS);
    let across = (field(product, tile, COLUMNS) + width - 1usize) / width;
    let down = (field(product, tile, FIRST) + output) / field(product, tile, SCALE_ROWS);
    let at = field(product, tile, SCALES_AT) + down * across + group * GROUP / width;
    f32::reinterpret(slab_word(product, tile, at))
}

/// Copies four inputs from value `from` on to `x[to..]`.
#[cube]
fn copy_inputs(product: &Product, from: usize, x: &mut SharedMemory<f32>, to: usize) {
    if product.int8_at == 0u32 {
        #[unroll]
        for part in 0..4usize {
            x[to + part] = f32::reinterpret(product.x[from + part]);
        }
    } else {
        let group = product.int8_at as usize + from / GROUP * GROUP_WORDS;
        let (bytes, step) = (product.x[group + from % GROUP / 4usize], f32::reinterpret(product.x[group + STEP]));
        #[unroll]
        for part in 0..4usize {
            x[to + part] = signed(bytes >> comptime!(8 * part as u32)) * step;
        }
    }
}

/// The products of a launch, in tiles of so many `rows`.
#[cube(launch_unchecked)]
pub fn packed(product: &Product, codebooks: &Array<u32>, out: &mut Array<f32>, #[comptime] rows: usize) {
    let tile = locate(product, rows, BLOCK);
    if tile.rows > 0usize {
        let mut words = SharedMemory::<u32>::new_aligned(BLOCK * HELD, 16usize);
        let mut levels = SharedMemory::<f32>::new(THREADS);
        // The inputs, and at the end the partial sums.
        let mut x = SharedMemory::<f32>::new_aligned(comptime!(rows * SHARE * GROUP_STRIDE), 16usize);
        let thread = UNIT_POS as usize;
        let (lane, share) = (thread / SHARE, thread % SHARE);
        let (encoding, block_bytes) = (field(product, &tile, ENCODING), field(product, &tile, BLOCK_BYTES));
        let block_groups = select(encoding < Q2_K, 1usize, 8usize);
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let output = min(CUBE_POS_X as usize * BLOCK + lane, field(product, &tile, OUTPUTS) - 1usize);
        let first_block = (field(product, &tile, SKIPPED) + output) * (groups / block_groups);
        let copiers = comptime!(THREADS / rows);
        let (copied, copier) = (thread / copiers, thread % copiers);
        let source = input(product, &tile, min(copied, tile.rows - 1usize));
        levels[thread] = level(encoding, UNIT_POS);

        let mut sums = Array::<f32>::new(rows);
        #[unroll]
        for row in 0..rows {
            sums[row] = 0.0f32;
        }
        let mut first = 0usize;
        while first < groups {
            let count = min(groups - first, SHARE);
            let start = (first_block + first / block_groups) * block_bytes;
            let quads = (start % 16usize + count / block_groups * block_bytes + 15usize) / 16usize;
            fetch(product, &tile, field(product, &tile, AT) + start / 16usize, quads, &mut words, lane * HELD, SHARE);
            if copied < tile.rows {
                for step in 0..(count * (GROUP / 4) + copiers - 1usize - copier) / copiers {
                    let column = 4usize * (step * copiers + copier);
                    let to = (copied * SHARE + column / GROUP) * GROUP_STRIDE + column % GROUP;
                    copy_inputs(product, source + first * GROUP + column, &mut x, to);
                }
            }
            sync_cube();
            if share < count {
                let block = 4usize * lane * HELD + start % 16usize + share / block_groups * block_bytes;
                let group = share % block_groups;
                let mut codes = Array::<u32>::new(8usize);
                let mut constants = Array::<f32>::new(4usize);
                if encoding >= IQ1_S {
                    codebook::decode(&words, codebooks, block, group, encoding, &mut codes, &mut constants);
                } else {
                    read_codes(&words, block, block_bytes, group, encoding, &mut codes);
                    read_constants(&words, block, group, encoding, &mut constants);
                }
                if encoding == FP8 {
                    constants[0usize] = fp8_scale(product, &tile, output, first + share);
                    constants[1usize] = constants[0usize];
                }
                let mut weights = Array::<f32>::new(GROUP);
                #[unroll]
                for column in 0..GROUP {
                    let code = (codes[comptime!(column / 4)] >> comptime!(8 * (column % 4) as u32)) & 0xFFu32;
                    let half = comptime!(column / 16);
                    weights[column] = fma(constants[half], levels[code as usize], constants[comptime!(half + 2)]);
                }
                // Not unrolled: the time to compile WGSL grows with the square of its length.
                for row in 0..tile.rows {
                    let at = (row * SHARE + share) * GROUP_STRIDE;
                    let mut sum = sums[row];
                    #[unroll]
                    for column in 0..GROUP {
                        sum = fma(x[at + column], weights[column], sum);
                    }
                    sums[row] = sum;
                }
            }
            sync_cube();
            first += SHARE;
        }
        #[unroll]
        for row in 0..rows {
            x[(row * BLOCK + lane) * SUM_STRIDE + share] = sums[row];
        }
        sync_cube();
        if thread < tile.rows * BLOCK {
            let output = CUBE_POS_X as usize * BLOCK + thread % BLOCK;
            let sum = tree(&x, thread * SUM_STRIDE);
            store(product, &tile, thread / BLOCK, output, sum, bias(product, &tile, output), out);
        }
    }
}
