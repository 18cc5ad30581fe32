//! A matrix in the checkpoint's own element type.
//!
//! A [`Matrix`] has exactly `rows * cols` elements, stored as one of the three float types ([`DType`]) or in a packed
//! [`Encoding`]. An expert's matrices also carry their biases and their [`Activation`].

use std::{fmt, ops::Range, sync::Arc};

use half::f16;
use serde::{Deserialize, Serialize};

use crate::{
    memory::{FileRange, WeightBytes},
    packed::{BlockScales, Encoding},
};

/// Element type of a stored weight. Stored little-endian, as safetensors does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DType {
    BF16,
    F16,
    F32,
}

impl DType {
    /// Bytes of one element.
    pub const fn size(self) -> usize {
        match self {
            DType::BF16 | DType::F16 => 2,
            DType::F32 => 4,
        }
    }

    /// The name safetensors headers use.
    pub const fn name(self) -> &'static str {
        match self {
            DType::BF16 => "BF16",
            DType::F16 => "F16",
            DType::F32 => "F32",
        }
    }

    /// Converts `bytes` (a whole number of elements) to f32, exactly. `out` holds one value per element.
    // Always inlined, so that the conversion is compiled for the calling kernel's instruction set.
    #[inline(always)]
    pub fn widen(self, bytes: &[u8], out: &mut [f32]) {
        debug_assert_eq!(bytes.len(), out.len() * self.size());
        match self {
            DType::BF16 => {
                for (value, raw) in out.iter_mut().zip(bytes.as_chunks::<2>().0) {
                    *value = f32::from_bits((u16::from_le_bytes(*raw) as u32) << 16);
                }
            }
            DType::F16 => {
                for (value, raw) in out.iter_mut().zip(bytes.as_chunks::<2>().0) {
                    *value = f16::from_le_bytes(*raw).to_f32();
                }
            }
            DType::F32 => {
                for (value, raw) in out.iter_mut().zip(bytes.as_chunks::<4>().0) {
                    *value = f32::from_le_bytes(*raw);
                }
            }
        }
    }
}

impl fmt::Display for DType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The activation of a gated feed-forward block, carried by its gate matrix. It combines the outputs `g` of the gate
/// and `u` of the up projection, both after their biases.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Activation {
    /// `g * sigmoid(g) * u`
    #[default]
    Silu,
    /// `0.5 * g * (1 + tanh(sqrt(2 / pi) * (g + 0.044715 * g^3))) * u`
    GeluTanh,
    /// gpt-oss: with `g = min(g, limit)` and `u = clamp(u, -limit, limit)`, `g * sigmoid(alpha * g) * (u + 1)`.
    ClampedSwiglu { alpha: f32, limit: f32 },
    /// With the same clamps, `g * sigmoid(g) * u`.
    ClampedSilu { limit: f32 },
    /// `max(u, 0)^2`, without a gate.
    Relu2,
}

impl Activation {
    /// Whether the block has a gate projection. Where gate, up and down are passed together, an ungated block has a
    /// gate of zero rows, which only carries the activation.
    pub fn is_gated(self) -> bool {
        self != Self::Relu2
    }
}

/// The bias and activation applied to a matmul's output.
#[derive(Clone, Debug, Default)]
pub(crate) struct Epilogue {
    pub(crate) bias: Option<Arc<[f32]>>,
    pub(crate) activation: Activation,
}

#[derive(Clone, Debug)]
enum Elements {
    Floats(DType),
    /// ggml's blocks, and the global scale that multiplies all their values.
    Blocks(Encoding, f32),
    Fp8(BlockScales),
}

/// A matrix `[rows (out), cols (in)]`, row-major, in the checkpoint's own type: floats, or a packed [`Encoding`].
#[derive(Clone, Debug)]
pub struct Matrix {
    bytes: WeightBytes,
    elements: Elements,
    rows: usize,
    cols: usize,
    row_bytes: usize,
    pub(crate) epilogue: Epilogue,
}

impl Matrix {
    /// `None` unless `bytes` holds exactly `rows * cols` elements.
    pub fn new(bytes: WeightBytes, dtype: DType, rows: usize, cols: usize) -> Option<Self> {
        Self::checked(bytes, Elements::Floats(dtype), rows, cols, cols.checked_mul(dtype.size())?)
    }

    /// A matrix of ggml blocks. `None` unless rows are whole blocks and `bytes` holds exactly `rows` rows. Also `None`
    /// for [`Encoding::FP8`], which needs [`Self::fp8`].
    pub fn packed(bytes: WeightBytes, encoding: Encoding, rows: usize, cols: usize) -> Option<Self> {
        let row_bytes = encoding.row_bytes(cols).filter(|_| encoding != Encoding::FP8)?;
        Self::checked(bytes, Elements::Blocks(encoding, 1.0), rows, cols, row_bytes)
    }

