//! Matmul of packed matrices with int8 rows. Weights are read in place, in ggml's block layouts.
//!
//! An output is one f32 accumulator that starts at zero and runs over the groups of 32 columns in ascending order. Let
//! `s` and `m` be a group's scale and minimum (see [`Encoding::levels`]), `d` and `d * sum` the activations' scale and
//! scaled sum, and `z` the bias that makes the type's levels unsigned. With `D` the integer dot product of `levels + z`
//! and the activations' values, each group computes
//!
//! ```text
//! acc = fma(D, s * d, acc)
//! acc = fma(o, d * sum, acc)     where o = -m, or -z * s in a type without minimums
//! ```
//!
//! IQ2_XXS and IQ3_XXS have `z = 0` and omit the second line. In Q1_0, IQ1_S and the IQ3 types every `level + z` is
//! even, and the first line uses `D / 2` and `2 * s`.
//!
//! Q3_K, Q6_K, NVFP4 and the other codebook types have a scale for each half of a group. With `D0` and `D1` the halves'
//! dot products over the signed levels, each group computes
//!
//! ```text
//! acc = fma(fma(D1, s1, D0 * s0), d, acc)
//! ```
//!
//! In Q2_K, each half has the scale `u * c` and the minimum `v * n`, for integers `c` and `n`. With `S0` and `S1` the
//! halves' sums of the activations' values, each group computes
//!
//! ```text
//! acc = fma(fma(n0 * S0 + n1 * S1, -v, (c0 * D0 + c1 * D1) * u), d, acc)
//! ```
//!
//! The accumulator is then multiplied by the matrix's global scale.
//!
//! The dot products are below 2^24, so they convert exactly. No result depends on the batch or the instruction set.
//! [`portable`] is the reference. The other sets transpose rows into vector lanes ([`formats`]) and share their loops
//! ([`loops`]). On AVX2, `row_major` replaces those loops for a single input row and the most common types.
//! `avx512bw` arranges them for batches on AVX-512 without VNNI.

use coel_weights::{
    isa::{Isa, Level},
    matrix::Matrix,
    packed::Encoding,
    slices::BLOCK_ROWS,
};

use super::{
    activations::View,
    isa::fetch_far,
    sliced::Sums,
    stripe::{Rows, Stripe},
};

#[cfg(target_arch = "x86_64")]
mod avx512bw;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod codebook_formats;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod dispatch;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod formats;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod loops;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod low_bit_formats;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
#[cfg(target_arch = "x86_64")]
mod row_major;
#[cfg(test)]
mod tests;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod vector;
#[cfg(target_arch = "x86_64")]
mod x86;

/// Minimum prefetch distance. Computing one block of a narrow matrix takes less time than the memory latency.
const AHEAD_BYTES_MIN: usize = 8192;

/// [`BLOCK_ROWS`] rows of a matrix whose encoding has an integer kernel.
#[derive(Clone, Copy)]
struct Block {
    encoding: Encoding,
    rows: Rows,
    /// The rows to prefetch: a later block, or this block again at the end of a matrix.
    ahead: Rows,
}

