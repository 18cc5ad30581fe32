//! Matmul of weights in the checkpoint's own type with f32 rows.
//!
//! An output is the dot product of an activation row and a weight row that is converted to f32 without loss. It is
//! summed in the order of [`Lanes`]: 16 partial sums, then a fixed tree. Float weights are converted in registers, so
//! no widened copy exists. The unit of work is the same as for sliced matrices: a block of [`BLOCK_ROWS`] output rows
//! for some rows of a batch. It is computed in register tiles of `R` rows by `C` outputs. Results do not depend on
//! tiles or batches.
//!
//! For a single row, FP8 is converted in registers. For a batch, the block is decoded once and reused by all rows.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::cell::RefCell;

use coel_weights::{
    isa::Isa,
    matrix::{DType, Matrix},
    packed::BlockScales,
    slices::BLOCK_ROWS,
};

use super::{
    isa::fetch,
    lanes::{LANES, Lanes, Line, totals},
    sliced::Sums,
    stripe::{Rows, STREAMS, Stripe},
};
use crate::per_isa;

mod batch;

pub(super) use batch::Floats;

/// With up to this many input rows, a matmul is memory-bound, and weight rows are fastest to read one by one.
const FEW_ROWS: usize = 2;
/// Rows of a packed matrix that are decoded at a time for [`FEW_ROWS`].
const ROWS_DECODED: usize = 4;
/// [`Lanes::load_e4m3`] returns values that are too small by this factor.
const E4M3_FACTOR: f32 = 256.0;

/// Computes output rows `16 * block..` of `matrix` for `rows` of `x [n, cols]` into `sums`. Outputs past the matrix's
/// last row are left unchanged. A packed matrix gives the same bits as its F32 copy.
///
/// It is faster if the thread's last call had the same `x` and `rows`.
pub(super) fn block_of(isa: Isa, matrix: &Matrix, block: usize, x: Floats<'_>, rows: &[u32], sums: &mut [Sums]) {
    thread_local! {
        static DECODED: RefCell<Vec<Line>> = const { RefCell::new(Vec::new()) };
    }
    let len = matrix.cols();
    let range = block * BLOCK_ROWS..matrix.rows().min((block + 1) * BLOCK_ROWS);
    let is_batch = rows.len() > FEW_ROWS;
    // `first_output` is the index of the first of `weights` within the block. A batch takes the whole block at once.
    let mut multiply = |weights: (DType, &[u8]), first_output| {
        if is_batch {
            batch::floats(isa, weights, len, x, rows, sums);
        } else {
            floats(isa, weights, len, x.values(), rows, first_output, sums);
        }
    };
    if matrix.encoding().is_none() {
        return multiply((matrix.dtype(), matrix.rows_bytes(range)), 0);
    }
    let rows_at_once = if is_batch { BLOCK_ROWS } else { ROWS_DECODED };
    DECODED.with_borrow_mut(|decoded| {
        let decoded = Line::values(Line::grow(decoded, (rows_at_once * len).div_ceil(LANES)));
        for first in range.clone().step_by(rows_at_once) {
            let decoded = &mut decoded[..rows_at_once.min(range.end - first) * len];
            decode(isa, matrix, first, decoded);
            // SAFETY: the same memory, and any f32 is four valid bytes.
            let bytes = unsafe { std::slice::from_raw_parts(decoded.as_ptr().cast(), size_of_val(decoded)) };
            multiply((DType::F32, bytes), first - range.start);
        }
    });
}

per_isa! {
    /// Decodes rows `first..` of `matrix` into `out`, little-endian like stored weights.
    fn decode(isa: Isa, matrix: &Matrix, first: usize, out: &mut [f32]) = decode_body
}

per_isa! {
    /// Multiplies weight rows of length `len` by `rows` of `x [n, len]`, and writes the results to lanes `lane..` of
    /// `sums`. `rows` has at most [`FEW_ROWS`] entries.
    fn floats(isa: Isa, weights: (DType, &[u8]), len: usize, x: &[f32], rows: &[u32], lane: usize, sums: &mut [Sums])
        = floats_body
}

