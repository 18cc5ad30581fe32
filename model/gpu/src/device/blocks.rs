//! Decodes ggml's block types from their file layout into operands for integer instructions.
//!
//! A group of 32 columns becomes signed bytes, its *levels*, and constants for up to three *terms*. Each term is an
//! exact dot product with the inputs, which [`accumulate`](super::sliced::accumulate) scales and adds:
//!
//! | Term | Dot product of | Scale | Types |
//! |---|---|---|---|
//! | 0 | All levels | The second half's scale, with its offset | All |
//! | 1 | The first half's levels | The difference of the halves' scales | Those with a scale for every 16 columns |
//! | 2 | Ones in the first half | The difference of their offsets | Q2_K |
//!
//! A *span* is eight groups. An output has one partial sum per position in a span, and [`total`] adds the eight. Every
//! kernel keeps this order, so a row has the same bits in any batch.
//!
//! The encoding is a run-time field of the descriptor table, so one launch serves matrices of different encodings. All
//! threads of a cube still take the same branch.

use cubecl::prelude::*;

use super::{
    codebook::{self, IQ1_M, IQ1_S, IQ2_S, IQ2_XS},
    low_bit::{self, NVFP4, Q1_0},
    numbers::{byte, half_to_f32, signed, spread_nibble, word},
    product::{AT, BLOCK_BYTES, BLOCK_GROUPS, COLUMNS, ENCODING, OUTPUTS, Product, SKIPPED, Tile, fetch, field},
    quantize::GROUP,
};

/// Encodings whose block is one group.
pub const Q4_0: usize = 0;
pub const Q4_1: usize = 1;
pub const Q5_0: usize = 2;
pub const Q5_1: usize = 3;
pub const IQ4_NL: usize = 4;
pub const MXFP4: usize = 5;
pub const Q8_0: usize = 6;
/// Encodings whose block is eight groups. Those of [`codebook`] and [`low_bit`] follow.
pub const Q2_K: usize = 7;
pub const Q3_K: usize = 8;
pub const Q4_K: usize = 9;
pub const Q5_K: usize = 10;
pub const Q6_K: usize = 11;
pub const IQ4_XS: usize = 12;

/// Groups per span. Eight adjacent threads decode a span, one group each.
pub const SPAN: usize = 8;
/// The index of the offset among a group's constants, after the scales of the terms.
pub const OFFSET: usize = 3;
/// Four packed levels, each equal to 1.
pub const ONES: u32 = 0x0101_0101;

/// The location of one thread's group within each span of an output.
#[derive(CubeType)]
pub struct Layout {
    pub span_bytes: usize,
    pub terms: usize,
    encoding: usize,
    /// The byte offset of the output's matrix row from [`AT`].
    row: usize,
    /// The byte offset of the block in the span.
    block: usize,
    /// The group's index in the block.
    group: usize,
    /// Byte offsets in the block: of the first half's low bits, of the second half's low bits, and of the high bits.
    low: usize,
    second: usize,
    high: usize,
    low_shift: u32,
    second_shift: u32,
    high_shift: u32,
    low_mask: u32,
    high_mask: u32,
    low_bits: u32,
    /// The code of level zero.
    zero: u32,
}

