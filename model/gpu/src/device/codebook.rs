//! Decodes the types whose blocks hold indices into a codebook. `codebooks[encoding]` is the offset of that encoding's
//! codebook.
//!
//! An entry has the levels of eight columns in IQ1 and IQ2, four in IQ3, and two in IQ4 and MXFP4. IQ1, IQ2 and IQ3
//! blocks also have a sign for each column. In IQ2 and IQ3 it is the level's sign, and in IQ1 the sign of a 1/8 offset.

use cubecl::prelude::*;

use super::numbers::{byte, half_to_f32, spread_nibble, word};

/// Encoding ids, numbered after those in [`blocks`](super::blocks).
pub const IQ1_S: usize = 13;
pub const IQ1_M: usize = 14;
pub const IQ2_XXS: usize = 15;
pub const IQ2_XS: usize = 16;
pub const IQ2_S: usize = 17;
pub const IQ3_XXS: usize = 18;
pub const IQ3_S: usize = 19;

/// Looks up the levels of sixteen bytes of IQ4 or MXFP4 nibbles. A byte's codebook entry has the low nibble's level in
/// byte 0, and the high nibble's in byte 2.
#[cube]
pub fn look_up_nibbles(codebooks: &Array<u32>, encoding: usize, nibbles: &Array<u32>, levels: &mut Array<u32>) {
    let start = codebooks[encoding];
    #[unroll]
    for index in 0..4usize {
        let mut entries = Array::<u32>::new(4usize);
        #[unroll]
        for part in 0..4usize {
            entries[part] = codebooks[(start + ((nibbles[index] >> comptime!(8 * part as u32)) & 0xFFu32)) as usize];
        }
        let front = entries[0usize] | (entries[1usize] << 8u32);
        let back = entries[2usize] | (entries[3usize] << 8u32);
        levels[index] = (front & 0xFFFFu32) | (back << 16u32);
        levels[index + 4usize] = (front >> 16u32) | (back & 0xFFFF_0000u32);
    }
}

/// Each byte holds seven sign bits. Sets its top bit so that its parity is even.
#[cube]
fn with_parity(signs: u32) -> u32 {
    let fours = signs ^ (signs >> 4u32);
    let twos = fours ^ (fours >> 2u32);
    signs | (((twos ^ (twos >> 1u32)) & 0x0101_0101u32) << 7u32)
}

/// Writes the levels of group `group` of the block at byte `block`, one per byte, and the scales and offsets of its two
/// halves.
#[cube]
pub fn decode(
    words: &SharedMemory<u32>,
    codebooks: &Array<u32>,
    block: usize,
    group: usize,
    encoding: usize,
    levels: &mut Array<u32>,
    constants: &mut Array<f32>,
) {
    let g = group as u32;
    let mut scale = word(words, block) & 0xFFFFu32;
    // Codebook index `i` has its low byte at `low + i * low_step`, and its high bits at bit `i * high_step` of `high`.
    let mut low = block + 2usize + 8usize * group;
    let low_step = select(encoding == IQ2_XS, 2usize, 1usize);
    let mut high = 0u32;
    let mut high_step = 1u32;
    let mut high_mask = 1u32;
    // One sign bit per column.
    let mut signs = 0u32;
    // One nibble `n` per half of the group. That half's scale is multiplied by `(2 * n + 1) * unit`.
    let mut factors = 0u32;
    let mut unit = 0.125f32;
    if encoding == IQ1_S {
        low = block + 2usize + 4usize * group;
        high = word(words, block + 34usize + 2usize * group);
        high_step = 3u32;
        high_mask = 7u32;
        signs = ((high >> 15u32) & 1u32) * 0xFFFF_FFFFu32;
        factors = ((high >> 12u32) & 7u32) * 0x11u32;
    } else if encoding == IQ1_M {
        low = block + 4usize * group;
        high = word(words, block + 32usize + 2usize * group);
        high_step = 4u32;
        high_mask = 7u32;
        scale = 0u32;
        for index in 0..4u32 {
            signs |= (((high >> (4u32 * index + 3u32)) & 1u32) * 0xFFu32) << (8u32 * index);
            // The block's f16 scale is split over the top nibbles of the four 16-bit words that hold the factors.
            scale |= (byte(words, block + 49usize + 2usize * index as usize) >> 4u32) << (4u32 * index);
        }
        let both = word(words, block + 48usize + 2usize * (group / 2usize)) >> (6u32 * (g % 2u32));
        factors = (both & 7u32) | ((both << 1u32) & 0x70u32);
    } else if encoding == IQ2_XXS || encoding == IQ3_XXS {
        let signs_and_factor = word(words, select(encoding == IQ2_XXS, low + 4usize, block + 66usize + 4usize * group));
        for index in 0..4u32 {
            signs |= ((signs_and_factor >> (7u32 * index)) & 0x7Fu32) << (8u32 * index);
        }
        signs = with_parity(signs);
        factors = (signs_and_factor >> 28u32) * 0x11u32;
        unit = select(encoding == IQ2_XXS, 0.125f32, 0.25f32);
    } else if encoding == IQ2_XS {
        for index in 0..4u32 {
            high |= byte(words, low + 1usize + 2usize * index as usize) << (8u32 * index);
        }
        high_step = 8u32;
        signs = with_parity((high >> 1u32) & 0x7F7F_7F7Fu32);
        factors = byte(words, block + 66usize + group);
    } else if encoding == IQ2_S {
        low = block + 2usize + 4usize * group;
        high = byte(words, block + 66usize + group);
        high_step = 2u32;
        high_mask = 3u32;
        signs = word(words, low + 32usize);
        factors = byte(words, block + 74usize + group);
    } else if encoding == IQ3_S {
        high = byte(words, block + 66usize + group);
        signs = word(words, block + 74usize + 4usize * group);
        factors = ((word(words, block + 106usize) >> (4u32 * g)) & 15u32) * 0x11u32;
        unit = 1.0f32;
    }
    // The log2 of the words per codebook entry: two words in IQ1 and IQ2, and one in IQ3.
    let entry_shift = select(encoding < IQ3_XXS, 1u32, 0u32);
    let start = codebooks[encoding];
    #[unroll]
    for part in 0..8usize {
        let entry = select(encoding < IQ3_XXS, comptime!(part as u32 / 2), comptime!(part as u32));
        let high_bits = (high >> (entry * high_step)) & high_mask;
        let index = byte(words, low + entry as usize * low_step) | (high_bits << 8u32);
        let four_levels = codebooks[(start + (index << entry_shift) + (entry_shift & comptime!(part as u32))) as usize];
        let negative = spread_nibble(signs >> comptime!(4 * part as u32));
        // IQ1 entries hold `8 * level - 1`, and the sign adds 0 or 2. The other types' entries are positive, and the
        // sign negates them. Neither operation carries between bytes.
        let eighths = ((four_levels ^ 0x8080_8080u32) + 0x0202_0202u32 - 2u32 * negative) ^ 0x8080_8080u32;
        levels[part] = select(encoding <= IQ1_M, eighths, (four_levels ^ (negative * 0xFFu32)) + negative);
    }
    let step = half_to_f32(scale) * unit;
    #[unroll]
    for half in 0..2usize {
        constants[half] = step * f32::cast_from(2u32 * ((factors >> comptime!(4 * half as u32)) & 15u32) + 1u32);
        constants[half + 2usize] = 0.0f32;
    }
}
