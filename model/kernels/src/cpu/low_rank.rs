//! LoRA terms on the CPU.
//!
//! A term is computed into its own buffer and added to the matmul's output afterwards. It therefore runs as extra work
//! items in the matmul's parallel region and leaves the base arithmetic unchanged. If the base matrix has an int8
//! kernel, the LoRA factors are read as BF16: decode is memory-bound, and BF16 rounding error is far below the base
//! matrix's quantization error.

// Loops over tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::sync::{Arc, Mutex};

use coel_os::sync::lock;
use coel_weights::{
    isa::Isa,
    matrix::{DType, Matrix},
    slices::{BLOCK_ROWS, GROUP, Weight},
};

use super::{
    CpuKernels,
    activations::View,
    exact::{self, BF16, BYTES_AHEAD, Element, F32},
    isa::fetch,
    lanes::{LANES, Lanes},
};
use crate::{
    ExpertWork, Gated, Kernels,
    low_rank::{GatedPairs, LowRank},
    per_isa,
};

/// Rows per piece. It is a multiple of every instruction set's tile.
const PIECE_ROWS: usize = 12;
/// The row indices of a full piece. A prefix of them selects all rows of a dequantized input.
const ROW_INDICES: [u32; PIECE_ROWS] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11];

/// The rows that a term reads.
#[derive(Clone, Copy)]
pub(super) enum Input<'a> {
    Floats(&'a [f32]),
    Int8(View<'a>),
}

/// A LoRA pair applied to some rows of an input.
#[derive(Clone, Copy)]
pub(super) struct Job<'a> {
    pub(super) pair: &'a LowRank,
    /// Whether the factors are read as BF16.
    pub(super) narrow: bool,
    pub(super) input: Input<'a>,
    pub(super) rows: &'a [u32],
}

/// Some rows of a job, and their output buffer.
pub(super) struct Piece<'a> {
    job: Job<'a>,
    /// Only one worker writes it. The lock lets it do so through a shared reference.
    terms: Mutex<&'a mut [f32]>,
}

/// Resizes each job's buffer to `[rows, outputs]`, and splits the jobs into pieces of up to [`PIECE_ROWS`] rows.
pub(super) fn pieces<'a, 'j: 'a>(jobs: impl Iterator<Item = (Job<'j>, &'a mut Vec<f32>)>) -> Vec<Piece<'a>> {
    let pieces = jobs.flat_map(|(job, terms)| {
        terms.resize(job.rows.len() * job.pair.outputs(), 0.0);
        let parts = job.rows.chunks(PIECE_ROWS).zip(terms.chunks_mut(PIECE_ROWS * job.pair.outputs()));
        parts.map(move |(rows, terms)| Piece { job: Job { rows, ..job }, terms: Mutex::new(terms) })
    });
    pieces.collect()
}

impl Piece<'_> {
    pub(super) fn compute(&self, isa: Isa) {
        Self::compute_together(std::slice::from_ref(self), isa);
    }

    /// Whether two pieces over the same batch have the same `A x`, as the halves of a fused gate and up projection do.
    pub(super) fn shares_a(&self, other: &Self) -> bool {
        let has_same_a = Arc::ptr_eq(self.job.pair.factors()[0], other.job.pair.factors()[0]);
        has_same_a && self.job.narrow == other.job.narrow && self.job.rows == other.job.rows
    }

    /// Computes `pieces`, which must be non-empty and [share `A`](Self::shares_a).
    pub(super) fn compute_together(pieces: &[Self], isa: Isa) {
        let Job { pair, narrow, input, rows } = pieces[0].job;
        let a = pair.factors()[0].matrix(narrow);
        let mut widened = Vec::new();
        let (x, rows) = match input {
            Input::Floats(x) => (x, rows),
            Input::Int8(x) => {
                widened.resize(rows.len() * pair.inputs(), 0.0);
                widen(isa, x, rows, &mut widened);
                (&widened[..], &ROW_INDICES[..rows.len()])
            }
        };
        let x = exact::Floats::new(x);
        let stride = pair.rank().next_multiple_of(BLOCK_ROWS);
        // `A x`, as `[rows, stride]`.
        let mut shrunk = vec![0.0; rows.len() * stride];
        let mut sums = [[0.0; BLOCK_ROWS]; PIECE_ROWS];
        for block in 0..stride / BLOCK_ROWS {
            exact::block_of(isa, a, block, x, rows, &mut sums[..rows.len()]);
            for (row, sums) in shrunk.chunks_exact_mut(stride).zip(&sums) {
                row[block * BLOCK_ROWS..][..BLOCK_ROWS].copy_from_slice(sums);
            }
        }
        for Piece { job, terms } in pieces {
            let b = job.pair.factors()[1].matrix(narrow);
            expand(isa, b, &shrunk, stride, &mut lock(terms));
        }
    }
}

/// `y += terms`, elementwise.
pub(super) fn add(y: &mut [f32], terms: &[f32]) {
    y.iter_mut().zip(terms).for_each(|(y, term)| *y += term);
}

