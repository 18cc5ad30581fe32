//! Quantizes weights into slices, sixteen rows at a time.
//!
//! There are two encoders that share no arithmetic: [`portable`] defines the format, and a fast one uses AVX2.
//! Invariant: both give the same bytes for every input on every machine, so all nodes derive the same blobs from a
//! checkpoint and one hash verifies them.
//!
//! A group's constants are found by search. The candidates are the [`SCALES`] smallest scales that span the group, each
//! with the zero point that best centres the group and [`ZERO_SEARCH_RADIUS`] more on either side. The candidate with
//! the smallest combined 4-bit and 8-bit error wins, using the constants as kernels decode them. The search sums
//! integers, so the order does not matter.
//!
//! Weights are then quantized as `q = clamp(round_ties_even((w + s z) / s), 0, 255)` in f32 without FMA; a scale of 0
//! gives `q = 0`. A weight of -0.0 counts as 0.0, so that minimum and maximum are unique. An [`EncodeError`] gives the
//! position in the block, and the caller adds the tensor's name.

use std::sync::OnceLock;

use super::{
    Precision,
    cell::{BASE_CELL, BLOCK_ROWS, GROUP, REFINE_CELL, cells},
    sliced::Sliced,
};
use crate::{
    isa::{Isa, Level},
    matrix::{DType, Matrix},
};

#[cfg(target_arch = "x86_64")]
mod avx2;
mod portable;

/// Fixed-point steps between a group's minimum and maximum.
const PLACES: f32 = 65535.0;
/// The number of candidate scales, starting from the smallest that spans the group.
const SCALES: i32 = 4;
/// The number of candidate zero points on each side of the one that centres the group.
const ZERO_SEARCH_RADIUS: i32 = 3;
/// The factor on the 8-bit squared error in a candidate's cost. The 4-bit squared error is about 256 times as large,
/// and has the factor 1.
const EIGHT_WEIGHT: i32 = 96;
/// A group whose range, extended to include zero, is below this is encoded as zeros. The smallest scale would give it
/// at most four levels.
const SPAN_MIN: f32 = 1.0 / (1 << 24) as f32;

/// The reason that a group of weights cannot be quantized.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum EncodeErrorKind {
    /// An infinity or a NaN.
    NotFinite,
    /// The group needs a larger scale than the format has.
    Range { min: f32, max: f32 },
}

/// A group of weights that cannot be quantized, with its position in the matrix or block.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EncodeError {
    pub row: usize,
    /// The weight's column, or the first of its group.
    pub column: usize,
    pub kind: EncodeErrorKind,
}

/// An encoder this machine can run, named after the instruction set it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encoder(Isa);

/// Up to [`BLOCK_ROWS`] rows in the checkpoint's type.
#[derive(Clone, Copy)]
struct Block<'a> {
    dtype: DType,
    bytes: &'a [u8],
    cols: usize,
}

impl Block<'_> {
    fn rows(&self) -> usize {
        self.bytes.len() / (self.cols * self.dtype.size())
    }

    /// Widens one group of every row; `out` keeps its values for rows that do not exist.
    #[inline(always)]
    fn widen(&self, group: usize, out: &mut [[f32; GROUP]; BLOCK_ROWS]) {
        let size = self.dtype.size();
        for (row, out) in self.bytes.chunks_exact(self.cols * size).zip(out) {
            self.dtype.widen(&row[group * GROUP * size..][..GROUP * size], out);
        }
    }
}

impl Encoder {
    /// The fastest encoder that this machine supports.
    pub fn best() -> Self {
        static BEST: OnceLock<Encoder> = OnceLock::new();
        *BEST.get_or_init(|| *Self::available().last().expect("portable code is always available"))
    }

    /// Every encoder this machine can run, slowest first. AVX2 is the only instruction set with a dedicated encoder.
    pub fn available() -> Vec<Self> {
        let has_encoder = |isa: &Isa| match isa.level() {
            Level::Portable => true,
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 => true,
            #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
            _ => false,
        };
        Isa::available().into_iter().filter(has_encoder).map(Self).collect()
    }