    /// A matrix of E4M3 bytes. `scales` has a factor for each `block` of rows and columns, row-major; the last blocks
    /// may be partial. `None` unless `bytes` and `scales` have the lengths that this implies.
    pub fn fp8(bytes: WeightBytes, rows: usize, cols: usize, scales: Vec<f32>, block: [usize; 2]) -> Option<Self> {
        Self::checked(bytes, Elements::Fp8(BlockScales::new(scales, block, rows, cols)?), rows, cols, cols)
    }

    /// A pseudo-random packed matrix with values of about 0.1 or less, for tests and benchmarks. `None` unless rows are
    /// whole blocks.
    pub fn random(encoding: Encoding, rows: usize, cols: usize, seed: u64) -> Option<Self> {
        let blocks = encoding.row_bytes(cols)?.checked_mul(rows)? / encoding.block_bytes();
        let bytes = encoding.random_blocks(blocks, seed).into();
        if encoding != Encoding::FP8 {
            let scale = if encoding == Encoding::NVFP4 { 0.7 } else { 1.0 };
            return Some(Self::packed(bytes, encoding, rows, cols)?.with_global_scale(scale));
        }
        let scales = (0..rows.div_ceil(128) * cols.div_ceil(128)).map(|block| (5 + block % 7) as f32 * 2e-5);
        Self::fp8(bytes, rows, cols, scales.collect(), [128, 128])
    }

    fn checked(bytes: WeightBytes, elements: Elements, rows: usize, cols: usize, row_bytes: usize) -> Option<Self> {
        let fits = bytes.len() == rows.checked_mul(row_bytes)?;
        fits.then(|| Self { bytes, elements, rows, cols, row_bytes, epilogue: Epilogue::default() })
    }

    #[inline]
    pub fn rows(&self) -> usize {
        self.rows
    }

    #[inline]
    pub fn cols(&self) -> usize {
        self.cols
    }

    /// The element type. A packed matrix reports F32, the type that it decodes to, so check [`Self::encoding`] before
    /// interpreting its bytes.
    #[inline]
    pub fn dtype(&self) -> DType {
        match self.elements {
            Elements::Floats(dtype) => dtype,
            Elements::Blocks(..) | Elements::Fp8(_) => DType::F32,
        }
    }

    /// The encoding of a packed matrix; `None` for floats.
    #[inline]
    pub fn encoding(&self) -> Option<Encoding> {
        match self.elements {
            Elements::Floats(_) => None,
            Elements::Blocks(encoding, _) => Some(encoding),
            Elements::Fp8(_) => Some(Encoding::FP8),
        }
    }

    /// The scales of an FP8 matrix.
    #[inline]
    pub fn scales(&self) -> Option<&BlockScales> {
        match &self.elements {
            Elements::Fp8(scales) => Some(scales),
            Elements::Floats(_) | Elements::Blocks(..) => None,
        }
    }

    /// The factor on all values of ggml blocks, such as NVFP4's per-tensor scale. It is 1 in most matrices. Only for
    /// coel's other crates.
    #[inline]
    pub fn global_scale(&self) -> f32 {
        if let Elements::Blocks(_, scale) = self.elements { scale } else { 1.0 }
    }

    /// Sets the [global scale](Self::global_scale).
    ///
    /// # Panics
    /// Unless the matrix consists of ggml blocks.
    #[must_use]
    pub fn with_global_scale(self, scale: f32) -> Self {
        let Elements::Blocks(encoding, _) = self.elements else { panic!("only ggml blocks have a global scale") };
        Self { elements: Elements::Blocks(encoding, scale), ..self }
    }