impl LowRank {
    /// Adds `B (A x)` to `y [n, outputs]` for each row of `x [n, inputs]`, on the caller's thread.
    pub fn add_to(&self, x: &[f32], y: &mut [f32]) {
        assert_eq!(x.len() / self.inputs() * self.outputs(), y.len());
        let isa = Isa::best();
        let rows = Vec::from_iter(0..(x.len() / self.inputs()) as u32);
        let job = Job { pair: self, narrow: false, input: Input::Floats(x), rows: &rows };
        let mut terms = Vec::new();
        pieces([(job, &mut terms)].into_iter()).iter().for_each(|piece| piece.compute(isa));
        add(y, &terms);
    }
}

/// Computes adapted experts on the caller's thread, for kernels that have no implementation of their own.
pub(crate) fn experts_on_host(
    x: Vec<f32>,
    width: usize,
    work: &[(Gated<Weight>, &[u32])],
    pairs: &[Option<&GatedPairs>],
) -> Vec<f32> {
    let work: Vec<_> = work.iter().map(|(expert, rows)| ExpertWork { expert, rows }).collect();
    let mut cpu = CpuKernels::default();
    let x = cpu.upload(x, width);
    let outputs = cpu.adapted_experts(&x, &work, pairs);
    cpu.download(outputs)
}

per_isa! {
    /// Dequantizes `rows` of `x`.
    fn widen(isa: Isa, x: View<'_>, rows: &[u32], out: &mut [f32]) = widen_body
}

#[inline(always)]
unsafe fn widen_body<V: Lanes, const R: usize, const C: usize>(x: View<'_>, rows: &[u32], out: &mut [f32]) {
    for (row, out) in rows.iter().zip(out.chunks_exact_mut(x.groups() * GROUP)) {
        for (group, out) in out.as_chunks_mut::<GROUP>().0.iter_mut().enumerate() {
            let (values, scale) = x.group(group, *row as usize);
            for index in 0..GROUP {
                out[index] = f32::from(values[index]) * scale.step;
            }
        }
    }
}

per_isa! {
    /// Computes `out [n, outputs] = B shrunk`. `shrunk` is `A x`, with rows `stride` values apart.
    fn expand(isa: Isa, b: &Matrix, shrunk: &[f32], stride: usize, out: &mut [f32]) = expand_body
}

#[inline(always)]
unsafe fn expand_body<V: Lanes, const R: usize, const C: usize>(
    b: &Matrix,
    shrunk: &[f32],
    stride: usize,
    out: &mut [f32],
) {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        match b.dtype() {
            DType::BF16 => expand_rows::<V, BF16, R>(b, shrunk, stride, out),
            DType::F32 => expand_rows::<V, F32, R>(b, shrunk, stride, out),
            DType::F16 => unreachable!("factors are f32 or BF16"),
        }
    }
}

#[inline(always)]
unsafe fn expand_rows<V: Lanes, E: Element, const R: usize>(
    b: &Matrix,
    shrunk: &[f32],
    stride: usize,
    out: &mut [f32],
) {
    let rows = shrunk.len() / stride;
    let outputs = out.len() / rows;
    let mut first = 0;
    while first < rows {
        let count = if rows - first >= R { R } else { 1 };
        let shrunk = &shrunk[first * stride..];
        let out = &mut out[first * outputs..][..count * outputs];
        // SAFETY: the caller enables the instruction set of `V`.
        unsafe {
            match count {
                1 => expand_tile::<V, E, 1>(b, shrunk, stride, out),
                _ => expand_tile::<V, E, R>(b, shrunk, stride, out),
            }
        }
        first += count;
    }
}

/// Computes `R` rows. Each output is one chain of fused multiply-adds over the rank, so results do not depend on `R`.
#[inline(always)]
unsafe fn expand_tile<V: Lanes, E: Element, const R: usize>(
    b: &Matrix,
    shrunk: &[f32],
    stride: usize,
    out: &mut [f32],
) {
    // `b` is stored in blocks of sixteen outputs, `[blocks, rank * LANES]`.
    let rank = b.cols() / LANES;
    let outputs = out.len() / R;
    let mut rows = [shrunk; R];
    for r in 0..R {
        rows[r] = &shrunk[r * stride..][..rank];
    }
    for (block, weights) in b.bytes().chunks_exact(rank * LANES * E::BYTES).enumerate() {
        let first = block * LANES;
        // SAFETY: the caller enables the instruction set of `V`. A block has sixteen elements for each index of the
        // rank, and every store has room for sixteen values.
        unsafe {
            let mut sums = [V::zero(); R];
            for index in 0..rank {
                let from = weights.as_ptr().add(index * LANES * E::BYTES);
                fetch(from.wrapping_add(BYTES_AHEAD));
                let weights: V = E::load(from);
                for r in 0..R {
                    sums[r] = sums[r].add_product(V::splat(rows[r][index]), weights);
                }
            }
            for r in 0..R {
                let out = &mut out[r * outputs + first..(r + 1) * outputs];
                if out.len() >= LANES {
                    sums[r].store(out.as_mut_ptr());
                } else {
                    let mut padded = [0.0; LANES];
                    sums[r].store(padded.as_mut_ptr());
                    let count = out.len();
                    out.copy_from_slice(&padded[..count]);
                }
            }
        }
    }
}
