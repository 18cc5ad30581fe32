//! Weight matrices and vectors in device memory.
//!
//! A [`GpuMatrix`] is stored in the arena in the packed layout of its blob or checkpoint, and the device has no other
//! copy. The refine slice follows the base slice. Rows of a float matrix are padded to a multiple of sixteen columns. A
//! matrix that exceeds the largest allocation is split into parts at row-block boundaries. FP8 scales and an expert's
//! bias follow the rows of each part.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use coel_weights::{
    matrix::{Activation, DType, Matrix},
    memory::Buffer,
    packed::{Encoding, FP4_LEVELS, IQ4_LEVELS, codebooks},
    slices::{BASE_CELL, BLOCK_ROWS, GROUP, REFINE_CELL, Sliced, Weight},
};
use cubecl::Runtime;

use crate::{
    arena::{Arena, SlabRange},
    device::{blocks, codebook, exact, low_bit},
    queue::{Queue, Words},
    ranges::ALIGNED,
};

/// A matrix's storage format, which selects the matmul kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    /// One of the element types of [`exact`].
    Exact(u32),
    Sliced {
        refined: bool,
    },
    /// Any encoding that [`blocks`] decodes.
    Packed,
}

impl Form {
    /// Whether the matrix multiplies the int8 form of its input, as on the CPU.
    pub(crate) fn reads_int8(self) -> bool {
        matches!(self, Self::Sliced { .. } | Self::Packed)
    }
}

/// The block layout of a packed matrix.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Blocks {
    /// For ggml's types, the kernels' encoding id and the block size in bytes and in groups.
    pub(crate) code: usize,
    pub(crate) bytes: usize,
    pub(crate) groups: usize,
    /// For FP8, the rows and columns that share a scale, and the number of scales.
    pub(crate) scaled: [usize; 2],
    scales: usize,
}

impl Blocks {
    /// `None` for floats, and for a packed matrix that the kernel cannot read.
    fn of(matrix: &Matrix) -> Option<Self> {
        let encoding = matrix.encoding()?;
        let code = match encoding {
            Encoding::Q4_0 => blocks::Q4_0,
            Encoding::Q4_1 => blocks::Q4_1,
            Encoding::Q5_0 => blocks::Q5_0,
            Encoding::Q5_1 => blocks::Q5_1,
            Encoding::Q8_0 => blocks::Q8_0,
            Encoding::Q2_K => blocks::Q2_K,
            Encoding::Q3_K => blocks::Q3_K,
            Encoding::Q4_K => blocks::Q4_K,
            Encoding::Q5_K => blocks::Q5_K,
            Encoding::Q6_K => blocks::Q6_K,
            Encoding::IQ1_S => codebook::IQ1_S,
            Encoding::IQ1_M => codebook::IQ1_M,
            Encoding::IQ2_XXS => codebook::IQ2_XXS,
            Encoding::IQ2_XS => codebook::IQ2_XS,
            Encoding::IQ2_S => codebook::IQ2_S,
            Encoding::IQ3_XXS => codebook::IQ3_XXS,
            Encoding::IQ3_S => codebook::IQ3_S,
            Encoding::IQ4_NL => blocks::IQ4_NL,
            Encoding::IQ4_XS => blocks::IQ4_XS,
            Encoding::MXFP4 => blocks::MXFP4,
            Encoding::Q1_0 => low_bit::Q1_0,
            Encoding::Q2_0 => low_bit::Q2_0,
            Encoding::TQ1_0 => low_bit::TQ1_0,
            Encoding::TQ2_0 => low_bit::TQ2_0,
            Encoding::NVFP4 => low_bit::NVFP4,
            Encoding::FP8 => return Self::of_fp8(matrix),
        };
        Some(Self { code, bytes: encoding.block_bytes(), groups: encoding.block_cols() / GROUP, ..Self::default() })
    }

    /// `None` unless rows and scale blocks consist of whole groups, since the kernel applies one scale per group.
    fn of_fp8(matrix: &Matrix) -> Option<Self> {
        let scales = matrix.scales()?;
        let rows = matrix.rows();
        let cols = matrix.cols();
        let block_rows = scales.block()[0].min(rows);
        let block_cols = scales.block()[1].min(cols);
        if rows == 0 || cols == 0 || !cols.is_multiple_of(GROUP) || !block_cols.is_multiple_of(GROUP) {
            return None;
        }
        // A row range of a larger matrix may start in the middle of a scale block. Scales are then stored per row.
        // The range starts at a block if its first `block_rows` rows all share the same scales.
        let starts_at_block = std::ptr::eq(scales.of_row(0), scales.of_row(block_rows - 1));
        let rows_per_scale = if starts_at_block { block_rows } else { 1 };
        let scale_count = rows.div_ceil(rows_per_scale) * cols.div_ceil(block_cols);
        Some(Self { scaled: [rows_per_scale, block_cols], scales: scale_count, ..Self::default() })
    }
}

