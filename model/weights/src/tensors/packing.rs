//! Storage of quantized tensors in safetensors files.
//!
//! | source | stored as |
//! |---|---|
//! | ggml blocks, in blobs and exported folders | `NAME@Q4_K`: U8, with a row's bytes as the last dimension |
//! | their global scale, if any | `NAME_global_scale`: one float |
//! | block FP8 | `NAME`: F8_E4M3, and `NAME_scale_inv`: one float or F8_E8M0 per block |
//! | MXFP4 | `NAME_blocks`: U8 `[.., cols / 32, 16]`, and `NAME_scales`: U8 `[.., cols / 32]` |
//! | DeepSeek's MXFP4 | `NAME`: I8 `[.., cols / 2]`, and `NAME_scale_inv`: F8_E8M0 `[.., cols / 32]` |
//! | compressed-tensors int4 | `NAME_packed`: I32 `[.., cols / 8]`, and `NAME_scale`: BF16 or F16 `[.., cols / 32]` |
//! | a hashed router's table | `NAME`: I64 or I32; in blobs the latter is `NAME@I32` |
//!
//! Names without `@` are published forms. [`Tensors`] lists each under `NAME` with its logical shape. It keeps the
//! scales under their own name, because they may come from another shard, but does not list them.

use half::{f16, vec::HalfFloatVecExt};
use safetensors::{Dtype, tensor::Metadata};

use super::{TensorView, Tensors};
use crate::{
    error::LoadError,
    matrix::{DType, Matrix},
    packed::Encoding,
};

pub(crate) const GLOBAL_SCALE: &str = "_global_scale";
const FP8_SCALES: &str = "_scale_inv";
const MXFP4_VALUES: &str = "_blocks";
const MXFP4_SCALES: &str = "_scales";
const INT4_VALUES: &str = "_packed";
const INT4_SCALES: &str = "_scale";
/// Name suffix of an I32 tensor. A part records only byte lengths, which cannot tell I32 from F32.
const I32_MARK: &str = "@I32";
/// Elements of an MXFP4 or int4 block.
const MXFP4_BLOCK: usize = 32;

/// The storage form of a tensor that is neither floats nor slices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Packing {
    /// ggml's blocks, which contain their scales, except for an optional global one.
    Blocks(Encoding),
    Fp8,
    /// MXFP4 values, with two consecutive values per byte.
    Mxfp4,
    /// The scales of MXFP4, one byte each.
    Exponents,
    /// The bytes of `Mxfp4` in DeepSeek's names and types.
    Fp4,
    /// The bytes of `Exponents` in DeepSeek's names and types. They may scale FP8 too.
    E8m0,
    /// Integers from -8 to 7, stored plus 8, with two consecutive values per byte.
    Int4,
    /// Indices of experts, which decode to floats exactly.
    I32,
    I64,
}