/// This thread's layout for one of the tile's outputs. An output beyond the matrix is clamped to the last one.
#[cube]
pub fn layout(product: &Product, tile: &Tile, output: usize) -> Layout {
    let encoding = field(product, tile, ENCODING);
    let block_bytes = field(product, tile, BLOCK_BYTES);
    let block_groups = field(product, tile, BLOCK_GROUPS);
    let lane = UNIT_POS as usize % SPAN;
    let block = lane / block_groups * block_bytes;
    let group = lane % block_groups;
    let span_bytes = SPAN / block_groups * block_bytes;
    let row_bytes = field(product, tile, COLUMNS) / GROUP * span_bytes / SPAN;
    let row = (field(product, tile, SKIPPED) + min(output, field(product, tile, OUTPUTS) - 1usize)) * row_bytes;
    let g = group as u32;
    // The low bits of a code are in 32 bytes, or in both nibbles of 16 bytes.
    let mut low = block_bytes - 16usize;
    let mut low_shift = 0u32;
    let mut low_mask = 0x0F0F_0F0Fu32;
    // A code's high bits, if any, are in 32 other bytes.
    let mut high = 0usize;
    let mut high_shift = g;
    let mut high_mask = 0u32;
    let mut low_bits = 4u32;
    let mut zero = select(encoding == Q4_0, 8u32, select(encoding == Q5_0, 16u32, 0u32));
    let mut terms =
        select(encoding == IQ1_M || encoding == IQ2_XS || encoding == IQ2_S || encoding == NVFP4, 2usize, 1usize);
    if encoding == Q8_0 {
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
        zero = 32u32;
        terms = 2usize;
    } else if encoding == Q2_K || encoding == Q3_K {
        low = select(encoding == Q2_K, 16usize, 32usize) + 32usize * (group / 4usize);
        low_shift = 2u32 * (g % 4u32);
        low_mask = 0x0303_0303u32;
        high_mask = select(encoding == Q3_K, 0x0101_0101u32, 0u32);
        low_bits = 2u32;
        zero = select(encoding == Q3_K, 4u32, 0u32);
        terms = select(encoding == Q3_K, 2usize, 3usize);
    } else if encoding == IQ4_XS {
        low = 8usize + 16usize * group;
    }
    let halves_share_bytes = encoding <= MXFP4 || encoding == IQ4_XS;
    let second = select(halves_share_bytes, low, low + 16usize);
    let second_shift = select(halves_share_bytes, 4u32, low_shift);
    Layout {
        span_bytes,
        terms,
        encoding,
        row,
        block,
        group,
        low,
        second,
        high,
        low_shift,
        second_shift,
        high_shift,
        low_mask,
        high_mask,
        low_bits,
        zero,
    }
}

/// Copies `count` groups to shared memory, starting at the span that holds group `first`. Each output has
/// `output_words` words of shared memory. Returns the byte offset of the copy.
#[cube]
pub fn fetch_groups(
    product: &Product,
    tile: &Tile,
    layout: &Layout,
    first: usize,
    count: usize,
    words: &mut SharedMemory<u32>,
    #[comptime] output_words: usize,
) -> usize {
    let start = layout.row + first / SPAN * layout.span_bytes;
    let to = UNIT_POS as usize / SPAN * output_words;
    let quads = (start % 16usize + count * layout.span_bytes / SPAN + 15usize) / 16usize;
    fetch(product, tile, field(product, tile, AT) + start / 16usize, quads, words, to, SPAN);
    4usize * to + start % 16usize
}

/// Reads `count` words starting at byte `at`, which need not be aligned.
#[cube]
pub fn unaligned(words: &SharedMemory<u32>, at: usize, #[comptime] count: usize) -> Array<u32> {
    let first = at / 4usize;
    let shift = (8usize * (at % 4usize)) as u32;
    // Multiply instead of shifting left by `32 - shift`. A shift by 32 is undefined, while this factor wraps to zero.
    let factor = 2u32 << (31u32 - shift);
    let mut found = Array::<u32>::new(count);
    #[unroll]
    for index in 0..count {
        found[index] = (words[first + index] >> shift) + words[first + comptime!(index + 1)] * factor;
    }
    found
}

/// The levels of this thread's group of the block at byte `block`.
#[cube]
fn read_levels(
    words: &SharedMemory<u32>,
    codebooks: &Array<u32>,
    layout: &Layout,
    block: usize,
    levels: &mut Array<u32>,
) {
    let encoding = layout.encoding;
    let low = unaligned(words, block + layout.low, 4usize);
    if encoding == IQ4_NL || encoding == IQ4_XS || encoding == MXFP4 {
        codebook::look_up_nibbles(codebooks, encoding, &low, levels);
    } else {
        let second = unaligned(words, block + layout.second, 4usize);
        #[unroll]
        for index in 0..4usize {
            levels[index] = (low[index] >> layout.low_shift) & layout.low_mask;
            levels[index + 4usize] = (second[index] >> layout.second_shift) & layout.low_mask;
        }
    }
    if layout.high_mask != 0u32 {
        let high = unaligned(words, block + layout.high, 8usize);
        #[unroll]
        for index in 0..8usize {
            levels[index] |= ((high[index] >> layout.high_shift) & layout.high_mask) << layout.low_bits;
        }
    } else if encoding == Q5_0 || encoding == Q5_1 {
        let fifth = word(words, block + layout.low - 4usize);
        #[unroll]
        for index in 0..8usize {
            levels[index] |= spread_nibble(fifth >> comptime!(4 * index as u32)) << 4u32;
        }
    }
    if layout.zero != 0u32 {
        // Subtract `zero` from each byte. Adding 128 first prevents borrows between bytes, and the XOR removes it
        // again.
        let lift = (128u32 - layout.zero) * ONES;
        #[unroll]
        for index in 0..8usize {
            levels[index] = (levels[index] + lift) ^ 0x8080_8080u32;
        }
    }
}