/// The table that [`codebook`] reads: each codebook's word offset, indexed by encoding, followed by the entries.
pub(crate) fn codebooks() -> Vec<u32> {
    let mut words = vec![0; codebook::IQ3_S + 1];
    // An entry for each byte of two nibbles: the low nibble's level in byte 0, and the high nibble's in byte 2.
    let nibble_pairs =
        |levels: [i8; 16]| Vec::from_iter((0..256).flat_map(|byte| [levels[byte % 16], 0, levels[byte / 16], 0]));
    // IQ1 levels in eighths, with the offset of -1/8 already applied.
    let iq1_eighths = Vec::from_iter(codebooks::IQ1.as_flattened().iter().map(|level| 8 * level - 1));
    for (encoding, levels) in [
        (blocks::IQ4_NL, &nibble_pairs(IQ4_LEVELS)[..]),
        (blocks::MXFP4, &nibble_pairs(FP4_LEVELS)[..]),
        (codebook::IQ1_S, &iq1_eighths[..]),
        (codebook::IQ2_XXS, codebooks::IQ2_XXS.as_flattened()),
        (codebook::IQ2_XS, codebooks::IQ2_XS.as_flattened()),
        (codebook::IQ2_S, codebooks::IQ2_S.as_flattened()),
        (codebook::IQ3_XXS, codebooks::IQ3_XXS.as_flattened()),
        (codebook::IQ3_S, codebooks::IQ3_S.as_flattened()),
    ] {
        words[encoding] = words.len() as u32;
        words.extend(levels.as_chunks::<4>().0.iter().map(|four| u32::from_le_bytes(four.map(i8::cast_unsigned))));
    }
    // These encodings share a codebook.
    words[blocks::IQ4_XS] = words[blocks::IQ4_NL];
    words[codebook::IQ1_M] = words[codebook::IQ1_S];
    words
}

/// The original format of a matrix, where its [`Form`] does not determine it.
#[derive(Clone, Debug)]
enum Source {
    Plain,
    Packed(Encoding, Blocks),
    /// A packed matrix that the kernel cannot read. The device holds it as F32, and the host keeps the original.
    Widened(Box<Matrix>),
}

/// A unique id of a matrix or vector. Unlike its address, it is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Id(u64);

impl Id {
    fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// A matrix on the device.
#[derive(Debug)]
pub(crate) struct GpuMatrix {
    pub(crate) id: Id,
    pub(crate) rows: usize,
    pub(crate) cols: usize,
    pub(crate) form: Form,
    pub(crate) parts: Vec<MatrixPart>,
    pub(crate) activation: Activation,
    pub(crate) global_scale: f32,
    has_bias: bool,
    source: Source,
}

/// A range of whole row blocks of a matrix, in one allocation.
#[derive(Clone, Debug)]
pub(crate) struct MatrixPart {
    pub(crate) first: usize,
    pub(crate) rows: usize,
    pub(crate) place: Arc<SlabRange>,
    /// The first word of its refine slice, if it has one.
    pub(crate) refine_at: u32,
    /// The first word after the part's rows. Every part stores the whole matrix's scales and bias there.
    pub(crate) floats_at: u32,
}

/// Takes the pieces of a part, which are stored back to back, and returns their place if there is one.
type Put<'a> = dyn FnMut(&[&[u8]]) -> Option<Arc<SlabRange>> + 'a;

/// The destination of a matrix's parts.
pub(crate) struct Store<'a> {
    /// The size limit of a part.
    pub(crate) bytes_max: usize,
    pub(crate) put: &'a mut Put<'a>,
}

impl GpuMatrix {
    pub(crate) fn new<R: Runtime>(queue: &Queue<R>, arena: &mut Arena, weight: &Weight) -> Self {
        let bytes_max = arena.allocation_bytes_max();
        let mut put = |pieces: &[&[u8]]| Some(arena.put(queue, pieces));
        Self::in_store(&mut Store { bytes_max, put: &mut put }, weight).expect("the arena grows")
    }