impl Packing {
    /// The packing, plain name and logical shape of a tensor in a header; `None` if it is not packed in a known way.
    pub fn of_stored<'a>(name: &'a str, dtype: Dtype, shape: &[usize]) -> Option<(Self, &'a str, Vec<usize>)> {
        // The logical shape, if each row is stored as `units` bytes, words or blocks of `unit_cols` columns each.
        let with_cols =
            |outer: &[usize], units: usize, unit_cols: usize| Some([outer, &[units.checked_mul(unit_cols)?]].concat());
        if shape.is_empty() || shape.contains(&0) {
            return None;
        }
        // Only a hashed router's table holds plain integers.
        let unmarked = name.strip_suffix(I32_MARK).unwrap_or(name);
        let router_table = unmarked.ends_with(".tid2eid").then_some(unmarked);
        match (dtype, Self::of_name(name), shape) {
            (Dtype::I32, None, _) => Some((Self::I32, router_table?, shape.to_vec())),
            (Dtype::I64, None, _) => Some((Self::I64, router_table?, shape.to_vec())),
            (Dtype::F8_E8M0, None, _) if name.ends_with(FP8_SCALES) => Some((Self::E8m0, name, shape.to_vec())),
            (Dtype::I8, None, [rows, bytes]) if name.contains(".mlp.experts.") && bytes.is_multiple_of(16) => {
                Some((Self::Fp4, name, with_cols(&[*rows], *bytes, 2)?))
            }
            (Dtype::I32, Some((Self::Int4, plain)), [rows, words]) if words.is_multiple_of(4) => {
                Some((Self::Int4, plain, with_cols(&[*rows], *words, 8)?))
            }
            (Dtype::F8_E4M3, None, [_, _, ..]) => Some((Self::Fp8, name, shape.to_vec())),
            (Dtype::U8, Some((packing @ Self::Blocks(encoding), plain)), [outer @ .., bytes]) => {
                let blocks = bytes.is_multiple_of(encoding.block_bytes()).then(|| bytes / encoding.block_bytes())?;
                Some((packing, plain, with_cols(outer, blocks, encoding.block_cols())?))
            }
            (Dtype::U8, Some((Self::Mxfp4, plain)), [outer @ .., blocks, 16]) => {
                Some((Self::Mxfp4, plain, with_cols(outer, *blocks, MXFP4_BLOCK)?))
            }
            (Dtype::U8, Some((Self::Exponents, _)), _) => Some((Self::Exponents, name, shape.to_vec())),
            _ => None,
        }
    }

    /// The packing and plain name of a part's tensor, from its stored name and its length; `None` for F32.
    pub fn of_range(stored: &str, elements: u64, bytes: u64) -> Option<(Self, &str)> {
        let has_bits = |bits: u128| u128::from(elements) * bits == u128::from(bytes) * 8;
        if has_bits(32) {
            return stored.strip_suffix(I32_MARK).map(|plain| (Self::I32, plain));
        }
        let eight_bit = if stored.ends_with(FP8_SCALES) { Self::E8m0 } else { Self::Fp8 };
        let by_size = [(4, Self::Fp4), (8, eight_bit), (64, Self::I64)].into_iter().find(|(bits, _)| has_bits(*bits));
        Self::of_name(stored).or(by_size.map(|(_, packing)| (packing, stored)))
    }

    /// The packing and plain name that a stored name implies. FP8 cannot be recognized by name.
    fn of_name(stored: &str) -> Option<(Self, &str)> {
        if let Some((plain, encoding)) = stored.rsplit_once('@') {
            let encoding = Encoding::from_name(encoding).filter(|encoding| encoding.ggml_type().is_some())?;
            return Some((Self::Blocks(encoding), plain));
        }
        if let Some(plain) = stored.strip_suffix(MXFP4_VALUES) {
            return Some((Self::Mxfp4, plain));
        }
        if let Some(plain) = stored.strip_suffix(INT4_VALUES) {
            return Some((Self::Int4, plain));
        }
        stored.ends_with(MXFP4_SCALES).then_some((Self::Exponents, stored))
    }

    pub fn stored_name(self, plain: &str) -> String {
        match self {
            Self::Blocks(encoding) => format!("{plain}@{encoding}"),
            Self::Mxfp4 => format!("{plain}{MXFP4_VALUES}"),
            Self::Int4 => format!("{plain}{INT4_VALUES}"),
            Self::I32 => format!("{plain}{I32_MARK}"),
            Self::Fp8 | Self::Exponents | Self::Fp4 | Self::E8m0 | Self::I64 => plain.to_owned(),
        }
    }

    /// The type in a header.
    pub fn stored_dtype(self) -> &'static str {
        match self {
            Self::Blocks(_) | Self::Mxfp4 | Self::Exponents => "U8",
            Self::Fp8 => "F8_E4M3",
            Self::E8m0 => "F8_E8M0",
            Self::Fp4 => "I8",
            Self::Int4 | Self::I32 => "I32",
            Self::I64 => "I64",
        }
    }

    /// Bytes per element of [`Self::stored_dtype`].
    pub fn stored_size(self) -> usize {
        match self {
            Self::Int4 | Self::I32 => 4,
            Self::I64 => 8,
            _ => 1,
        }
    }

    /// Whether the tensor holds expert indices. Such a tensor does not count as quantized.
    pub fn is_integers(self) -> bool {
        matches!(self, Self::I32 | Self::I64)
    }

    /// The shape in a header of a tensor whose rows are whole blocks.
    pub fn stored_shape(self, shape: &[usize]) -> Vec<usize> {
        match (self, shape) {
            (Self::Blocks(encoding), [outer @ .., cols]) => {
                [outer, &[cols / encoding.block_cols() * encoding.block_bytes()]].concat()
            }
            (Self::Mxfp4, [outer @ .., cols]) => [outer, &[cols / MXFP4_BLOCK, MXFP4_BLOCK / 2]].concat(),
            (Self::Fp4, [outer @ .., cols]) => [outer, &[cols / 2]].concat(),
            (Self::Int4, [outer @ .., cols]) => [outer, &[cols / 8]].concat(),
            _ => shape.to_vec(),
        }
    }

    /// The name of the tensor with the scales of `plain`, if they can be separate.
    pub fn scales_name(self, plain: &str) -> Option<String> {
        match self {
            Self::Fp8 | Self::Fp4 => Some(format!("{plain}{FP8_SCALES}")),
            Self::Mxfp4 => Some(format!("{plain}{MXFP4_SCALES}")),
            Self::Int4 => Some(format!("{plain}{INT4_SCALES}")),
            Self::Blocks(_) => Some(format!("{plain}{GLOBAL_SCALE}")),
            Self::Exponents | Self::E8m0 | Self::I32 | Self::I64 => None,
        }
    }

    /// The encoding of the matrix that is made from it; `None` for scales and indices.
    pub fn encoding(self) -> Option<Encoding> {
        match self {
            Self::Blocks(encoding) => Some(encoding),
            Self::Fp8 => Some(Encoding::FP8),
            Self::Mxfp4 | Self::Fp4 => Some(Encoding::MXFP4),
            Self::Int4 => Some(Encoding::Q4_0),
            Self::Exponents | Self::E8m0 | Self::I32 | Self::I64 => None,
        }
    }
}