    pub fn name(self) -> &'static str {
        self.0.name()
    }

    /// Encodes one block. `bytes` holds 1 to [`BLOCK_ROWS`] whole rows of `cols` weights, `cols` being a multiple of
    /// [`GROUP`]; `base` and `refine` take one cell per group.
    ///
    /// # Errors
    /// [`EncodeError`], with the row relative to the block. The cells' contents are then unspecified.
    ///
    /// # Panics
    /// If the lengths do not match.
    pub fn block(
        self,
        dtype: DType,
        bytes: &[u8],
        cols: usize,
        base: &mut [u8],
        refine: &mut [u8],
    ) -> Result<(), EncodeError> {
        let groups = cols / GROUP;
        let row_bytes = cols * dtype.size();
        let fits = cols.is_multiple_of(GROUP)
            && !bytes.is_empty()
            && bytes.len().is_multiple_of(row_bytes)
            && bytes.len() / row_bytes <= BLOCK_ROWS
            && base.len() == groups * BASE_CELL
            && refine.len() == groups * REFINE_CELL;
        assert!(fits, "a block of at most {BLOCK_ROWS} rows and its cells");
        let block = Block { dtype, bytes, cols };
        let base = base.as_chunks_mut().0;
        let refine = refine.as_chunks_mut().0;
        match self.0.level() {
            Level::Portable => portable::encode(block, base, refine),
            #[cfg(target_arch = "aarch64")]
            Level::Neon | Level::I8mm => portable::encode(block, base, refine),
            #[cfg(target_arch = "x86_64")]
            // SAFETY: an `Isa` proves CPU support, and these sets include AVX2, FMA and F16C.
            Level::Avx2 | Level::AvxVnni | Level::Avx512 => match unsafe { avx2::encode(block, base, refine) } {
                true => Ok(()),
                // The fast encoder only detects failure. The portable one reports the cause and position.
                false => Err(portable::encode(block, base, refine).expect_err("both refuse the same weights")),
            },
        }
    }
}

/// Slices a whole matrix in memory. At [`Precision::Q4`], the refine slice is omitted.
///
/// `None` if its columns are not a multiple of [`GROUP`].
pub fn slice_matrix(matrix: &Matrix, precision: Precision) -> Option<Result<Sliced, EncodeError>> {
    let rows = matrix.rows();
    let cols = matrix.cols();
    let cells = cells(rows, cols)?;
    let groups = cols / GROUP;
    let keeps_refine = precision != Precision::Q4;
    let refine_block_bytes = groups * REFINE_CELL;
    let mut base = vec![0; cells * BASE_CELL];
    // The encoder always writes refine cells. If they are not kept, every block overwrites the same scratch space.
    let mut refine = vec![0; if keeps_refine { cells * REFINE_CELL } else { refine_block_bytes }];
    for (block, base_block) in base.chunks_exact_mut(groups * BASE_CELL).enumerate() {
        let refine_start = if keeps_refine { block * refine_block_bytes } else { 0 };
        let refine_block = &mut refine[refine_start..][..refine_block_bytes];
        let first_row = block * BLOCK_ROWS;
        let block_rows = first_row..rows.min(first_row + BLOCK_ROWS);
        // A matrix that is already quantized is decoded first, one block at a time.
        let decoded;
        let bytes = if matrix.encoding().is_some() {
            decoded = matrix.row_range(block_rows).expect("the block is within the matrix").widened();
            decoded.bytes()
        } else {
            matrix.rows_bytes(block_rows)
        };
        if let Err(error) = Encoder::best().block(matrix.dtype(), bytes, cols, base_block, refine_block) {
            return Some(Err(EncodeError { row: first_row + error.row, ..error }));
        }
    }
    let refine = keeps_refine.then(|| refine.into());
    let mut sliced = Sliced::new(rows, cols, base.into(), refine).expect("sized by its shape");
    sliced.epilogue = matrix.epilogue.clone();
    Some(Ok(sliced))
}

/// Index of the first weight in `bytes` (a whole number of elements) that is not a finite number.
pub fn first_not_finite(dtype: DType, bytes: &[u8]) -> Option<usize> {
    fn find<const N: usize>(bytes: &[u8], finite: impl Fn([u8; N]) -> bool + Copy) -> Option<usize> {
        // Check chunks without branches, at memory speed, and search only a chunk that has a bad weight.
        const RUN: usize = 4096;
        let elements = bytes.as_chunks::<N>().0;
        let all_finite = |run: &[[u8; N]]| run.iter().fold(true, |all, raw| all & finite(*raw));
        let bad_run = elements.chunks(RUN).position(|run| !all_finite(run))?;
        let start = bad_run * RUN;
        let within = elements[start..].iter().position(|raw| !finite(*raw))?;
        Some(start + within)
    }
    // Infinities and NaNs have all exponent bits set.
    match dtype {
        DType::BF16 => find(bytes, |raw| u16::from_le_bytes(raw) & 0x7f80 != 0x7f80),
        DType::F16 => find(bytes, |raw| u16::from_le_bytes(raw) & 0x7c00 != 0x7c00),
        DType::F32 => find(bytes, |raw| u32::from_le_bytes(raw) & 0x7f80_0000 != 0x7f80_0000),
    }
}