    /// Lays `weight` out in `store`. `None` if a part finds no place.
    pub(crate) fn in_store(store: &mut Store<'_>, weight: &Weight) -> Option<Self> {
        let bias = weight.bias().unwrap_or_default();
        let has_bias = weight.bias().is_some();
        let mut source = Source::Plain;
        let (form, parts) = match weight {
            Weight::Sliced(sliced) => put_sliced(store, sliced, bias)?,
            Weight::Exact(matrix) => match (matrix.encoding(), Blocks::of(matrix)) {
                (None, _) => put_floats(store, matrix, bias)?,
                (Some(encoding), Some(blocks)) => {
                    source = Source::Packed(encoding, blocks);
                    let form = if encoding == Encoding::FP8 { Form::Exact(exact::FP8) } else { Form::Packed };
                    (form, put_packed(store, matrix, blocks, bias)?)
                }
                (Some(_), None) => {
                    source = Source::Widened(Box::new(matrix.clone()));
                    put_floats(store, &matrix.widened(), bias)?
                }
            },
        };
        let rows = weight.rows();
        let cols = weight.cols();
        let activation = weight.activation();
        let global_scale = match (weight, form) {
            (Weight::Exact(matrix), Form::Packed) => matrix.global_scale(),
            _ => 1.0,
        };
        Some(Self { id: Id::new(), rows, cols, form, parts, activation, global_scale, has_bias, source })
    }

    /// All zeros unless the matrix is packed.
    pub(crate) fn blocks(&self) -> Blocks {
        match self.source {
            Source::Packed(_, blocks) => blocks,
            Source::Plain | Source::Widened(_) => Blocks::default(),
        }
    }

    /// The word offset of the matrix's bias in the slab of `part`.
    pub(crate) fn bias_at(&self, part: &MatrixPart) -> Option<usize> {
        self.has_bias.then(|| part.floats_at as usize + self.blocks().scales)
    }

    /// Another owner of the same device memory.
    pub(crate) fn share(&self) -> Self {
        Self { parts: self.parts.clone(), source: self.source.clone(), ..*self }
    }

    /// Downloads the original weight.
    pub(crate) fn weight<R: Runtime>(&self, queue: &Queue<R>, arena: &Arena) -> Weight {
        let read = |part: &MatrixPart| {
            let wait = queue.read(vec![arena.words(&part.place)]);
            let buffers = wait();
            bytemuck::cast_slice::<f32, u8>(&buffers[0][..]).to_vec()
        };
        self.rebuild(&self.parts.iter().map(read).collect::<Vec<_>>())
    }

    /// The original weight, given the `stored` bytes of each part.
    pub(crate) fn rebuild(&self, stored: &[Vec<u8>]) -> Weight {
        if let Source::Widened(original) = &self.source {
            return Weight::Exact(Matrix::clone(original));
        }
        let mut floats = self.scales_and_bias(stored);
        let bias = floats.split_off(self.blocks().scales);
        let scales = floats;
        let weight = match self.form {
            Form::Packed | Form::Exact(exact::FP8) => self.rebuild_packed(stored, scales),
            Form::Sliced { refined } => self.rebuild_sliced(stored, refined),
            Form::Exact(kind) => self.rebuild_floats(stored, kind),
        };
        let weight = weight.with_activation(self.activation);
        if self.has_bias { weight.with_bias(bias).expect("one value for each row") } else { weight }
    }