/// A kernel for one instruction set.
///
/// # Safety
/// The CPU supports the instruction set. The block's rows are readable, `x` has their columns and all of `rows`, and
/// there is one entry of `sums` for each row.
type Kernel = unsafe fn(block: Block, x: View<'_>, rows: &[u32], sums: &mut [Sums]);

/// Computes output rows `16 * block..` of `matrix` for `rows` of `x` into `sums`. Outputs past the matrix's last row
/// are zero, or NaN if the input row is not finite.
pub fn block(isa: Isa, matrix: &Matrix, block: usize, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: an `Isa` proves CPU support.
    unsafe { block_with(kernel(isa, matrix.encoding(), rows.len()), matrix, block, x, rows, sums) }
}

/// Like a [`Kernel`], for two blocks of one matrix and the consecutive rows of `x` from `row` on.
type PairKernel = unsafe fn(blocks: [Block; 2], x: View<'_>, row: usize, sums: &mut [[Sums; 2]]);

/// The product of two adjacent blocks with the same rows.
pub(super) struct Pair<'a> {
    kernel: PairKernel,
    matrix: &'a Matrix,
    /// The first output row.
    first: usize,
    rows: &'a [u32],
}

impl<'a> Pair<'a> {
    /// The pair that includes `block`, if both of its blocks are whole and are faster to multiply together.
    #[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
    pub(super) fn new(isa: Isa, matrix: &'a Matrix, block: usize, rows: &'a [u32]) -> Option<Self> {
        let kernel = match matrix.encoding() {
            #[cfg(target_arch = "x86_64")]
            Some(encoding) if isa.has_avx512_without_vnni() && encoding.has_integer_kernel() => {
                avx512bw::pair_kernel(encoding, rows)
            }
            _ => None,
        };
        let first = (block - block % 2) * BLOCK_ROWS;
        if first + 2 * BLOCK_ROWS > matrix.rows() {
            return None;
        }
        kernel.map(|kernel| Self { kernel, matrix, first, rows })
    }

    pub(super) fn multiply(&self, x: View<'_>, sums: &mut [[Sums; 2]]) {
        let Self { kernel, matrix, first, rows } = *self;
        let encoding = checked_encoding(matrix, x, rows);
        assert!(sums.len() == rows.len());
        let bytes = matrix.rows_bytes(first..first + 2 * BLOCK_ROWS);
        let first_rows = Rows::consecutive(bytes.as_ptr(), matrix.row_bytes());
        // Each block prefetches its counterpart in the next pair.
        let blocks =
            [first_rows, first_rows.skip(BLOCK_ROWS)].map(|rows| Block { encoding, rows, ahead: rows.at(bytes.len()) });
        // SAFETY: `new` chose the kernel for this CPU and these rows, and shapes are checked.
        unsafe { kernel(blocks, x, rows[0] as usize, sums) };
        apply_global_scale(matrix, sums.as_flattened_mut());
    }
}

/// The outputs of `stripe` for one row of `x`. `next` is the matrix that is read after the stripe's.
pub(super) fn stripe(isa: Isa, stripe: Stripe<'_>, next: Option<&Matrix>, x: View<'_>, row: u32) -> Sums {
    let matrix = stripe.matrix();
    let mut sums = [[0.0; BLOCK_ROWS]];
    let ahead = stripe.later(blocks_ahead(matrix), next).unwrap_or(stripe).rows();
    let block = Block { encoding: checked_encoding(matrix, x, &[row]), rows: stripe.rows(), ahead };
    // SAFETY: an `Isa` proves CPU support, a stripe's rows are in its matrix, and shapes are checked.
    unsafe { kernel(isa, Some(block.encoding), 1)(block, x, &[row], &mut sums) };
    apply_global_scale(matrix, &mut sums);
    sums[0]
}

fn apply_global_scale(matrix: &Matrix, sums: &mut [Sums]) {
    let scale = matrix.global_scale();
    if scale != 1.0 {
        sums.as_flattened_mut().iter_mut().for_each(|sum| *sum *= scale);
    }
}

/// The prefetch distance in blocks.
fn blocks_ahead(matrix: &Matrix) -> usize {
    AHEAD_BYTES_MIN.div_ceil((BLOCK_ROWS * matrix.row_bytes()).max(1))
}

/// Panics unless a kernel can multiply `matrix` with `rows` of `x`.
fn checked_encoding(matrix: &Matrix, x: View<'_>, rows: &[u32]) -> Encoding {
    assert!(x.groups() * 32 == matrix.cols() && rows.iter().all(|row| (*row as usize) < x.rows()));
    matrix.encoding().filter(|encoding| encoding.has_integer_kernel()).expect("the encoding has an integer kernel")
}

#[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
fn kernel(isa: Isa, encoding: Option<Encoding>, rows: usize) -> Kernel {
    match isa.level() {
        Level::Portable => portable::block,
        // Processors with AVX-512 but no VNNI have the level `Avx2`. They lower their clock for 512-bit vectors, which
        // pays off only for compute-bound work.
        #[cfg(target_arch = "x86_64")]
        Level::Avx2 if rows > 1 && isa.has_avx512_without_vnni() => avx512bw::block,
        #[cfg(target_arch = "x86_64")]
        Level::Avx2 => match (encoding, rows) {
            (Some(Encoding::Q3_K), 1) => row_major::q3_k,
            (Some(Encoding::Q4_K), 1) => row_major::q4_k,
            (Some(Encoding::Q6_K), 1) => row_major::q6_k,
            (Some(Encoding::Q8_0), 1) => row_major::q8_0,
            (Some(Encoding::MXFP4), 1) => row_major::mxfp4,
            _ => x86::avx2::block,
        },
        #[cfg(target_arch = "x86_64")]
        Level::AvxVnni => x86::avx_vnni::block,
        #[cfg(target_arch = "x86_64")]
        Level::Avx512 => x86::avx512_vnni::block,
        #[cfg(target_arch = "aarch64")]
        Level::Neon | Level::I8mm => neon::dotprod::block,
    }
}

/// # Safety
/// The machine has the kernel's instruction set.
unsafe fn block_with(kernel: Kernel, matrix: &Matrix, block: usize, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    let encoding = checked_encoding(matrix, x, rows);
    assert!(sums.len() == rows.len());
    let first = block * BLOCK_ROWS;
    let len = BLOCK_ROWS * matrix.row_bytes();
    let mut bytes = matrix.rows_bytes(first..matrix.rows().min(first + BLOCK_ROWS));
    // Kernels read whole blocks, so a matrix's partial last block is padded with zeros.
    let mut padded = Vec::new();
    if bytes.len() < len {
        padded.resize(len, 0);
        padded[..bytes.len()].copy_from_slice(bytes);
        bytes = &padded;
    }
    let blocks_ahead = blocks_ahead(matrix);
    if block == 0 {
        // The first blocks have no earlier block to prefetch them.
        (0..blocks_ahead * len).step_by(64).for_each(|at| fetch_far(bytes.as_ptr().wrapping_add(at)));
    }
    let has_later_block = first + blocks_ahead * BLOCK_ROWS < matrix.rows();
    let bytes_ahead = if has_later_block { blocks_ahead * len } else { 0 };
    let block_rows = Rows::consecutive(bytes.as_ptr(), matrix.row_bytes());
    // SAFETY: shapes and rows agree by the assertions, and the caller guarantees the instruction set.
    unsafe { kernel(Block { encoding, rows: block_rows, ahead: block_rows.at(bytes_ahead) }, x, rows, sums) };
    apply_global_scale(matrix, sums);
}