/// The separate scales of a tensor.
pub(super) struct Scales<'a> {
    pub name: String,
    pub view: &'a TensorView,
    /// Rows and columns that share a scale.
    pub block: [usize; 2],
}

impl Tensors {
    /// Whether `name` holds the scales of another of these tensors.
    pub(super) fn is_scales(&self, name: &str) -> bool {
        let ends = [FP8_SCALES, MXFP4_SCALES, INT4_SCALES, GLOBAL_SCALE];
        let mut scaled = ends.into_iter().filter_map(|end| name.strip_suffix(end));
        scaled.any(|of| self.scales_name(of).is_some_and(|scales| scales == name))
    }

    /// The separate scales of `name`, checked against its shape; `None` if it has none.
    ///
    /// A blob does not record FP8's block size. Block sides are powers of two, so the shapes of the values and the
    /// scales determine it.
    pub(super) fn scales(&self, name: &str) -> Result<Option<Scales<'_>>, LoadError> {
        let (Some(packing), Some(values)) = (self.packing(name), self.get(name)) else { return Ok(None) };
        let Some(scales) = self.scales_name(name) else { return Ok(None) };
        let view = self.get(&scales).ok_or_else(|| self.missing(&scales))?;
        let (fits, accepted) = match (packing, self.packing(&scales)) {
            (Packing::Mxfp4, found) => (found == Some(Packing::Exponents), "U8"),
            (Packing::Fp4, found) | (Packing::Fp8, found @ Some(_)) => (found == Some(Packing::E8m0), "F8_E8M0"),
            (Packing::Int4, _) => (view.element != super::ElementType::Weight(DType::F32), "BF16 and F16"),
            (_, found) => (found.is_none(), "BF16, F16 and F32"),
        };
        if !fits || !matches!(view.element, super::ElementType::Weight(_)) {
            return Err(self.wrong_type(&scales, view, accepted));
        }
        let implied = implied_block(&values.shape, &view.shape);
        let block = match packing {
            // A global scale: its one block covers any tensor.
            Packing::Blocks(_) => (view.shape == [1]).then_some([usize::MAX; 2]),
            Packing::Fp8 => implied,
            _ => implied.filter(|block| *block == [1, MXFP4_BLOCK]),
        };
        match block {
            Some(block) => Ok(Some(Scales { name: scales, view, block })),
            None => {
                let found = &view.shape;
                let shape = &values.shape;
                let why =
                    format!("tensor {scales} has shape {found:?}, which does not scale {name} of shape {shape:?}");
                Err(LoadError::invalid(&self.sources[view.source], why))
            }
        }
    }

    /// Checks that `name` has its scales if they are separate, and that FP8's are for the `block` of `config.json`.
    pub(crate) fn check_scales(&self, name: &str, block: Option<[usize; 2]>) -> Result<(), LoadError> {
        let (Some(scales), Some(block), Some(Packing::Fp8)) = (self.scales(name)?, block, self.packing(name)) else {
            return Ok(());
        };
        // A block side that exceeds the tensor's side counts as that side.
        let mut sides = self.entries[name].shape.iter().rev().zip(block.iter().zip(scales.block).rev());
        if sides.all(|(side, (stated, found))| *stated.min(side) == found.min(*side)) {
            return Ok(());
        }
        let why = format!(
            "tensor {} has shape {:?}, which does not fit weight_block_size {block:?}; its sides must be powers of two",
            scales.name, scales.view.shape
        );
        Err(LoadError::invalid(&self.sources[scales.view.source], why))
    }

    /// The packed tensor `name` as a matrix. MXFP4 and int4 are copied into ggml's layout; other weights stay in place.
    pub(super) fn packed_matrix(
        &self,
        name: &str,
        view: &TensorView,
        rows: usize,
        cols: usize,
    ) -> Result<Matrix, LoadError> {
        let bytes = view.bytes.as_slice();
        let matrix = match (self.packing(name), self.scales(name)?) {
            (Some(Packing::Blocks(encoding)), scales) => {
                let scale = scales.map_or(Ok(1.0), |scales| self.floats(&scales.name).map(|(_, values)| values[0]))?;
                Matrix::packed(view.bytes.clone(), encoding, rows, cols).map(|matrix| matrix.with_global_scale(scale))
            }
            (Some(Packing::Fp8), Some(scales)) if view.shape.len() == 2 => {
                let (_, floats) = self.floats(&scales.name)?;
                Matrix::fp8(view.bytes.clone(), rows, cols, floats, scales.block)
            }
            (Some(packing @ (Packing::Mxfp4 | Packing::Fp4 | Packing::Int4)), Some(scales)) => {
                let (blocks, encoding) = match packing {
                    Packing::Int4 => (nibble_blocks(bytes, &self.half_scales(&scales)?), Encoding::Q4_0),
                    _ => (nibble_blocks(bytes, scales.view.bytes.as_slice().as_chunks::<1>().0), Encoding::MXFP4),
                };
                for copied in [view, scales.view] {
                    copied.intact()?;
                    copied.release();
                }
                Matrix::packed(blocks.into(), encoding, rows, cols)
            }
            // E8M0 is a bare f32 exponent. 0 stands for 2^-127, which is subnormal in f32.
            (Some(Packing::E8m0), _) => decoded(bytes, rows, cols, |[exponent]| match exponent {
                0 => f32::MIN_POSITIVE / 2.0,
                u8::MAX => f32::NAN,
                _ => f32::from_bits(u32::from(exponent) << 23),
            }),
            (Some(Packing::I32), _) => decoded(bytes, rows, cols, |raw| i32::from_le_bytes(raw) as f32),
            (Some(Packing::I64), _) => decoded(bytes, rows, cols, |raw| i64::from_le_bytes(raw) as f32),
            _ => None,
        };
        matrix.ok_or_else(|| self.wrong_type(name, view, "BF16, F16 and F32 there"))
    }

    /// Converts int4's scales to Q4_0's F16. A BF16 scale of at least 2^-17 converts exactly, a smaller one changes by
    /// at most 2^-25, and one above 65504 becomes infinite. No value is refused here, because an expert on disk is
    /// validated without being read.
    fn half_scales(&self, scales: &Scales) -> Result<Vec<[u8; 2]>, LoadError> {
        let (_, floats) = self.floats(&scales.name)?;
        Ok(Vec::<f16>::from_f32_slice(&floats).into_iter().map(f16::to_le_bytes).collect())
    }
}

