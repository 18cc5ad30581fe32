//! Decodes the binary and ternary types, and NVFP4.

use cubecl::prelude::*;

use super::{
    blocks::{MXFP4, unaligned},
    codebook::look_up_nibbles,
    numbers::{byte, half_to_f32, spread_nibble, word},
};

/// Encoding ids, numbered after those in [`codebook`](super::codebook).
pub const Q1_0: usize = 20;
pub const Q2_0: usize = 21;
pub const TQ1_0: usize = 22;
pub const TQ2_0: usize = 23;
pub const NVFP4: usize = 24;

/// The codes of columns `4 * quad..` of a TQ1_0 block. Its runs of 32, 16 and 4 bytes each hold one base-3 digit after
/// another, as fractions of 256.
#[cube]
fn digits(words: &SharedMemory<u32>, block: usize, quad: usize) -> u32 {
    let at = select(quad < 40usize, quad % 8usize, select(quad < 60usize, 8usize + quad % 4usize, 12usize));
    let digit = select(quad < 40usize, quad / 8usize, select(quad < 60usize, quad / 4usize % 5usize, quad % 4usize));
    // 1, 3, 9, 27 and 81, six bits apart.
    let power = (0x516C_90C1u32 >> (6u32 * digit as u32)) & select(digit == 4usize, 127u32, 63u32);
    let four = word(words, block + 4usize * at);
    let even = (((four & 0x00FF_00FFu32) * power) & 0x00FF_00FFu32) * 3u32;
    let odd = ((((four >> 8u32) & 0x00FF_00FFu32) * power) & 0x00FF_00FFu32) * 3u32;
    ((even >> 8u32) & 0x0003_0003u32) | (odd & 0x0300_0300u32)
}

/// Like [`codebook::decode`](super::codebook::decode).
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
    constants[2usize] = 0.0f32;
    constants[3usize] = 0.0f32;
    if encoding == NVFP4 {
        look_up_nibbles(codebooks, MXFP4, &unaligned(words, block + 4usize + 16usize * group, 4usize), levels);
        #[unroll]
        for half in 0..2usize {
            // The nibbles of a byte are 8 columns apart, not 16 as in MXFP4.
            let moved = levels[half + 2usize];
            levels[half + 2usize] = levels[half + 4usize];
            levels[half + 4usize] = moved;
            // As an f16, a code has 1/256 of its value. The levels are doubled.
            let code = byte(words, block + 2usize * group + half);
            constants[half] = half_to_f32(select(code == 0x7Fu32, 0u32, code & 0x7Fu32) << 7u32) * 128.0f32;
        }
    } else {
        let at = select(encoding == TQ1_0, 52usize, select(encoding == TQ2_0, 64usize, 0usize));
        constants[0usize] = half_to_f32(word(words, block + at) & 0xFFFFu32);
        constants[1usize] = constants[0usize];
        if encoding == Q1_0 {
            let signs = word(words, block + 2usize + 4usize * group);
            #[unroll]
            for index in 0..8usize {
                levels[index] = 2u32 * spread_nibble(signs >> comptime!(4 * index as u32));
            }
        } else if encoding == Q2_0 {
            let codes = unaligned(words, block + 2usize + 8usize * group, 2usize);
            #[unroll]
            for index in 0..8usize {
                let four = (codes[comptime!(index / 4)] >> comptime!(index as u32 % 4 * 8)) & 0xFFu32;
                levels[index] = (((four * 0x1001u32) & 0x000F_000Fu32) * 0x41u32) & 0x0303_0303u32;
            }
        } else if encoding == TQ2_0 {
            let codes = unaligned(words, block + 32usize * (group / 4usize), 8usize);
            let shift = 2u32 * (group as u32 % 4u32);
            #[unroll]
            for index in 0..8usize {
                levels[index] = (codes[index] >> shift) & 0x0303_0303u32;
            }
        } else {
            #[unroll]
            for index in 0..8usize {
                levels[index] = digits(words, block, 8usize * group + index);
            }
        }
        // Subtract one from each byte, without borrows between bytes.
        #[unroll]
        for index in 0..8usize {
            levels[index] = (levels[index] + 0x7F7F_7F7Fu32) ^ 0x8080_8080u32;
        }
    }
}
