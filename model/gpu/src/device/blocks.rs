//! Decodes ggml's block types from their file layout into operands for integer instructions.
//!
//! A group of 32 columns becomes signed bytes, its *levels*, and four constants. Its *term* is the sum of up to four exact
//! dot products with the int8 inputs, each times its constant, which are added with fused multiply-adds in this order:
//!
//! | Dot product of | Constant | Types |
//! |---|---|---|
//! | All levels | The second half's scale | All |
//! | The first half's levels | The difference of the halves' scales | Those with a scale for every 16 columns |
//! | Ones in the first half | The difference of their offsets | Q2_K |
//! | Ones | The second half's offset | Those with offsets |
//!
//! An output is one sum, to which each group adds its term times the step of its inputs, in ascending order. Every kernel
//! keeps this order, so a row has the same bits in any batch. A *span* is eight groups.
//!
//! The portable [`Decoder`] reads the encoding from the descriptor table, so one launch serves matrices of different
//! encodings. All threads of a cube still take the same branch.

use cubecl::prelude::*;

use super::{
    codebook::{self, IQ1_M, IQ1_S, IQ2_S, IQ2_XS},
    dot::cuda_half_to_f32,
    low_bit::{self, NVFP4, Q1_0},
    numbers::{byte, half_to_f32, signed, spread_nibble, word},
    product::{
        AT, BLOCK_BYTES, BLOCK_GROUPS, COLUMNS, ENCODING, OUTPUTS, Product, SKIPPED, Tile, bounded_shared, fetch, field,
    },
    quantize::GROUP,
    specialized::{Decoder, is, is_among, select_nibbles, set},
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

/// Sets of encodings that decode alike.
const NIBBLE_INDICES: u32 = set(&[IQ4_NL, IQ4_XS, MXFP4]);
const HIGH_BYTES: u32 = set(&[Q3_K, Q5_K, Q6_K]);
const HIGH_WORD: u32 = set(&[Q5_0, Q5_1]);
const BIASED: u32 = set(&[Q4_0, Q5_0, Q3_K, Q6_K]);
const SIX_BIT_SCALES: u32 = set(&[Q4_K, Q5_K]);
const TWO_LOW_BITS: u32 = set(&[Q2_K, Q3_K]);
const CODEBOOK: u32 = (1 << Q1_0) - (1 << IQ1_S);
const LOW_BIT: u32 = u32::MAX << Q1_0;
/// The encodings whose halves have scales of their own, and offsets of their own.
pub const HALF_SCALES: u32 = set(&[Q2_K, Q3_K, Q6_K, IQ1_M, IQ2_XS, IQ2_S, NVFP4]);
pub const HALF_OFFSETS: u32 = set(&[Q2_K]);

/// Groups per span. Eight adjacent threads decode a span, one group each.
pub const SPAN: usize = 8;
/// The index of the offset among a group's constants, after the three others.
pub const OFFSET: usize = 3;
/// Four packed levels, each equal to 1.
pub const ONES: u32 = 0x0101_0101;

/// The location of one group within each span of an output.
#[derive(CubeType)]
pub struct Layout {
    pub span_bytes: usize,
    pub encoding: usize,
    /// The byte offset of the output's matrix row from [`AT`].
    pub row: usize,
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

/// The layout of the group at `position` in a span, for one of the tile's outputs. An output beyond the matrix is
/// clamped to the last one.
#[cube]
pub fn layout(product: &Product, tile: &Tile, output: usize, position: usize, #[comptime] decoder: Decoder) -> Layout {
    let mut encoding = field(product, tile, ENCODING);
    let mut block_bytes = field(product, tile, BLOCK_BYTES);
    let mut block_groups = field(product, tile, BLOCK_GROUPS);
    if comptime!(decoder.is_specialized()) {
        encoding = comptime!(decoder.common().encoding);
        block_bytes = comptime!(decoder.common().block_bytes);
        block_groups = comptime!(decoder.common().block_groups);
    }
    let block = position / block_groups * block_bytes;
    let group = position % block_groups;
    let span_bytes = SPAN / block_groups * block_bytes;
    let row_bytes = field(product, tile, COLUMNS) / GROUP / block_groups * block_bytes;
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
    if is(encoding, Q8_0, decoder) {
        low = block_bytes - GROUP;
        low_mask = 0xFFFF_FFFFu32;
    } else if is_among(encoding, SIX_BIT_SCALES, decoder) {
        low = block_bytes - 128usize + 32usize * (group / 2usize);
        low_shift = 4u32 * (g % 2u32);
        high = 16usize;
        high_mask = select(encoding == Q5_K, 0x0101_0101u32, 0u32);
    } else if is(encoding, Q6_K, decoder) {
        low = 64usize * (group / 4usize) + 32usize * (group % 2usize);
        low_shift = 4u32 * (g % 4u32 / 2u32);
        high = 128usize + 32usize * (group / 4usize);
        high_shift = 2u32 * (g % 4u32);
        high_mask = 0x0303_0303u32;
        zero = 32u32;
    } else if is_among(encoding, TWO_LOW_BITS, decoder) {
        low = select(encoding == Q2_K, 16usize, 32usize) + 32usize * (group / 4usize);
        low_shift = 2u32 * (g % 4u32);
        low_mask = 0x0303_0303u32;
        high_mask = select(encoding == Q3_K, 0x0101_0101u32, 0u32);
        low_bits = 2u32;
        zero = select(encoding == Q3_K, 4u32, 0u32);
    } else if is(encoding, IQ4_XS, decoder) {
        low = 8usize + 16usize * group;
    }
    let halves_share_bytes = encoding <= MXFP4 || encoding == IQ4_XS;
    let second = select(halves_share_bytes, low, low + 16usize);
    let second_shift = select(halves_share_bytes, 4u32, low_shift);
    Layout {
        span_bytes,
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

/// The first quad and the number of quads of `count` groups, starting at the span that holds group `first`.
#[cube]
pub fn quad_range(
    product: &Product,
    tile: &Tile,
    layout: &Layout,
    first: usize,
    count: usize,
    #[comptime] decoder: Decoder,
) -> (usize, usize) {
    let start = layout.row + first / SPAN * layout.span_bytes;
    let bytes = quad_offset(layout, first, decoder) + count * layout.span_bytes / SPAN;
    (field(product, tile, AT) + start / 16usize, (bytes + 15usize) / 16usize)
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
    #[comptime] decoder: Decoder,
) -> usize {
    let (from, quads) = quad_range(product, tile, layout, first, count, decoder);
    let to = UNIT_POS as usize / SPAN * output_words;
    fetch(product, tile, from, quads, words, to, SPAN);
    4usize * to + quad_offset(layout, first, decoder)
}

/// The byte offset within a quad of the span that holds group `first`.
#[cube]
pub fn quad_offset(layout: &Layout, first: usize, #[comptime] decoder: Decoder) -> usize {
    // The mask tells the compiler which low bits are always zero.
    let mask = comptime!(16 - decoder.alignment());
    (layout.row + first / SPAN * layout.span_bytes) & mask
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

/// Reads `count` words, starting `skipped` words after byte `offset` of the block at byte `block`. The three are apart
/// so that a specialized kernel finds one shift for all fields of a block, and constant distances between its loads.
#[cube]
fn read_words(
    words: &SharedMemory<u32>,
    block: usize,
    offset: usize,
    #[comptime] skipped: usize,
    #[comptime] count: usize,
    #[comptime] decoder: Decoder,
) -> Array<u32> {
    if comptime!(decoder.is_specialized()) {
        let origin = block + offset % 4usize;
        let exact = origin / 4usize + offset / 4usize;
        // The mask would cost more than it saves at short distances.
        let first = if comptime!(skipped > 0 || count >= 4) { bounded_shared(exact) } else { exact };
        // Four words of an aligned block are a quad, which is one load if the compiler knows that.
        let first = if comptime!(count == 4 && decoder.alignment() == 16) { first & 0xFFFCusize } else { first };
        let mut found = Array::<u32>::new(count);
        #[unroll]
        for index in 0..count {
            let low = words[first + comptime!(skipped + index)];
            if comptime!(decoder.alignment() >= 4) {
                found[index] = low;
            } else {
                // This is one instruction on CUDA.
                let high = u64::cast_from(words[first + comptime!(skipped + index + 1)]);
                let both = (high << 32u64) | u64::cast_from(low);
                found[index] = u32::cast_from(both >> u64::cast_from(8usize * (origin % 4usize)));
            }
        }
        found
    } else {
        unaligned(words, block + offset + comptime!(4 * skipped), count)
    }
}

/// Reads `count` words of levels from each half of the group, from word `first` of the half on. The span starts
/// `skipped` words after byte `span`. The second half's words follow the first's in `levels`.
#[cube]
pub fn read_levels(
    words: &SharedMemory<u32>,
    codebooks: &Array<u32>,
    layout: &Layout,
    span: usize,
    first: usize,
    levels: &mut Array<u32>,
    #[comptime] skipped: usize,
    #[comptime] count: usize,
    #[comptime] decoder: Decoder,
) {
    let encoding = layout.encoding;
    let block = span + layout.block;
    let from = block + 4usize * first;
    let low = read_words(words, from, layout.low, skipped, count, decoder);
    if is_among(encoding, NIBBLE_INDICES, decoder) {
        if comptime!(decoder.is_specialized()) {
            select_nibbles(&low, levels, count, comptime!(decoder.common().nibble_levels()));
        } else {
            codebook::look_up_nibbles(codebooks, encoding, &low, levels);
        }
    } else {
        let second = read_words(words, from, layout.second, skipped, count, decoder);
        #[unroll]
        for index in 0..count {
            levels[index] = (low[index] >> layout.low_shift) & layout.low_mask;
            levels[comptime!(index + count)] = (second[index] >> layout.second_shift) & layout.low_mask;
        }
    }
    if is_among(encoding, HIGH_BYTES, decoder) {
        #[unroll]
        for half in 0..2usize {
            let high = read_words(words, from, layout.high, comptime!(skipped + 4 * half), count, decoder);
            #[unroll]
            for index in 0..count {
                let bits = (high[index] >> layout.high_shift) & layout.high_mask;
                levels[comptime!(half * count + index)] |= bits << layout.low_bits;
            }
        }
    } else if is_among(encoding, HIGH_WORD, decoder) {
        let fifth_word = read_words(words, block, layout.low - 4usize, skipped, 1usize, decoder);
        let fifth = fifth_word[0usize] >> (4u32 * first as u32);
        #[unroll]
        for index in 0..comptime!(2 * count) {
            let shift = comptime!((16 * (index / count) + 4 * (index % count)) as u32);
            levels[index] |= spread_nibble(fifth >> shift) << 4u32;
        }
    }
    if is_among(encoding, BIASED, decoder) {
        // Subtract `zero` from each byte. Adding 128 first prevents borrows between bytes, and the XOR removes it
        // again.
        let lift = (128u32 - layout.zero) * ONES;
        #[unroll]
        for index in 0..comptime!(2 * count) {
            levels[index] = (levels[index] + lift) ^ 0x8080_8080u32;
        }
    }
}

/// The f16 in the low half of `bits`. Only CUDA has specialized decoders, and it converts in one instruction.
#[cube]
fn low_half(bits: u32, #[comptime] decoder: Decoder) -> f32 {
    if comptime!(decoder.is_specialized()) {
        f32::reinterpret(cuda_half_to_f32(bits))
    } else {
        half_to_f32(bits & 0xFFFFu32)
    }
}

/// The scales of the two halves of a ggml group, then their offsets. A weight is `scale * level + offset`.
#[cube]
fn read_constants(
    words: &SharedMemory<u32>,
    block: usize,
    group: usize,
    encoding: usize,
    constants: &mut Array<f32>,
    #[comptime] decoder: Decoder,
) {
    let g = group as u32;
    // `header` is the word that starts with the block's f16 scale. Its minimum follows, in the types that have one.
    let at = select(encoding == Q3_K, 108usize, select(encoding == Q6_K, 208usize, 0usize));
    let header_word = read_words(words, block, select(encoding == Q2_K, 80usize, at), 0usize, 1usize, decoder);
    let header = header_word[0usize];
    let scale = low_half(header, decoder);
    let minimum = low_half(header >> 16u32, decoder);
    #[unroll]
    for half in 0..2usize {
        constants[half] = scale;
        constants[half + 2usize] = select(encoding == Q4_1 || encoding == Q5_1, minimum, 0.0f32);
    }
    if is_among(encoding, SIX_BIT_SCALES, decoder) {
        // Scales and minimums have six bits. The last four groups store their top two bits in the spare bits of the
        // first four groups' bytes.
        let codes = read_words(words, block, 4usize, 0usize, 3usize, decoder);
        let shift = 8u32 * (g % 4u32);
        let first = (codes[0usize] >> shift) & 0xFFu32;
        let second = (codes[1usize] >> shift) & 0xFFu32;
        let third = (codes[2usize] >> shift) & 0xFFu32;
        let scale_code = select(g < 4u32, first & 63u32, (third & 15u32) | ((first >> 6u32) << 4u32));
        let minimum_code = select(g < 4u32, second & 63u32, (third >> 4u32) | ((second >> 6u32) << 4u32));
        #[unroll]
        for half in 0..2usize {
            constants[half] = scale * f32::cast_from(scale_code);
            constants[half + 2usize] = -minimum * f32::cast_from(minimum_code);
        }
    } else if is(encoding, Q6_K, decoder) {
        #[unroll]
        for half in 0..2usize {
            constants[half] = scale * signed(byte(words, block + 192usize + 2usize * group + half));
        }
    } else if is(encoding, Q2_K, decoder) {
        #[unroll]
        for half in 0..2usize {
            let both = byte(words, block + 2usize * group + half);
            constants[half] = scale * f32::cast_from(both & 15u32);
            constants[half + 2usize] = -minimum * f32::cast_from(both >> 4u32);
        }
    } else if is(encoding, Q3_K, decoder) {
        #[unroll]
        for half in 0..2usize {
            let index = 2usize * group + half;
            let low = (byte(words, block + 96usize + index % 8usize) >> (4u32 * (g / 4u32))) & 15u32;
            let high = (byte(words, block + 104usize + index % 4usize) >> (2u32 * (g / 2u32))) & 3u32;
            constants[half] = scale * (f32::cast_from(low | (high << 4u32)) - 32.0f32);
        }
    } else if is(encoding, IQ4_XS, decoder) {
        let low = (word(words, block + 4usize) >> (4u32 * g)) & 15u32;
        let high = (header >> (16u32 + 2u32 * g)) & 3u32;
        constants[0usize] = scale * (f32::cast_from(low | (high << 4u32)) - 32.0f32);
        constants[1usize] = constants[0usize];
    } else if is(encoding, MXFP4, decoder) {
        // Half of the E8M0 scale, because the levels are doubled.
        let code = header & 0xFFu32;
        let bits = select(code < 2u32, (code + 1u32) << 21u32, (code - 1u32) << 23u32);
        constants[0usize] = f32::reinterpret(bits);
        constants[1usize] = constants[0usize];
    }
}

/// Turns the constants of a group's halves into those of its term. Both differences are exact: each is an f16 times an
/// integer of at most nine bits or, for NVFP4, has 18 bits.
#[cube]
fn convert_to_terms(constants: &mut Array<f32>) {
    let scale_difference = constants[0usize] - constants[1usize];
    let offset_difference = constants[2usize] - constants[OFFSET];
    constants[0usize] = constants[1usize];
    constants[1usize] = scale_difference;
    constants[2usize] = offset_difference;
}

/// The eight words of levels and the four constants of the group, in the span at byte `span`.
#[cube]
pub fn decode(
    words: &SharedMemory<u32>,
    codebooks: &Array<u32>,
    layout: &Layout,
    span: usize,
    #[comptime] decoder: Decoder,
) -> (Array<u32>, Array<f32>) {
    let mut levels = Array::<u32>::new(8usize);
    let mut constants = Array::<f32>::new(4usize);
    let block = span + layout.block;
    if is_among(layout.encoding, LOW_BIT, decoder) {
        low_bit::decode(words, codebooks, block, layout.group, layout.encoding, &mut levels, &mut constants);
    } else if is_among(layout.encoding, CODEBOOK, decoder) {
        codebook::decode(words, codebooks, block, layout.group, layout.encoding, &mut levels, &mut constants);
    } else {
        read_levels(words, codebooks, layout, span, 0usize, &mut levels, 0usize, 4usize, decoder);
        read_constants(words, block, layout.group, layout.encoding, &mut constants, decoder);
    }
    convert_to_terms(&mut constants);
    (levels, constants)
}

/// The constants of [`decode`] alone, for a specialized decoder.
#[cube]
pub fn decode_constants(
    words: &SharedMemory<u32>,
    layout: &Layout,
    span: usize,
    #[comptime] decoder: Decoder,
) -> Array<f32> {
    let mut constants = Array::<f32>::new(4usize);
    read_constants(words, span + layout.block, layout.group, layout.encoding, &mut constants, decoder);
    convert_to_terms(&mut constants);
    constants
}