    /// The FP8 scales followed by the bias, read from the first part. Either may be absent.
    fn scales_and_bias(&self, stored: &[Vec<u8>]) -> Vec<f32> {
        let count = self.blocks().scales + if self.has_bias { self.rows } else { 0 };
        match self.parts.first() {
            Some(part) if count > 0 => {
                let first_word = (part.floats_at - part.place.at()) as usize;
                let floats = &stored[0][4 * first_word..][..4 * count];
                floats.as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn rebuild_packed(&self, stored: &[Vec<u8>], scales: Vec<f32>) -> Weight {
        let Self { rows, cols, .. } = *self;
        let Source::Packed(encoding, blocks) = self.source else { unreachable!("the form of a packed source") };
        let row_bytes = encoding.row_bytes(cols).expect("whole blocks");
        let mut bytes = buffer(rows * row_bytes);
        for (part, stored) in self.parts.iter().zip(stored) {
            let part_bytes = part.rows * row_bytes;
            bytes.as_mut_slice()[part.first * row_bytes..][..part_bytes].copy_from_slice(&stored[..part_bytes]);
        }
        let matrix = match encoding {
            Encoding::FP8 => Matrix::fp8(bytes.into(), rows, cols, scales, blocks.scaled),
            _ => Matrix::packed(bytes.into(), encoding, rows, cols)
                .map(|matrix| matrix.with_global_scale(self.global_scale)),
        };
        Weight::Exact(matrix.expect("the shape is unchanged since upload"))
    }

    fn rebuild_sliced(&self, stored: &[Vec<u8>], refined: bool) -> Weight {
        let cells = |rows: usize| rows.div_ceil(BLOCK_ROWS) * self.cols / GROUP;
        let mut base = buffer(cells(self.rows) * BASE_CELL);
        let mut refine = refined.then(|| buffer(cells(self.rows) * REFINE_CELL));
        for (part, stored) in self.parts.iter().zip(stored) {
            let first_cell = cells(part.first);
            let base_bytes = cells(part.rows) * BASE_CELL;
            base.as_mut_slice()[first_cell * BASE_CELL..][..base_bytes].copy_from_slice(&stored[..base_bytes]);
            if let Some(refine) = &mut refine {
                let refine_bytes = cells(part.rows) * REFINE_CELL;
                let stored_refine = &stored[base_bytes..][..refine_bytes];
                refine.as_mut_slice()[first_cell * REFINE_CELL..][..refine_bytes].copy_from_slice(stored_refine);
            }
        }
        let sliced = Sliced::new(self.rows, self.cols, base.into(), refine.map(Into::into));
        Weight::Sliced(sliced.expect("the shape is unchanged since upload"))
    }

    /// Removes the padding from rows whose element type is `kind`.
    fn rebuild_floats(&self, stored: &[Vec<u8>], kind: u32) -> Weight {
        let Self { rows, cols, .. } = *self;
        let dtype = match kind {
            exact::BF16 => DType::BF16,
            exact::F16 => DType::F16,
            _ => DType::F32,
        };
        let row_bytes = cols * dtype.size();
        let padded_bytes = padded(cols, dtype);
        let mut bytes = buffer(rows * row_bytes);
        for (part, stored) in self.parts.iter().zip(stored) {
            let padded_rows = stored[..part.rows * padded_bytes].chunks_exact(padded_bytes);
            let part_rows = bytes.as_mut_slice()[part.first * row_bytes..].chunks_exact_mut(row_bytes);
            for (row, padded_row) in part_rows.zip(padded_rows) {
                row.copy_from_slice(&padded_row[..row_bytes]);
            }
        }
        let matrix = Matrix::new(bytes.into(), dtype, rows, cols);
        Weight::Exact(matrix.expect("the shape is unchanged since upload"))
    }
}

impl MatrixPart {
    /// Stores a part: its `bytes`, its `refine` slice, which may be empty, and then `floats`.
    fn put(
        store: &mut Store<'_>,
        first: usize,
        rows: usize,
        bytes: &[u8],
        refine: &[u8],
        floats: &[f32],
    ) -> Option<Self> {
        // `bytes` must be padded to whole words. Only its incomplete last word is copied for that.
        let (words, tail) = bytes.split_at(bytes.len() / 4 * 4);
        let mut last_word = tail.to_vec();
        last_word.resize(tail.len().next_multiple_of(4), 0);
        let place = (store.put)(&[words, &last_word[..], refine, bytemuck::cast_slice(floats)])?;
        let refine_at = place.at() + bytes.len().div_ceil(4) as u32;
        Some(Self { first, rows, place, refine_at, floats_at: refine_at + (refine.len() / 4) as u32 })
    }
}

/// The most bytes of rows in a part that also stores `floats`.
fn part_bytes_max(store: &Store<'_>, floats: &[f32]) -> usize {
    store.bytes_max.saturating_sub(size_of_val(floats))
}

fn put_sliced(store: &mut Store<'_>, sliced: &Sliced, bias: &[f32]) -> Option<(Form, Vec<MatrixPart>)> {
    let groups = sliced.groups();
    let refined = sliced.refine().is_some();
    let cell_bytes = BASE_CELL + if refined { REFINE_CELL } else { 0 };
    let parts = cut(sliced.rows(), BLOCK_ROWS, groups * cell_bytes, part_bytes_max(store, bias));
    let parts = parts.into_iter().map(|(first, rows)| {
        let cells = first / BLOCK_ROWS * groups..(first + rows).div_ceil(BLOCK_ROWS) * groups;
        let base = &sliced.base()[cells.start * BASE_CELL..cells.end * BASE_CELL];
        let refine = sliced.refine().map(|refine| &refine[cells.start * REFINE_CELL..cells.end * REFINE_CELL]);
        MatrixPart::put(store, first, rows, base, refine.unwrap_or_default(), bias)
    });
    Some((Form::Sliced { refined }, parts.collect::<Option<_>>()?))
}

fn put_floats(store: &mut Store<'_>, matrix: &Matrix, bias: &[f32]) -> Option<(Form, Vec<MatrixPart>)> {
    let kind = match matrix.dtype() {
        DType::BF16 => exact::BF16,
        DType::F16 => exact::F16,
        DType::F32 => exact::F32,
    };
    let padded_bytes = padded(matrix.cols(), matrix.dtype());
    let parts = cut(matrix.rows(), BLOCK_ROWS, BLOCK_ROWS * padded_bytes, part_bytes_max(store, bias));
    let parts = parts.into_iter().map(|(first, rows)| {
        let mut bytes = Cow::from(matrix.rows_bytes(first..first + rows));
        if padded_bytes != matrix.row_bytes() {
            let mut padded_rows = vec![0; rows * padded_bytes];
            for (to, from) in padded_rows.chunks_exact_mut(padded_bytes).zip(bytes.chunks_exact(matrix.row_bytes())) {
                to[..from.len()].copy_from_slice(from);
            }
            bytes = padded_rows.into();
        }
        MatrixPart::put(store, first, rows, &bytes, &[], bias)
    });
    Some((Form::Exact(kind), parts.collect::<Option<_>>()?))
}

fn put_packed(store: &mut Store<'_>, matrix: &Matrix, blocks: Blocks, bias: &[f32]) -> Option<Vec<MatrixPart>> {
    let mut floats: Vec<f32> = Vec::new();
    if let Some(scales) = matrix.scales() {
        let [rows_per_scale, _] = blocks.scaled;
        for row in (0..matrix.rows()).step_by(rows_per_scale) {
            floats.extend_from_slice(scales.of_row(row));
        }
    }
    floats.extend_from_slice(bias);
    let parts = cut(matrix.rows(), BLOCK_ROWS, BLOCK_ROWS * matrix.row_bytes(), part_bytes_max(store, &floats));
    let put = |(first, rows)| MatrixPart::put(store, first, rows, matrix.rows_bytes(first..first + rows), &[], &floats);
    parts.into_iter().map(put).collect()
}

/// Bytes of a padded row of a float matrix.
fn padded(cols: usize, dtype: DType) -> usize {
    cols.next_multiple_of(BLOCK_ROWS) * dtype.size()
}

/// Device bytes of a matrix, assuming a single allocation.
pub(crate) fn bytes(weight: &Weight) -> u64 {
    let bytes = match weight {
        Weight::Exact(matrix) => match Blocks::of(matrix) {
            Some(blocks) => matrix.bytes().len().next_multiple_of(4) + 4 * blocks.scales,
            None => matrix.rows() * padded(matrix.cols(), matrix.dtype()),
        },
        Weight::Sliced(_) => weight.bytes(),
    };
    (bytes + weight.bias().map_or(0, size_of_val)).next_multiple_of(4 * ALIGNED as usize) as u64
}

/// A download buffer, whose memory is returned to the OS on drop.
fn buffer(bytes: usize) -> Buffer {
    Buffer::new(bytes).expect("the host memory was freed on upload")
}

/// Splits `rows` rows into `(first, count)` parts of at most `bytes_max` bytes, at block boundaries.
fn cut(rows: usize, block_rows: usize, block_bytes: usize, bytes_max: usize) -> Vec<(usize, usize)> {
    assert!(block_bytes <= bytes_max, "a block of {block_bytes} bytes exceeds the binding limit of this device");
    let step = bytes_max / block_bytes.max(1) * block_rows;
    (0..rows).step_by(step).map(|first| (first, step.min(rows - first))).collect()
}

/// A small f32 vector on the device.
#[derive(Debug)]
pub(crate) struct GpuVector {
    pub(crate) id: Id,
    pub(crate) words: Words,
    /// The host copy, from which a bias is written into its matrix's table.
    pub(crate) values: Vec<f32>,
}

impl GpuVector {
    pub(crate) fn new<R: Runtime>(queue: &Queue<R>, values: Vec<f32>) -> Self {
        let words = queue.keep(&values);
        queue.flush();
        Self { id: Id::new(), words, values }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_matrices_are_cut_between_blocks() {
        assert_eq!(cut(40, 16, 100, 1000), [(0, 40)]);
        assert_eq!(cut(40, 16, 100, 299), [(0, 32), (32, 8)]);
        assert_eq!(cut(40, 16, 100, 100), [(0, 16), (16, 16), (32, 8)]);
        assert_eq!(cut(0, 16, 100, 100), []);
    }
}