per_isa! {
    /// Computes a stripe's outputs for the single row `x`. The matrix must be float, or FP8 with [`lane_scales`].
    pub(super) fn stripe(isa: Isa, stripe: Stripe<'_>, x: &[f32], sums: &mut Sums) = stripe_body
}

/// Prefetch distance for sequential weight rows. A row is one dependency chain of additions, too long for out-of-order
/// execution to look past (measured on Zen 4).
pub(super) const BYTES_AHEAD: usize = 512;

/// The stored type of a float weight.
pub(super) trait Element {
    const BYTES: usize;

    /// # Safety
    /// As [`Lanes`]; 16 elements are readable.
    unsafe fn load<V: Lanes>(from: *const u8) -> V;
}

pub(super) struct BF16;
struct F16;
pub(super) struct F32;

impl Element for BF16 {
    const BYTES: usize = 2;

    #[inline(always)]
    unsafe fn load<V: Lanes>(from: *const u8) -> V {
        // SAFETY: the caller enables the instruction set of `V`, and 16 elements are readable.
        unsafe { V::load_bf16(from) }
    }
}

impl Element for F16 {
    const BYTES: usize = 2;

    #[inline(always)]
    unsafe fn load<V: Lanes>(from: *const u8) -> V {
        // SAFETY: the caller enables the instruction set of `V`, and 16 elements are readable.
        unsafe { V::load_f16(from) }
    }
}

impl Element for F32 {
    const BYTES: usize = 4;

    #[inline(always)]
    unsafe fn load<V: Lanes>(from: *const u8) -> V {
        // SAFETY: the caller enables the instruction set of `V`, and 16 elements are readable.
        unsafe { V::load_f32(from) }
    }
}

#[inline(always)]
unsafe fn decode_body<V: Lanes, const R: usize, const C: usize>(matrix: &Matrix, first: usize, out: &mut [f32]) {
    for (row, out) in (first..).zip(out.chunks_exact_mut(matrix.cols())) {
        match lane_scales(matrix) {
            Some(scales) => {
                let width = scales.block()[1];
                let blocks = matrix.rows_bytes(row..row + 1).chunks(width).zip(out.chunks_mut(width));
                for ((bytes, out), scale) in blocks.zip(scales.of_row(row)) {
                    for (bytes, out) in bytes.as_chunks::<LANES>().0.iter().zip(out.as_chunks_mut::<LANES>().0) {
                        // SAFETY: both arrays have sixteen elements; the caller enables the instruction set of `V`.
                        unsafe {
                            V::load_e4m3(bytes.as_ptr()).times(V::splat(E4M3_FACTOR * scale)).store(out.as_mut_ptr())
                        };
                    }
                }
            }
            None => matrix.widen_row(row, out),
        }
        out.iter_mut().for_each(|value| *value = f32::from_bits(value.to_bits().to_le()));
    }
}

/// The scales of an FP8 matrix, if its block width and row length are both multiples of [`LANES`].
#[inline]
pub(super) fn lane_scales(matrix: &Matrix) -> Option<&BlockScales> {
    matrix.scales().filter(|scales| scales.block()[1].is_multiple_of(LANES) && matrix.cols().is_multiple_of(LANES))
}

/// Dot products of `x` with the first rows of `w`, which are FP8 with a scale for each `width` columns.
#[inline(always)]
unsafe fn fp8_tile<V: Lanes>(x: &[f32], mut w: Rows, scales: [&[f32]; STREAMS], width: usize) -> [f32; STREAMS] {
    // SAFETY: the caller enables the instruction set of `V`, and the rows have the length of `x`.
    unsafe {
        let mut sums = [V::zero(); STREAMS];
        let mut factors = [V::zero(); STREAMS];
        for (block, x) in x.chunks(width).enumerate() {
            for c in 0..STREAMS {
                factors[c] = V::splat(E4M3_FACTOR * scales[c][block]);
            }
            for x in x.as_chunks::<LANES>().0 {
                for c in 0..STREAMS {
                    fetch(w.at(BYTES_AHEAD).row(c));
                    sums[c] = sums[c].add_product(V::load(x.as_ptr()), V::load_e4m3(w.row(c)).times(factors[c]));
                }
                w = w.at(LANES);
            }
        }
        V::sums(sums)
    }
}

#[inline(always)]
unsafe fn stripe_body<V: Lanes, const R: usize, const C: usize>(stripe: Stripe<'_>, x: &[f32], sums: &mut Sums) {
    let matrix = stripe.matrix();
    let mut weights = stripe.rows();
    let scales = lane_scales(matrix);
    assert!((matrix.encoding().is_none() || scales.is_some()) && x.len() == matrix.cols());
    for (depth, sums) in sums.as_chunks_mut().0.iter_mut().enumerate() {
        // SAFETY: the stripe's rows have this type and the length of `x`; the caller enables the instruction set of
        // `V`.
        [*sums] = unsafe {
            match (scales, matrix.dtype()) {
                (Some(scales), _) => {
                    let of_rows = std::array::from_fn(|stream| scales.of_row(stripe.row(depth * STREAMS + stream)));
                    [fp8_tile::<V>(x, weights, of_rows, scales.block()[1])]
                }
                (None, DType::BF16) => tile::<V, BF16, 1, STREAMS>([x.as_ptr()], weights, x.len()),
                (None, DType::F16) => tile::<V, F16, 1, STREAMS>([x.as_ptr()], weights, x.len()),
                (None, DType::F32) => tile::<V, F32, 1, STREAMS>([x.as_ptr()], weights, x.len()),
            }
        };
        weights = weights.skip(STREAMS);
    }
}

#[inline(always)]
unsafe fn floats_body<V: Lanes, const R: usize, const C: usize>(
    (dtype, weights): (DType, &[u8]),
    len: usize,
    x: &[f32],
    rows: &[u32],
    lane: usize,
    sums: &mut [Sums],
) {
    assert!(sums.len() == rows.len() && rows.iter().all(|row| x.len() / len > *row as usize));
    // SAFETY: `rows` are rows of `x` by the assertion, only whole rows of `weights` are read, and the caller
    // enables the instruction set of `V`.
    unsafe {
        match dtype {
            DType::BF16 => typed::<V, BF16>(weights, len, x, rows, lane, sums),
            DType::F16 => typed::<V, F16>(weights, len, x, rows, lane, sums),
            DType::F32 => typed::<V, F32>(weights, len, x, rows, lane, sums),
        }
    }
}

/// [`floats`] for weights of the type `E`.
#[inline(always)]
unsafe fn typed<V: Lanes, E: Element>(
    weights: &[u8],
    len: usize,
    x: &[f32],
    rows: &[u32],
    lane: usize,
    sums: &mut [Sums],
) {
    let from = |row: &u32| x.as_ptr().wrapping_add(*row as usize * len);
    for (lane, weights) in (lane..).zip(weights.chunks_exact(len * E::BYTES)) {
        let weights = Rows::consecutive(weights.as_ptr(), weights.len());
        // SAFETY: the caller enables the instruction set of `V`, and `x` has these rows.
        unsafe {
            match rows {
                [a] => {
                    let [[dot]] = tile::<V, E, 1, 1>([from(a)], weights, len);
                    sums[0][lane] = dot;
                }
                [a, b] => {
                    let [[dot_a], [dot_b]] = tile::<V, E, 2, 1>([from(a), from(b)], weights, len);
                    sums[0][lane] = dot_a;
                    sums[1][lane] = dot_b;
                }
                _ => assert!(rows.is_empty()),
            }
        }
    }
}

/// Dot products of the rows at `x` with the first `C` rows of `w`, all of length `len`.
#[inline(always)]
unsafe fn tile<V: Lanes, E: Element, const R: usize, const C: usize>(
    x: [*const f32; R],
    w: Rows,
    len: usize,
) -> [[f32; C]; R] {
    // SAFETY: the caller enables the instruction set of `V`. A vector is loaded directly only while the row has sixteen
    // more elements. The tail is first copied into a padded array.
    unsafe {
        let mut sums = [[V::zero(); C]; R];
        let mut at = 0;
        while at + LANES <= len {
            let mut weights = [V::zero(); C];
            for c in 0..C {
                let from = w.row(c).add(at * E::BYTES);
                weights[c] = E::load(from);
                fetch(from.wrapping_add(BYTES_AHEAD));
            }
            for r in 0..R {
                let row = V::load(x[r].add(at));
                for c in 0..C {
                    sums[r][c] = sums[r][c].add_product(row, weights[c]);
                }
            }
            at += LANES;
        }
        if at < len {
            let mut weights = [V::zero(); C];
            for c in 0..C {
                let mut padded = [0u8; 4 * LANES];
                let from = w.row(c).add(at * E::BYTES);
                from.copy_to_nonoverlapping(padded.as_mut_ptr(), (len - at) * E::BYTES);
                weights[c] = E::load(padded.as_ptr());
            }
            for r in 0..R {
                let mut padded = [0.0; LANES];
                x[r].add(at).copy_to_nonoverlapping(padded.as_mut_ptr(), len - at);
                let row = V::load(padded.as_ptr());
                for c in 0..C {
                    sums[r][c] = sums[r][c].add_product(row, weights[c]);
                }
            }
        }
        totals(sums)
    }
}
