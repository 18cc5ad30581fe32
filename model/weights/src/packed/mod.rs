//! Quantized encodings of checkpoints: ggml's block types and block FP8.
//!
//! A packed matrix keeps the bytes of its source: rows in order, each a sequence of blocks. [`Encoding`] gives the
//! sizes of a block and decodes it to exactly the values that the format defines. Nothing here quantizes.

use std::fmt;

pub use self::{
    fp8::BlockScales,
    ggml::{FP4_LEVELS, IQ4_LEVELS, Levels},
};

pub mod codebooks;
mod fp8;
mod ggml;
mod sample;
#[cfg(test)]
mod tests;

/// The storage format of a quantized matrix.
#[allow(non_camel_case_types)] // The names that users see on files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Encoding {
    Q4_0,
    Q4_1,
    Q5_0,
    Q5_1,
    Q8_0,
    Q2_K,
    Q3_K,
    Q4_K,
    Q5_K,
    Q6_K,
    IQ4_NL,
    IQ4_XS,
    /// In ggml's layout: an E8M0 scale, then 16 bytes with columns `j` and `j + 16` in the low and high nibble of byte
    /// `j`.
    MXFP4,
    /// One E4M3 byte per element. The matrix holds its [`BlockScales`] separately.
    FP8,
    IQ1_S,
    IQ1_M,
    IQ2_XXS,
    IQ2_XS,
    IQ2_S,
    IQ3_XXS,
    IQ3_S,
    Q1_0,
    Q2_0,
    TQ1_0,
    TQ2_0,
    /// In ggml's layout: four unsigned E4M3 scales, then 8 bytes for each of them with columns `j` and `j + 8` in byte
    /// `j`. The matrix holds the tensor's global scale separately.
    NVFP4,
}

/// One row of the table of encodings.
struct Row {
    name: &'static str,
    ggml_type: Option<u32>,
    block_cols: usize,
    block_bytes: usize,
}

impl Encoding {
    pub const ALL: &[Self] = &[
        Self::Q4_0,
        Self::Q4_1,
        Self::Q5_0,
        Self::Q5_1,
        Self::Q8_0,
        Self::Q2_K,
        Self::Q3_K,
        Self::Q4_K,
        Self::Q5_K,
        Self::Q6_K,
        Self::IQ4_NL,
        Self::IQ4_XS,
        Self::MXFP4,
        Self::FP8,
        Self::IQ1_S,
        Self::IQ1_M,
        Self::IQ2_XXS,
        Self::IQ2_XS,
        Self::IQ2_S,
        Self::IQ3_XXS,
        Self::IQ3_S,
        Self::Q1_0,
        Self::Q2_0,
        Self::TQ1_0,
        Self::TQ2_0,
        Self::NVFP4,
    ];

    #[inline]
    const fn row(self) -> Row {
        let (name, ggml_type, block_cols, block_bytes) = match self {
            Self::Q4_0 => ("Q4_0", Some(2), 32, 18),
            Self::Q4_1 => ("Q4_1", Some(3), 32, 20),
            Self::Q5_0 => ("Q5_0", Some(6), 32, 22),
            Self::Q5_1 => ("Q5_1", Some(7), 32, 24),
            Self::Q8_0 => ("Q8_0", Some(8), 32, 34),
            Self::Q2_K => ("Q2_K", Some(10), 256, 84),
            Self::Q3_K => ("Q3_K", Some(11), 256, 110),
            Self::Q4_K => ("Q4_K", Some(12), 256, 144),
            Self::Q5_K => ("Q5_K", Some(13), 256, 176),
            Self::Q6_K => ("Q6_K", Some(14), 256, 210),
            Self::IQ4_NL => ("IQ4_NL", Some(20), 32, 18),
            Self::IQ4_XS => ("IQ4_XS", Some(23), 256, 136),
            Self::MXFP4 => ("MXFP4", Some(39), 32, 17),
            Self::FP8 => ("FP8", None, 1, 1),
            Self::IQ1_S => ("IQ1_S", Some(19), 256, 50),
            Self::IQ1_M => ("IQ1_M", Some(29), 256, 56),
            Self::IQ2_XXS => ("IQ2_XXS", Some(16), 256, 66),
            Self::IQ2_XS => ("IQ2_XS", Some(17), 256, 74),
            Self::IQ2_S => ("IQ2_S", Some(22), 256, 82),
            Self::IQ3_XXS => ("IQ3_XXS", Some(18), 256, 98),
            Self::IQ3_S => ("IQ3_S", Some(21), 256, 110),
            Self::Q1_0 => ("Q1_0", Some(41), 128, 18),
            Self::Q2_0 => ("Q2_0", Some(42), 64, 18),
            Self::TQ1_0 => ("TQ1_0", Some(34), 256, 54),
            Self::TQ2_0 => ("TQ2_0", Some(35), 256, 66),
            Self::NVFP4 => ("NVFP4", Some(40), 64, 36),
        };
        Row { name, ggml_type, block_cols, block_bytes }
    }

    pub const fn name(self) -> &'static str {
        self.row().name
    }

    /// The inverse of [`Self::name`].
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|encoding| encoding.name() == name)
    }

    /// The type's number in a GGUF file.
    pub(crate) const fn ggml_type(self) -> Option<u32> {
        self.row().ggml_type
    }

    /// `None` for float types and for block types that coel cannot decode.
    pub(crate) fn from_ggml_type(number: u32) -> Option<Self> {
        Self::ALL.iter().copied().find(|encoding| encoding.ggml_type() == Some(number))
    }

    /// Elements in one block.
    #[inline]
    pub const fn block_cols(self) -> usize {
        self.row().block_cols
    }

    /// Bytes of one block.
    #[inline]
    pub const fn block_bytes(self) -> usize {
        self.row().block_bytes
    }

    /// Bytes of a row of `cols` elements; `None` if that is not a whole number of blocks, or overflows.
    #[inline]
    pub const fn row_bytes(self, cols: usize) -> Option<usize> {
        if !cols.is_multiple_of(self.block_cols()) {
            return None;
        }
        (cols / self.block_cols()).checked_mul(self.block_bytes())
    }

    /// Whether kernels multiply this encoding with int8 activations. FP8 is multiplied with f32 activations.
    #[inline]
    pub const fn has_integer_kernel(self) -> bool {
        !matches!(self, Self::FP8)
    }

    pub(crate) const fn has_codebook(self) -> bool {
        use Encoding::*;
        matches!(self, IQ1_S | IQ1_M | IQ2_XXS | IQ2_XS | IQ2_S | IQ3_XXS | IQ3_S)
    }

    /// Decodes `bytes`, a whole number of blocks, into `out`. Scales outside the blocks are not applied.
    ///
    /// # Panics
    /// If `out` does not have one value for each element of `bytes`.
    pub fn decode(self, bytes: &[u8], out: &mut [f32]) {
        assert_eq!(self.row_bytes(out.len()), Some(bytes.len()));
        match self {
            Self::FP8 => fp8::decode(bytes, 1.0, out),
            _ => ggml::decode(self, bytes, out),
        }
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
