//! The layouts of ggml's block types.
//!
//! Every type is read through one form, [`Levels`]: small integers with a scale and a minimum for each 16 columns.
//! Products of a type's scales and levels fit in 24 bits, so the subtraction of the minimum is the only rounding.

use std::array::from_fn;

use half::f16;

use super::{Encoding, codebooks};

/// The levels that the nibbles of IQ4_NL and IQ4_XS stand for.
pub const IQ4_LEVELS: [i8; 16] = [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];
/// Twice the E2M1 value of each nibble of MXFP4 and NVFP4.
pub const FP4_LEVELS: [i8; 16] = [0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12];

/// 32 consecutive elements. Element `j` is `scales[j / 16] * levels[j] - minimums[j / 16]`.
#[derive(Clone, Copy, Debug)]
pub struct Levels {
    pub levels: [i8; 32],
    pub scales: [f32; 2],
    pub minimums: [f32; 2],
}

impl Encoding {
    /// Columns `32 * group..` of `row`.
    ///
    /// # Panics
    /// For FP8, and if `row` is too short.
    #[inline(always)]
    pub fn levels(self, row: &[u8], group: usize) -> Levels {
        let groups_per_block = (self.block_cols() / 32).max(1);
        let block = &row[group / groups_per_block * self.block_bytes()..][..self.block_bytes()];
        // The index of the group within its block.
        let g = group % groups_per_block;
        let f16_at = |at: usize| f16::from_le_bytes([block[at], block[at + 1]]).to_f32_const();
        let run = |at: usize| -> [u8; 32] { block[at..at + 32].try_into().expect("32 bytes") };
        // Sixteen bytes with the first 16 columns in their low nibbles.
        let nibbles = |at: usize| -> [u8; 32] {
            let bytes = &block[at..at + 16];
            from_fn(|j| if j < 16 { bytes[j] & 15 } else { bytes[j - 16] >> 4 })
        };
        // Four bytes with the fifth bit of each column, followed by the nibbles.
        let five_bits = |at: usize| -> [u8; 32] {
            let high = u32::from_le_bytes(block[at..at + 4].try_into().expect("4 bytes"));
            let low = nibbles(at + 4);
            from_fn(|j| low[j] | ((high >> j & 1) as u8) << 4)
        };
        let centered = |levels: [u8; 32], zero: i8| levels.map(|level| level as i8 - zero);
        let mapped = |levels: [u8; 32], table: &[i8; 16]| levels.map(|level| table[usize::from(level & 15)]);
        // Below, `j` is a column of the group and `h` is one of its two halves.
        let (levels, scales, minimums) = match self {
            Self::Q4_0 => (centered(nibbles(2), 8), [f16_at(0); 2], [0.0; 2]),
            Self::Q4_1 => (centered(nibbles(4), 0), [f16_at(0); 2], [-f16_at(2); 2]),
            Self::Q5_0 => (centered(five_bits(2), 16), [f16_at(0); 2], [0.0; 2]),
            Self::Q5_1 => (centered(five_bits(4), 0), [f16_at(0); 2], [-f16_at(2); 2]),
            Self::Q8_0 => (centered(run(2), 0), [f16_at(0); 2], [0.0; 2]),
            Self::IQ4_NL => (mapped(nibbles(2), &IQ4_LEVELS), [f16_at(0); 2], [0.0; 2]),
            Self::MXFP4 => (mapped(nibbles(1), &FP4_LEVELS), [half_of_e8m0(block[0]); 2], [0.0; 2]),
            Self::NVFP4 => {
                let codes = from_fn(|j| block[4 + 16 * g + j / 16 * 8 + j % 8] >> (j / 8 % 2 * 4));
                (mapped(codes, &FP4_LEVELS), from_fn(|h| half_of_ue4m3(block[2 * g + h])), [0.0; 2])
            }
            Self::Q1_0 => {
                (centered(from_fn(|j| 2 * (block[2 + 4 * g + j / 8] >> (j % 8) & 1)), 1), [f16_at(0); 2], [0.0; 2])
            }
            Self::Q2_0 => {
                (centered(from_fn(|j| block[2 + 8 * g + j / 4] >> (j % 4 * 2) & 3), 1), [f16_at(0); 2], [0.0; 2])
            }
            Self::TQ1_0 => (centered(from_fn(|j| ternary_digit(block, 32 * g + j)), 1), [f16_at(52); 2], [0.0; 2]),
            Self::TQ2_0 => {
                (centered(run(32 * (g / 4)).map(|byte| byte >> (2 * (g % 4)) & 3), 1), [f16_at(64); 2], [0.0; 2])
            }
            Self::Q2_K => {
                let levels = run(16 + 32 * (g / 4)).map(|byte| byte >> (2 * (g % 4)) & 3);
                // One byte for each half: the scale's code in the low nibble, and the minimum's in the high one.
                let pair = [block[2 * g], block[2 * g + 1]];
                let scale = f16_at(80);
                let minimum = f16_at(82);
                (
                    centered(levels, 0),
                    pair.map(|c| scale * f32::from(c & 15)),
                    pair.map(|c| minimum * f32::from(c >> 4)),
                )
            }
            Self::Q3_K => {
                let high = run(0);
                let low = run(32 + 32 * (g / 4));
                let levels = from_fn(|j| low[j] >> (2 * (g % 4)) & 3 | (high[j] >> g & 1) << 2);
                // The 6-bit scale `i` is stored as a nibble and two high bits.
                let code =
                    |i: usize| block[96 + i % 8] >> (4 * (i / 8)) & 15 | (block[104 + i % 4] >> (2 * (i / 4)) & 3) << 4;
                let scale = f16_at(108);
                (centered(levels, 4), from_fn(|h| scale * (f32::from(code(2 * g + h)) - 32.0)), [0.0; 2])
            }
            Self::Q4_K | Self::Q5_K => {
                let nibble = |byte: u8| byte >> (4 * (g % 2)) & 15;
                let levels = match self {
                    Self::Q4_K => run(16 + 32 * (g / 2)).map(nibble),
                    _ => {
                        let high = run(16);
                        let low = run(48 + 32 * (g / 2));
                        from_fn(|j| nibble(low[j]) | (high[j] >> g & 1) << 4)
                    }
                };
                // Twelve bytes hold a 6-bit scale and minimum for each group. The last four groups keep their two
                // high bits in the top bits of the first four groups' bytes.
                let codes = &block[4..16];
                let (scale, minimum) = match g {
                    ..4 => (codes[g] & 63, codes[g + 4] & 63),
                    _ => (codes[g + 4] & 15 | (codes[g - 4] >> 6) << 4, codes[g + 4] >> 4 | (codes[g] >> 6) << 4),
                };
                (centered(levels, 0), [f16_at(0) * f32::from(scale); 2], [f16_at(2) * f32::from(minimum); 2])
            }
            Self::Q6_K => {
                let low = run(64 * (g / 4) + 32 * (g % 2));
                let high = run(128 + 32 * (g / 4));
                let levels = from_fn(|j| low[j] >> (4 * (g % 4 / 2)) & 15 | (high[j] >> (2 * (g % 4)) & 3) << 4);
                let scale = f16_at(208);
                (centered(levels, 32), from_fn(|h| scale * f32::from(block[192 + 2 * g + h] as i8)), [0.0; 2])
            }
            Self::IQ4_XS => {
                let code = block[4 + g / 2] >> (4 * (g % 2)) & 15 | (block[2 + g / 4] >> (2 * (g % 4)) & 3) << 4;
                (mapped(nibbles(8 + 16 * g), &IQ4_LEVELS), [f16_at(0) * (f32::from(code) - 32.0); 2], [0.0; 2])
            }
            Self::IQ1_S | Self::IQ1_M | Self::IQ2_XXS | Self::IQ2_XS | Self::IQ2_S | Self::IQ3_XXS | Self::IQ3_S => {
                return look_up(self, block, g);
            }
            Self::FP8 => panic!("FP8 has no integer levels"),
        };
        Levels { levels, scales, minimums }
    }
}

