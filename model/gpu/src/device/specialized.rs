//! The common block types, for which the matmul kernels are compiled one type at a time on CUDA.
//!
//! A specialized kernel shares its decoder with the portable one, and adds in the same order. Its encoding and block
//! size are constants, so the other types' branches, the divisions and most of the shifts disappear.

use coel_weights::packed::{FP4_LEVELS, IQ4_LEVELS};
use cubecl::{intrinsic, prelude::*};

use super::blocks::{HALF_SCALES, IQ4_XS, MXFP4, Q4_0, Q4_K, Q5_0, Q5_K, Q6_K, Q8_0, SPAN};
use super::dot::cuda_permute;

/// A block type that has kernels of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Common {
    name: &'static str,
    pub encoding: usize,
    pub block_bytes: usize,
    pub block_groups: usize,
}

const COMMON: [Common; 8] = [
    Common { name: "Q4_0", encoding: Q4_0, block_bytes: 18, block_groups: 1 },
    Common { name: "Q5_0", encoding: Q5_0, block_bytes: 22, block_groups: 1 },
    Common { name: "Q8_0", encoding: Q8_0, block_bytes: 34, block_groups: 1 },
    Common { name: "MXFP4", encoding: MXFP4, block_bytes: 17, block_groups: 1 },
    Common { name: "Q4_K", encoding: Q4_K, block_bytes: 144, block_groups: SPAN },
    Common { name: "Q5_K", encoding: Q5_K, block_bytes: 176, block_groups: SPAN },
    Common { name: "Q6_K", encoding: Q6_K, block_bytes: 210, block_groups: SPAN },
    Common { name: "IQ4_XS", encoding: IQ4_XS, block_bytes: 136, block_groups: SPAN },
];

impl Common {
    pub fn of(encoding: usize) -> Option<Self> {
        COMMON.into_iter().find(|common| common.encoding == encoding)
    }

    pub fn span_bytes(self) -> usize {
        SPAN / self.block_groups * self.block_bytes
    }

    /// Every block starts at a multiple of so many bytes, up to 16.
    pub fn alignment(self) -> usize {
        1 << self.block_bytes.trailing_zeros().min(4)
    }

    /// The most 16-byte quads that `spans` consecutive spans touch.
    pub fn quads(self, spans: usize) -> usize {
        (16 - self.alignment() + spans * self.span_bytes()).div_ceil(16)
    }

    /// The words of shared memory for `spans` consecutive spans, and for the word after them, which an unaligned read
    /// touches. An odd number of quads avoids bank conflicts.
    pub fn held_words(self, spans: usize) -> usize {
        let spare_quads = usize::from(self.alignment() < 4);
        4 * ((self.quads(spans) + spare_quads) | 1)
    }

    /// Whether each half of a group has its own scale.
    pub fn has_half_scales(self) -> bool {
        (HALF_SCALES >> self.encoding) & 1 != 0
    }

    /// The sixteen levels of MXFP4 or IQ4_XS, four in a word.
    pub fn nibble_levels(self) -> [u32; 4] {
        let levels = if self.encoding == MXFP4 { FP4_LEVELS } else { IQ4_LEVELS };
        std::array::from_fn(|word| {
            u32::from_le_bytes(std::array::from_fn(|byte| levels[4 * word + byte].cast_unsigned()))
        })
    }

    /// Whether the offset of a group may be other than zero.
    pub fn has_offset(self) -> bool {
        matches!(self.encoding, Q4_K | Q5_K)
    }
}

/// Which block types a kernel is compiled for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Decoder {
    /// All of them, as the descriptor table says at run time.
    Portable,
    Specialized(Common),
}

impl Decoder {
    pub fn is_specialized(self) -> bool {
        self != Self::Portable
    }

    pub fn may_have_offset(self) -> bool {
        !self.is_specialized() || self.common().has_offset()
    }

    /// The type of a specialized decoder.
    pub fn common(self) -> Common {
        match self {
            Self::Specialized(common) => common,
            Self::Portable => panic!("the portable decoder has no single type"),
        }
    }

    /// Every block is known to start at a multiple of so many bytes, up to 16.
    pub fn alignment(self) -> usize {
        match self {
            Self::Specialized(common) => common.alignment(),
            Self::Portable => 1,
        }
    }
}

/// The set of `encodings`, for [`is_among`].
pub const fn set(mut encodings: &[usize]) -> u32 {
    let mut bits = 0;
    while let [first, rest @ ..] = encodings {
        bits |= 1 << *first;
        encodings = rest;
    }
    bits
}

#[cube]
fn has_bit(bits: u32, index: usize) -> bool {
    (bits >> index as u32) & 1u32 != 0u32
}

/// Whether `encoding` is in a [`set`]. With a specialized decoder this is a constant, and a branch that is not taken
/// generates no source.
#[cube]
#[allow(unused_variables)] // Only the macro expansion reads the arguments.
pub fn is_among(encoding: usize, #[comptime] encodings: u32, #[comptime] decoder: Decoder) -> bool {
    intrinsic!(|scope| match decoder {
        Decoder::Portable => has_bit::expand(scope, encodings.into(), encoding),
        Decoder::Specialized(common) => ((encodings >> common.encoding) & 1 != 0).into(),
    })
}

/// Like [`is_among`], for one encoding.
#[cube]
pub fn is(encoding: usize, #[comptime] expected: usize, #[comptime] decoder: Decoder) -> bool {
    is_among(encoding, comptime!(set(&[expected])), decoder)
}

/// Names the type in a comment of the generated source, where `tests/cuda/instructions.py` looks for it.
#[cube]
#[allow(unused_variables)] // Only the macro expansion reads the argument.
pub fn announce(#[comptime] common: Common) {
    intrinsic!(|scope| cube_comment::expand(scope, &format!("specialized for {}", common.name)))
}

/// Like [`look_up_nibbles`](super::codebook::look_up_nibbles) for `count` words, with the `table` in registers.
#[cube]
pub fn select_nibbles(
    nibbles: &Array<u32>,
    levels: &mut Array<u32>,
    #[comptime] count: usize,
    #[comptime] table: [u32; 4],
) {
    #[unroll]
    for index in 0..count {
        // A nibble's low bits select a level in each half of the table, and its top bit selects the half.
        let within = nibbles[index] & 0x7777_7777u32;
        let halves = ((nibbles[index] >> 1u32) & 0x4444_4444u32) | 0x3210_3210u32;
        let mut found = Array::<u32>::new(2usize);
        #[unroll]
        for part in 0..2usize {
            let selectors = within >> comptime!(16 * part as u32);
            let front = cuda_permute(comptime!(table[0]), comptime!(table[1]), selectors);
            let back = cuda_permute(comptime!(table[2]), comptime!(table[3]), selectors);
            found[part] = cuda_permute(front, back, halves >> comptime!(16 * part as u32));
        }
        levels[index] = cuda_permute(found[0usize], found[1usize], 0x6420u32);
        levels[comptime!(index + count)] = cuda_permute(found[0usize], found[1usize], 0x7531u32);
    }
}

#[cfg(test)]
mod tests {
    use coel_weights::{packed::Encoding, slices::GROUP};

    use super::*;

    #[test]
    fn block_sizes_are_those_of_the_file_format() {
        for common in COMMON {
            let encoding = Encoding::ALL.iter().find(|encoding| encoding.to_string() == common.name).unwrap();
            assert_eq!(common.block_bytes, encoding.block_bytes(), "{encoding}");
            assert_eq!(common.block_groups * GROUP, encoding.block_cols(), "{encoding}");
        }
    }
}
