//! Multithreaded matmul for weights of any precision.
//!
//! The unit of work for all matrix types is a block of sixteen output rows for some rows of a batch. [`linears`]
//! multiplies several matrices by the same rows in one parallel region, or in a few if the batch is large. Each output is
//! computed by a single worker, so results do not depend on threading.

use std::mem::MaybeUninit;

use coel_weights::{
    isa::Isa,
    matrix::Matrix,
    packed::Encoding,
    slices::{BLOCK_ROWS, Weight},
};

use super::{
    activations::{Quantized, View},
    exact,
    low_rank::{self, Input, Job, Piece},
    packed::{self, Pair},
    sliced::{self, Sums},
    stripe::{DEPTH, STREAMS, Stripe},
    threads::{Pool, Shares},
};
use crate::low_rank::Term;

/// Batch rows accumulated at a time. It is a multiple of every instruction set's tile.
pub(super) const CHUNK_ROWS: usize = 48;
/// [`CHUNK_ROWS`] for small batches, where clearing the accumulators would take longer than the matmul.
pub(super) const CHUNK_ROWS_SMALL: usize = 4;
/// [`CHUNK_ROWS`] for large batches, since a packed block is unpacked again for each chunk of rows.
pub(super) const CHUNK_ROWS_LARGE: usize = 3 * CHUNK_ROWS;
/// A multiple of the float and integer tiles, in rows.
const TILE: usize = 12;

/// Accumulators for `N` rows, aligned to cache lines.
#[derive(Clone, Copy)]
#[repr(align(64))]
pub(super) struct Held<const N: usize, T = Sums>(pub(super) [T; N]);

/// The input rows in both forms: int8 for matrices with an integer kernel, f32 for the others.
#[derive(Clone, Copy, Debug)]
pub(super) struct Batch<'a> {
    /// `[n, cols]`
    pub(super) x: exact::Floats<'a>,
    /// The same rows as int8. Empty if no matrix reads int8.
    pub(super) quantized: View<'a>,
}

/// The number of row blocks in `weight`.
pub(super) fn blocks(weight: &Weight) -> usize {
    weight.rows().div_ceil(BLOCK_ROWS)
}

/// Whether `weight` reads int8 rows.
pub(super) fn reads_int8(weight: &Weight) -> bool {
    matches!(weight, Weight::Sliced(_)) || weight.encoding().is_some_and(Encoding::has_integer_kernel)
}

/// Computes output rows `16 * block..` of `weight` for `rows` of the batch into `sums`. Outputs past the matrix's last
/// row are unspecified.
pub(super) fn block(isa: Isa, weight: &Weight, block: usize, batch: Batch<'_>, rows: &[u32], sums: &mut [Sums]) {
    match weight {
        Weight::Exact(matrix) if reads_int8(weight) => packed::block(isa, matrix, block, batch.quantized, rows, sums),
        Weight::Exact(matrix) => exact::block_of(isa, matrix, block, batch.x, rows, sums),
        Weight::Sliced(sliced) => sliced::block(isa, sliced, block, batch.quantized, rows, sums),
    }
}

/// The matrix of `weight`, if a single-row matmul reads it in [stripes](Stripe).
pub(super) fn striped(weight: &Weight) -> Option<&Matrix> {
    match weight {
        Weight::Exact(matrix) if matrix.scales().is_none() || exact::lane_scales(matrix).is_some() => Some(matrix),
        _ => None,
    }
}

/// A weight matrix and its optional bias.
pub(super) type Linear<'a> = (&'a Weight, Option<&'a [f32]>);