/// Group `g` of a block of a type with a codebook. A group is four runs of eight columns, and each half of it has the
/// scale `unit * (2 * code + 1)`.
fn look_up(encoding: Encoding, block: &[u8], g: usize) -> Levels {
    // `len` bits, starting `bit` bits after the start of byte `at`.
    let bits = |at: usize, bit: usize, len: usize| {
        let first = block[at + bit / 8];
        let last = block[at + (bit + len - 1) / 8];
        usize::from(u16::from_le_bytes([first, last])) >> (bit % 8) & ((1 << len) - 1)
    };
    let byte = |at: usize| usize::from(block[at]);
    // Where seven signs are stored, the eighth makes the number of negative columns even.
    let with_parity = |signs: usize| signs | (signs.count_ones() as usize & 1) << 7;
    let signed = |entry: [i8; 8], signs: usize| from_fn(|j| entry[j] * (1 - 2 * (signs >> j & 1) as i8));
    let pair = |entries: [[i8; 4]; 2]| from_fn(|j| entries[j / 4][j % 4]);
    // IQ1 adds a delta of +-1/8 to an entry, so its levels are in eighths.
    let with_delta =
        |index: usize, sign_bit: usize| codebooks::IQ1[index].map(|level| 8 * level + 1 - 2 * sign_bit as i8);
    // `r` is a run's index in the group, and `run` its index in the block. In the next two matches, `_` is IQ3_S.
    let runs: [[i8; 8]; 4] = from_fn(|r| {
        let run = 4 * g + r;
        match encoding {
            Encoding::IQ1_S => with_delta(byte(2 + run) | bits(34 + 2 * g, 3 * r, 3) << 8, bits(34 + 2 * g, 15, 1)),
            Encoding::IQ1_M => with_delta(byte(run) | bits(32, 4 * run, 3) << 8, bits(32, 4 * run + 3, 1)),
            Encoding::IQ2_XXS => {
                signed(codebooks::IQ2_XXS[byte(2 + 8 * g + r)], with_parity(bits(6 + 8 * g, 7 * r, 7)))
            }
            Encoding::IQ2_XS => {
                signed(codebooks::IQ2_XS[bits(2 + 2 * run, 0, 9)], with_parity(bits(2 + 2 * run, 9, 7)))
            }
            Encoding::IQ2_S => signed(codebooks::IQ2_S[byte(2 + run) | bits(66, 2 * run, 2) << 8], byte(34 + run)),
            Encoding::IQ3_XXS => {
                let entries = [2 * run, 2 * run + 1].map(|i| codebooks::IQ3_XXS[byte(2 + i)]);
                signed(pair(entries), with_parity(bits(66 + 4 * g, 7 * r, 7)))
            }
            _ => {
                let entries = [2 * run, 2 * run + 1].map(|i| codebooks::IQ3_S[byte(2 + i) | bits(66, i, 1) << 8]);
                signed(pair(entries), byte(74 + run))
            }
        }
    });
    let (factor, codes) = match encoding {
        Encoding::IQ1_S => (0.125, [bits(34 + 2 * g, 12, 3); 2]),
        Encoding::IQ1_M => (0.125, from_fn(|h| bits(48 + g / 2 * 2, 6 * (g % 2) + 3 * h, 3))),
        Encoding::IQ2_XXS => (0.125, [bits(6 + 8 * g, 28, 4); 2]),
        Encoding::IQ2_XS => (0.125, from_fn(|h| bits(66 + g, 4 * h, 4))),
        Encoding::IQ2_S => (0.125, from_fn(|h| bits(74 + g, 4 * h, 4))),
        Encoding::IQ3_XXS => (0.25, [bits(66 + 4 * g, 28, 4); 2]),
        _ => (1.0, [bits(106, 4 * g, 4); 2]),
    };
    // IQ1_M spreads its f16 scale over the top nibbles of four 16-bit words.
    let scale_bits = match encoding {
        Encoding::IQ1_M => (0..4).map(|i| bits(48 + 2 * i, 12, 4) << (4 * i)).sum(),
        _ => bits(0, 0, 16),
    };
    let unit = f16::from_bits(scale_bits as u16).to_f32_const() * factor;
    let scales = codes.map(|code| unit * f32::from(2 * code as u8 + 1));
    Levels { levels: from_fn(|j| runs[j / 8][j % 8]), scales, minimums: [0.0; 2] }
}