/// The rows and columns per scale, as powers of two, for values and scales of these shapes. `None` if none fit.
fn implied_block(values: &[usize], scales: &[usize]) -> Option<[usize; 2]> {
    let side = |length: usize, count: usize| {
        let side = length.div_ceil(count.max(1)).checked_next_power_of_two()?;
        (length.div_ceil(side) == count).then_some(side)
    };
    match (values, scales) {
        ([outer @ .., rows, cols], [scales_outer @ .., scale_rows, scale_cols]) if outer == scales_outer => {
            side(*rows, *scale_rows).zip(side(*cols, *scale_cols)).map(<[usize; 2]>::from)
        }
        _ => None,
    }
}

/// An F32 matrix of elements that have `N` bytes each.
fn decoded<const N: usize>(bytes: &[u8], rows: usize, cols: usize, decode: fn([u8; N]) -> f32) -> Option<Matrix> {
    let floats: Vec<u8> = bytes.as_chunks().0.iter().flat_map(|raw| decode(*raw).to_le_bytes()).collect();
    Matrix::new(floats.into(), DType::F32, rows, cols)
}

/// Names the first tensor that a file of `file_bytes` bytes, whose data begins at `start`, does not hold in full.
/// `None` if it holds them all, or has no quantized tensor: such files are reported as [`LoadError::Length`].
pub(super) fn truncation(metadata: &Metadata, start: u64, file_bytes: u64) -> Option<String> {
    let tensors = metadata.tensors();
    let has_packed = tensors.iter().any(|(name, info)| Packing::of_stored(name, info.dtype, &info.shape).is_some());
    if !has_packed {
        return None;
    }
    let ends = tensors.iter().map(|(name, info)| (start.saturating_add(info.data_offsets.1 as u64), name));
    let (end, name) = ends.filter(|(end, _)| *end > file_bytes).min()?;
    Some(format!(
        "the file is truncated: tensor {name} ends at byte {end}, but the file has {file_bytes}; fetch it again"
    ))
}