/// Multiplies `x [n, cols]` by each matrix and adds its LoRA `terms`, giving `[n, rows]` each. `quantized` is scratch.
pub(super) fn linears(
    pool: &mut Pool,
    isa: Isa,
    quantized: &mut Quantized,
    x: &[f32],
    matrices: &[Linear<'_>],
    terms: &[Term<'_>],
) -> Vec<Vec<f32>> {
    let cols = matrices.first().map_or(1, |(weight, _)| weight.cols());
    let n = x.len() / cols;
    assert!(x.len() == n * cols);
    for (weight, bias) in matrices {
        assert!(weight.cols() == cols && bias.is_none_or(|bias| bias.len() == weight.rows()));
    }
    let rows: Vec<u32> = (0..n as u32).collect();
    // The outputs stay uninitialized, because zeroing them would keep the other threads waiting.
    let lens = matrices.iter().map(|(weight, _)| n * weight.rows());
    let mut outputs: Vec<_> = lens.map(Box::<[f32]>::new_uninit_slice).collect();
    let jobs = terms.iter().map(|term| {
        let weight = matrices[term.matrix].0;
        let pair = term.pair;
        assert_eq!([pair.outputs(), pair.inputs()], [weight.rows(), cols]);
        Job { pair, narrow: reads_int8(weight), input: Input::Floats(x), rows: &rows[term.rows.clone()] }
    });
    let mut term_outputs = vec![Vec::new(); terms.len()];
    // Terms are the largest pieces, so they come first.
    let term_pieces = low_rank::pieces(jobs.zip(&mut term_outputs));
    let largest = matrices.iter().map(|(weight, _)| weight).max_by_key(|weight| weight.rows());
    let rows_per_pass = largest.map_or(n.max(1), |weight| pass_rows(n, weight));
    for (pass, x) in x.chunks(rows_per_pass * cols).enumerate() {
        if matrices.iter().any(|(weight, _)| reads_int8(weight)) {
            quantized.fill(pool, isa, x, cols);
        } else {
            quantized.reset(0, 0);
        }
        let batch = Batch { x: exact::Floats::new(x), quantized: quantized.view() };
        let rows = &rows[..x.len() / cols];
        let parts = outputs
            .iter_mut()
            .zip(matrices)
            .map(|(output, (weight, _))| &mut output[pass * rows_per_pass * weight.rows()..]);
        // SAFETY: `columns` only writes.
        let shares: Vec<_> = parts.map(|part| unsafe { Shares::uninit(part) }).collect();
        // The terms cover the whole batch, so only the first pass computes them.
        let term_pieces = if pass == 0 { &term_pieces[..] } else { &[] };
        run_pass(pool, isa, matrices, batch, rows, &shares, term_pieces);
    }
    // SAFETY: the pieces have written every column of every row.
    let mut outputs: Vec<_> = outputs.into_iter().map(|output| unsafe { output.assume_init() }.into_vec()).collect();
    for (term, added) in terms.iter().zip(&term_outputs) {
        let width = term.pair.outputs();
        let adapted = &mut outputs[term.matrix][term.rows.start * width..][..added.len()];
        pool.rows().update(adapted, width, |row, output| low_rank::add(output, &added[row * width..]));
    }
    outputs
}

/// One parallel region of [`linears`]. Its pieces are `term_pieces`, followed by each block of each matrix for each band
/// of `rows`. `outputs` has one entry for each matrix.
fn run_pass(
    pool: &mut Pool,
    isa: Isa,
    matrices: &[Linear<'_>],
    batch: Batch<'_>,
    rows: &[u32],
    outputs: &[Shares<'_, f32>],
    term_pieces: &[Piece<'_>],
) {
    let block_count: usize = matrices.iter().map(|(weight, _)| blocks(weight)).sum();
    let rows_per_band = band_rows(rows.len(), block_count, pool.threads());
    pool.each(term_pieces.len() + rows.len().div_ceil(rows_per_band) * block_count, 1, |_, piece| {
        let Some(piece) = piece.checked_sub(term_pieces.len()) else { return term_pieces[piece].compute(isa) };
        let first = piece / block_count * rows_per_band;
        let rows = &rows[first..rows.len().min(first + rows_per_band)];
        // Find the matrix that has this block.
        let mut block = piece % block_count;
        let mut index = 0;
        while block >= blocks(matrices[index].0) {
            block -= blocks(matrices[index].0);
            index += 1;
        }
        let (weight, bias) = matrices[index];
        let next = matrices.get(index + 1).map(|(weight, _)| *weight);
        let output = outputs[index].skip(first * weight.rows());
        // SAFETY: no two pieces are the same block of the same matrix for the same rows.
        unsafe { columns(isa, (weight, bias), next, block, batch, rows, output) }
    });
}

/// The rows per piece for `n` rows of `parts` blocks or heads. A matrix as small as a router has too few blocks for all
/// threads, so its rows are divided too.
pub(super) fn band_rows(n: usize, parts: usize, threads: usize) -> usize {
    const PIECES_PER_HELPER: usize = 3;
    let bands = (1 + PIECES_PER_HELPER * (threads - 1)).div_ceil(parts.max(1));
    n.max(1).div_ceil(bands).next_multiple_of(TILE)
}

/// The most of `n` rows in one pass over `weight`. Every block reads all of them, so they should stay in the L2 cache.
pub(super) fn pass_rows(n: usize, weight: &Weight) -> usize {
    const INPUT_BYTES_MAX: usize = 384 << 10;
    let rows_max = if reads_int8(weight) {
        CHUNK_ROWS_LARGE
    } else {
        let fitting_rows = INPUT_BYTES_MAX / size_of::<f32>() / weight.cols();
        (fitting_rows / TILE * TILE).clamp(CHUNK_ROWS, CHUNK_ROWS_LARGE)
    };
    sliced::tile_rows(n.max(1), rows_max).next_multiple_of(TILE)
}

/// Computes stripe or block `index` of `output [rows.len(), weight.rows()]`. `next` is the matrix that is read
/// afterwards.
///
/// # Safety
/// During the call, `output` may be used only by calls for other indices of the same matrix and rows.
pub(super) unsafe fn columns(
    isa: Isa,
    linear @ (weight, bias): Linear<'_>,
    next: Option<&Weight>,
    index: usize,
    batch: Batch<'_>,
    rows: &[u32],
    output: Shares<'_, f32>,
) {
    // Only a single row is computed in stripes.
    let stripe = if rows.len() == 1 { striped(weight).and_then(|matrix| Stripe::new(matrix, index)) } else { None };
    let Some(stripe) = stripe else {
        // SAFETY: blocks are disjoint, and stripes never include the rows of a partial block.
        return unsafe {
            match rows.len() {
                ..=CHUNK_ROWS_SMALL => block_columns::<CHUNK_ROWS_SMALL>(isa, linear, index, batch, rows, output),
                count if count <= CHUNK_ROWS => block_columns::<CHUNK_ROWS>(isa, linear, index, batch, rows, output),
                _ => block_columns::<CHUNK_ROWS_LARGE>(isa, linear, index, batch, rows, output),
            }
        };
    };
    let row = rows[0];
    let cols = weight.cols();
    let mut sums = [0.0; BLOCK_ROWS];
    if reads_int8(weight) {
        sums = packed::stripe(isa, stripe, next.and_then(striped), batch.quantized, row);
    } else {
        exact::stripe(isa, stripe, &batch.x.values()[row as usize * cols..][..cols], &mut sums);
    }
    // Each stream's outputs are consecutive in `output`, and `STREAMS` apart in `sums`.
    for stream in 0..STREAMS {
        let first = stripe.row(stream);
        let products: [f32; DEPTH] = std::array::from_fn(|at| sums[at * STREAMS + stream]);
        let values = bias.map_or(products, |bias| std::array::from_fn(|at| products[at] + bias[first + at]));
        // SAFETY: stripes are disjoint.
        unsafe { output.write(first, &values) };
    }
}

/// Computes the columns of one block in all rows of `output [rows.len(), weight.rows()]`. The call for the first block
/// of a [`Pair`] computes both.
///
/// # Safety
/// As [`columns`].
unsafe fn block_columns<const HELD: usize>(
    isa: Isa,
    (weight, bias): Linear<'_>,
    index: usize,
    batch: Batch<'_>,
    rows: &[u32],
    output: Shares<'_, f32>,
) {
    let first = index * BLOCK_ROWS;
    let bias = bias.map(|bias| &bias[first..]);
    for (part, rows) in rows.chunks(HELD).enumerate() {
        let at = |row: usize| (part * HELD + row) * weight.rows() + first;
        let pair = match weight {
            Weight::Exact(matrix) if HELD > CHUNK_ROWS_SMALL => Pair::new(isa, matrix, index, rows),
            _ => None,
        };
        // SAFETY: the caller has exclusive access to these columns, and the call for a pair's second block writes
        // nothing.
        unsafe {
            match pair {
                // The call for the pair's first block computes this one too.
                Some(_) if index % 2 == 1 => {}
                Some(pair) => write_sums::<HELD, 2>(output, at, [rows.len(), 2 * BLOCK_ROWS], bias, |sums| {
                    pair.multiply(batch.quantized, sums)
                }),
                None => {
                    let width = BLOCK_ROWS.min(weight.rows() - first);
                    write_sums::<HELD, 1>(output, at, [rows.len(), width], bias, |sums| {
                        block(isa, weight, index, batch, rows, sums.as_flattened_mut())
                    })
                }
            }
        }
    }
}

/// Lets `compute` fill the sums of `rows` rows, adds `bias`, and writes `width` columns of each row from `at(row)` on.
///
/// # Safety
/// No other thread may access these columns during the call.
#[inline(always)]
unsafe fn write_sums<const HELD: usize, const BLOCKS: usize>(
    output: Shares<'_, f32>,
    at: impl Fn(usize) -> usize,
    [rows, width]: [usize; 2],
    bias: Option<&[f32]>,
    compute: impl FnOnce(&mut [[Sums; BLOCKS]]),
) {
    let mut sums = Held([MaybeUninit::<[Sums; BLOCKS]>::uninit(); HELD]);
    for (row, sums) in sums.0[..rows].iter_mut().enumerate() {
        sums.write([[0.0; BLOCK_ROWS]; BLOCKS]);
        (0..BLOCKS).for_each(|block| output.prefetch(at(row) + width - 1 - block * BLOCK_ROWS));
    }
    // SAFETY: these rows were just initialized.
    let sums: &mut [[Sums; BLOCKS]] = unsafe { std::slice::from_raw_parts_mut(sums.0.as_mut_ptr().cast(), rows) };
    compute(sums);
    for (row, sums) in sums.iter_mut().enumerate() {
        let sums = sums.as_flattened_mut();
        for (sum, bias) in sums.iter_mut().zip(bias.unwrap_or_default()) {
            *sum += bias;
        }
        // SAFETY: guaranteed by the caller.
        unsafe {
            // A constant-size copy is inlined.
            if width == BLOCKS * BLOCK_ROWS {
                output.write(at(row), sums);
            } else {
                output.write(at(row), &sums[..width]);
            }
        }
    }
}