    #[inline]
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_slice()
    }

    /// Stored bytes of one row.
    #[inline]
    pub fn row_bytes(&self) -> usize {
        self.row_bytes
    }

    /// The matrix's file range, if it is memory-mapped.
    pub fn place(&self) -> Option<FileRange<'_>> {
        self.bytes.place()
    }

    /// The memory of the matrix.
    pub fn memory(&self) -> &WeightBytes {
        &self.bytes
    }

    /// The stored bytes of rows `range`.
    #[inline]
    pub fn rows_bytes(&self, range: Range<usize>) -> &[u8] {
        &self.bytes.as_slice()[range.start * self.row_bytes..range.end * self.row_bytes]
    }

    /// Rows `range` as a matrix that shares this one's memory, with their part of the bias. `None` if out of bounds.
    pub fn row_range(&self, range: Range<usize>) -> Option<Self> {
        if range.start > range.end || range.end > self.rows {
            return None;
        }
        let bytes = self.bytes.slice(range.start * self.row_bytes..range.end * self.row_bytes)?;
        let elements = match &self.elements {
            Elements::Fp8(scales) => Elements::Fp8(scales.starting_at(range.start)),
            other => other.clone(),
        };
        let bias = self.epilogue.bias.as_ref().map(|bias| bias[range.clone()].into());
        let epilogue = Epilogue { bias, ..self.epilogue };
        Some(Self { bytes, elements, rows: range.len(), epilogue, ..*self })
    }

    /// A copy of the given rows in the given order, in the same encoding and with their part of the bias. `None` if one
    /// is out of bounds.
    pub(crate) fn select_rows(&self, rows: impl IntoIterator<Item = usize>) -> Option<Self> {
        let rows: Vec<usize> = rows.into_iter().map(|row| (row < self.rows).then_some(row)).collect::<Option<_>>()?;
        let bytes = rows.iter().map(|row| self.rows_bytes(*row..row + 1)).collect::<Vec<_>>().concat();
        let elements = match &self.elements {
            Elements::Fp8(scales) => {
                let values = rows.iter().flat_map(|row| scales.of_row(*row)).copied().collect();
                Elements::Fp8(BlockScales::new(values, [1, scales.block()[1]], rows.len(), self.cols)?)
            }
            other => other.clone(),
        };
        let bias = self.epilogue.bias.as_ref().map(|bias| rows.iter().map(|row| bias[*row]).collect());
        let epilogue = Epilogue { bias, ..self.epilogue };
        Some(Self { bytes: bytes.into(), elements, rows: rows.len(), epilogue, ..*self })
    }

    /// The same matrix with its stored bytes in other memory. `None` if the length differs.
    pub fn with_memory(&self, bytes: WeightBytes) -> Option<Self> {
        (bytes.len() == self.bytes.len()).then(|| Self { bytes, ..self.clone() })
    }

    /// An F32 copy with the same values, bias and activation.
    pub fn widened(&self) -> Self {
        let mut row = vec![0.0; self.cols];
        let mut bytes = Vec::with_capacity(self.rows * self.cols * 4);
        for index in 0..self.rows {
            self.widen_row(index, &mut row);
            bytes.extend(row.iter().flat_map(|value| value.to_le_bytes()));
        }
        let elements = Elements::Floats(DType::F32);
        let epilogue = self.epilogue.clone();
        Self { bytes: bytes.into(), elements, row_bytes: self.cols * 4, epilogue, ..*self }
    }

    /// Writes row `row` as f32 into `out` (`cols` values).
    pub fn widen_row(&self, row: usize, out: &mut [f32]) {
        self.widen_columns(row, 0..self.cols, out);
    }

    /// Writes columns `cols` of row `row` as f32 into `out`. In a packed matrix they must be whole blocks.
    // Always inlined, like `DType::widen`.
    #[inline(always)]
    pub fn widen_columns(&self, row: usize, cols: Range<usize>, out: &mut [f32]) {
        let bytes = self.rows_bytes(row..row + 1);
        match &self.elements {
            Elements::Floats(dtype) => dtype.widen(&bytes[cols.start * dtype.size()..cols.end * dtype.size()], out),
            Elements::Blocks(encoding, scale) => {
                let [start, end] = [cols.start, cols.end].map(|col| encoding.row_bytes(col).expect("whole blocks"));
                encoding.decode(&bytes[start..end], out);
                if *scale != 1.0 {
                    out.iter_mut().for_each(|value| *value *= scale);
                }
            }
            Elements::Fp8(scales) => scales.decode(row, bytes, cols, out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn widening_is_exact() {
        let mut out = [0.0; 2];
        let raw: Vec<u8> = [1.5f32, -0.0].iter().flat_map(|v| half::bf16::from_f32(*v).to_le_bytes()).collect();
        DType::BF16.widen(&raw, &mut out);
        assert_eq!(out.map(f32::to_bits), [1.5f32, -0.0].map(f32::to_bits));
        let raw: Vec<u8> = [0.25f32, 65504.0].iter().flat_map(|v| f16::from_f32(*v).to_le_bytes()).collect();
        DType::F16.widen(&raw, &mut out);
        assert_eq!(out, [0.25, 65504.0]);
    }

    #[test]
    fn matrix_length_must_match_its_shape() {
        assert!(Matrix::new(vec![0; 12].into(), DType::BF16, 2, 3).is_some());
        assert!(Matrix::new(vec![0; 11].into(), DType::BF16, 2, 3).is_none());
        assert!(Matrix::new(Vec::new().into(), DType::F32, usize::MAX, 2).is_none());
    }
}