/// Joins 4-bit values and their scales into ggml's blocks: the scale, then elements `j` and `j + 16` in byte `j`.
fn nibble_blocks<const N: usize>(values: &[u8], scales: &[[u8; N]]) -> Vec<u8> {
    let mut blocks = vec![0; (N + 16) * scales.len()];
    for ((block, values), scale) in blocks.chunks_exact_mut(N + 16).zip(values.as_chunks::<16>().0).zip(scales) {
        block[..N].copy_from_slice(scale);
        for pair in 0..8 {
            let (low, high) = (values[pair], values[pair + 8]);
            block[N + 2 * pair] = low & 0x0F | high << 4;
            block[N + 1 + 2 * pair] = low >> 4 | high & 0xF0;
        }
    }
    blocks
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        layout::TensorSpec,
        parts::{Entry, frame},
        slices::Precision,
    };

    fn file(tensors: &[(&str, &'static str, &[usize], Vec<u8>)]) -> Result<Tensors, LoadError> {
        let entries = tensors.iter().map(|(name, dtype, shape, bytes)| Entry {
            name,
            dtype,
            shape: shape.to_vec(),
            bytes: bytes.len() as u64,
        });
        let mut bytes = frame(None, &entries.collect::<Vec<_>>());
        bytes.extend(tensors.iter().flat_map(|tensor| &tensor.3));
        Tensors::parse(bytes.into(), "shard")
    }

    fn floats(values: impl IntoIterator<Item = f32>) -> Vec<u8> {
        values.into_iter().flat_map(f32::to_le_bytes).collect()
    }

    fn spec(name: &str, shape: &[usize]) -> TensorSpec {
        TensorSpec { name: name.into(), shape: shape.into() }
    }

    /// 1.0 in E4M3.
    const ONE: u8 = 0x38;

    #[test]
    fn fp8_finds_its_scales_in_another_shard_and_has_partial_blocks() {
        let values = file(&[("w", "F8_E4M3", &[3, 96], vec![ONE; 288])]).unwrap();
        assert_eq!(values.floats("w").unwrap_err().to_string(), "shard: tensor w_scale_inv is missing");
        let scales = file(&[("w_scale_inv", "F32", &[2, 2], floats([1.0, 2.0, 3.0, 4.0]))]).unwrap();
        let tensors = Tensors::merge([values, scales]).unwrap().select(["w"]);
        assert_eq!((tensors.len(), tensors.data_bytes()), (1, 288 + 16));
        let row = |first: f32, second: f32| [vec![first; 64], vec![second; 32]].concat();
        assert_eq!(tensors.floats("w").unwrap().1, [row(1.0, 2.0), row(1.0, 2.0), row(3.0, 4.0)].concat());

        tensors.check_scales("w", Some([2, 64])).unwrap();
        // Blocks of 48 columns would give the same number of scales, but 48 is not a power of two.
        let message = tensors.check_scales("w", Some([2, 48])).unwrap_err().to_string();
        assert!(message.contains("tensor w_scale_inv") && message.contains("[2, 48]"), "{message}");

        let sliced = tensors.sliced(Precision::Q8).unwrap();
        assert_eq!((sliced.len(), sliced.is_packed(), sliced.precision()), (1, false, Precision::Q8));
    }

    #[test]
    fn a_truncated_file_names_the_first_incomplete_tensor() {
        let truncated = |dtype, bytes| {
            let entries = ["c", "b", "a"].map(|name| Entry { name, dtype, shape: vec![2, 2], bytes });
            let mut file = frame(None, &entries);
            file.extend(vec![0; bytes as usize + 1]);
            Tensors::parse(file.into(), "shard").unwrap_err()
        };
        let message = truncated("F8_E4M3", 4).to_string();
        assert!(message.contains("truncated: tensor b ends"), "{message}");
        assert_matches!(truncated("BF16", 8), LoadError::Length { .. });
    }

    #[test]
    fn fused_fp8_is_cut_with_its_scales() {
        let cut = |down: usize| {
            let scales = ("w_scale_inv", "F32", &[2, down, 1][..], floats((1..=2 * down).map(|scale| scale as f32)));
            let mut tensors = file(&[("w", "F8_E4M3", &[2, 4, 2], vec![ONE; 16]), scales])?;
            let pieces = ["a", "b", "c", "d"].map(|name| spec(name, &[2, 2]));
            tensors.cut(&spec("w", &[2, 4, 2]), Box::new(pieces.into_iter()))?;
            tensors.floats("c").map(|(_, values)| values)
        };
        assert_eq!(cut(2).unwrap(), [3.0; 4]);
        assert!(cut(1).unwrap_err().to_string().contains("tensor w has blocks of 4 rows"));
        assert!(cut(3).unwrap_err().to_string().contains("tensor w_scale_inv has shape [2, 3, 1]"));
    }

    #[test]
    fn mxfp4_has_its_published_values() {
        const E2M1: [f32; 8] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0];
        let code = |at: usize| (at * 7 + at / 16) as u8 % 16;
        let blocks =
            ("w_blocks", "U8", &[2, 1, 2, 16][..], (0..64).map(|at| code(2 * at) | code(2 * at + 1) << 4).collect());
        let mut tensors = file(&[blocks.clone(), ("w_scales", "U8", &[2, 1, 2], vec![0, 0, 126, 129])]).unwrap();
        tensors
            .cut(&spec("w", &[2, 1, 64]), Box::new(["a", "b"].map(|name| spec(name, &[1, 64])).into_iter()))
            .unwrap();
        let value =
            |at: usize| E2M1[code(at) as usize % 8] * [1.0, -1.0][code(at) as usize / 8] * [0.5, 4.0][at / 32 - 2];
        assert_eq!(tensors.select(["b"]).floats("b").unwrap().1, (64..128).map(value).collect::<Vec<_>>());

        let short = file(&[blocks, ("w_scales", "U8", &[2, 1, 1], vec![0; 2])]).unwrap();
        assert!(short.floats("w").unwrap_err().to_string().contains("tensor w_scales has shape [2, 1, 1]"));
    }
}