/// The scales of the two halves of a ggml group, then their offsets. A weight is `scale * level + offset`.
#[cube]
fn read_constants(words: &SharedMemory<u32>, block: usize, group: usize, encoding: usize, constants: &mut Array<f32>) {
    let g = group as u32;
    // `header` is the word that starts with the block's f16 scale. Its minimum follows, in the types that have one.
    let at = select(encoding == Q3_K, 108usize, select(encoding == Q6_K, 208usize, 0usize));
    let header = word(words, block + select(encoding == Q2_K, 80usize, at));
    let scale = half_to_f32(header & 0xFFFFu32);
    let minimum = half_to_f32(header >> 16u32);
    #[unroll]
    for half in 0..2usize {
        constants[half] = scale;
        constants[half + 2usize] = select(encoding == Q4_1 || encoding == Q5_1, minimum, 0.0f32);
    }
    if encoding == Q4_K || encoding == Q5_K {
        // Scales and minimums have six bits. The last four groups store their top two bits in the spare bits of the
        // first four groups' bytes.
        let at = block + 4usize + group % 4usize;
        let first = byte(words, at);
        let second = byte(words, at + 4usize);
        let third = byte(words, at + 8usize);
        let scale_code = select(g < 4u32, first & 63u32, (third & 15u32) | ((first >> 6u32) << 4u32));
        let minimum_code = select(g < 4u32, second & 63u32, (third >> 4u32) | ((second >> 6u32) << 4u32));
        #[unroll]
        for half in 0..2usize {
            constants[half] = scale * f32::cast_from(scale_code);
            constants[half + 2usize] = -minimum * f32::cast_from(minimum_code);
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
        let high = (header >> (16u32 + 2u32 * g)) & 3u32;
        constants[0usize] = scale * (f32::cast_from(low | (high << 4u32)) - 32.0f32);
        constants[1usize] = constants[0usize];
    } else if encoding == MXFP4 {
        // Half of the E8M0 scale, because the levels are doubled.
        let code = header & 0xFFu32;
        let bits = select(code < 2u32, (code + 1u32) << 21u32, (code - 1u32) << 23u32);
        constants[0usize] = f32::reinterpret(bits);
        constants[1usize] = constants[0usize];
    }
}

/// The eight words of levels and the four constants of this thread's group, in the span at byte `span`.
#[cube]
pub fn decode(
    words: &SharedMemory<u32>,
    codebooks: &Array<u32>,
    layout: &Layout,
    span: usize,
) -> (Array<u32>, Array<f32>) {
    let mut levels = Array::<u32>::new(8usize);
    let mut constants = Array::<f32>::new(4usize);
    let block = span + layout.block;
    if layout.encoding >= Q1_0 {
        low_bit::decode(words, codebooks, block, layout.group, layout.encoding, &mut levels, &mut constants);
    } else if layout.encoding >= IQ1_S {
        codebook::decode(words, codebooks, block, layout.group, layout.encoding, &mut levels, &mut constants);
    } else {
        read_levels(words, codebooks, layout, block, &mut levels);
        read_constants(words, block, layout.group, layout.encoding, &mut constants);
    }
    // Turn the halves' constants into those of the terms. Both differences are exact: each is an f16 times an integer
    // of at most nine bits or, for NVFP4, has 18 bits.
    let scale_difference = constants[0usize] - constants[1usize];
    let offset_difference = constants[2usize] - constants[OFFSET];
    constants[0usize] = constants[1usize];
    constants[1usize] = scale_difference;
    constants[2usize] = offset_difference;
    (levels, constants)
}

/// Adds the eight partial sums at `at`, which are `stride` words apart, in the same order as a butterfly reduction with
/// shuffles by 4, 2 and 1.
#[cube]
pub fn total(sums: &SharedMemory<u32>, at: usize, #[comptime] stride: usize) -> f32 {
    let mut twos = Array::<f32>::new(4usize);
    #[unroll]
    for index in 0..4usize {
        let from = at + comptime!(index * stride);
        twos[index] = f32::reinterpret(sums[from]) + f32::reinterpret(sums[from + comptime!(4 * stride)]);
    }
    (twos[0usize] + twos[2usize]) + (twos[1usize] + twos[3usize])
}