/// `2^(code - 128)`: half of an E8M0 scale, to go with [`FP4_LEVELS`].
#[inline(always)]
fn half_of_e8m0(code: u8) -> f32 {
    // The two smallest results are subnormal, so they set a mantissa bit.
    f32::from_bits(if code < 2 { 1 << (21 + code) } else { u32::from(code - 1) << 23 })
}

/// Half of an unsigned E4M3 scale. As in ggml, NaN counts as zero and the sign bit is ignored.
#[inline(always)]
fn half_of_ue4m3(code: u8) -> f32 {
    // Shifted into an f16, whose exponent bias is larger by 8, the value is 256 times too small.
    if code == 0x7F { 0.0 } else { f16::from_bits(u16::from(code & 0x7F) << 7).to_f32_const() * 128.0 }
}

/// The code of column `col` of a TQ1_0 block. A byte is a fraction of 256 with up to five base-3 digits. The bytes form
/// runs of 32, 16 and 4, and a run's columns are the first digits of all its bytes, then the second, and so on.
#[inline(always)]
fn ternary_digit(block: &[u8], col: usize) -> u8 {
    let (at, digit) = match col {
        0..160 => (col % 32, col / 32),
        160..240 => (32 + col % 16, (col - 160) / 16),
        _ => (48 + col % 4, (col - 240) / 4),
    };
    ((u16::from(block[at].wrapping_mul([1, 3, 9, 27, 81][digit])) * 3) >> 8) as u8
}

pub(super) fn decode(encoding: Encoding, bytes: &[u8], out: &mut [f32]) {
    for (group, out) in out.as_chunks_mut::<32>().0.iter_mut().enumerate() {
        let Levels { levels, scales, minimums } = encoding.levels(bytes, group);
        *out = from_fn(|j| scales[j / 16] * f32::from(levels[j]) - minimums[j / 16]);
    }
}
