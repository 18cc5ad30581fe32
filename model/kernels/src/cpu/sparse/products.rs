//! Multiplies cached rows with queries, in *bands* of sixteen queries: one per vector lane.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::slice::ChunksExactMut;

use crate::{
    cpu::{
        isa::{Isa, per_isa},
        kv_cache::widen,
        lanes::{LANES, Lanes, Line},
    },
    kv::CacheShape,
};

/// A multiple of the number of accumulators that any instruction set keeps in registers.
const TILE: usize = 12;
/// Stored rows that are widened to f32 at a time.
const BLOCK: usize = 4 * TILE;

/// A matrix with one row per query, stored transposed as `[bands, columns]` lines. Columns are padded to whole tiles.
#[derive(Debug, Default)]
pub(super) struct Bands {
    lines: Vec<Line>,
    stride: usize,
}

impl Bands {
    fn zero(&mut self, bands: usize, columns: usize) {
        self.stride = columns.next_multiple_of(TILE);
        self.lines.clear();
        self.lines.resize(bands * self.stride, Line::default());
    }

    pub(super) fn each(&mut self) -> ChunksExactMut<'_, Line> {
        self.lines.chunks_exact_mut(self.stride)
    }

    /// The values of one query, with the padding.
    pub(super) fn row(&self, query: usize) -> impl Iterator<Item = f32> {
        self.lines[query / LANES * self.stride..][..self.stride].iter().map(move |line| line.0[query % LANES])
    }
}

/// One thread's buffers; kept between calls.
#[derive(Debug, Default)]
pub(in crate::cpu) struct Scratch {
    /// The queries, and after [`mix`](Self::mix) their results.
    pub(super) heads: Bands,
    pub(super) scores: Bands,
    /// Up to [`BLOCK`] stored rows, converted to f32.
    wide: Vec<f32>,
}

impl Scratch {
    /// Transposes the queries `q [n, dim]` into `heads`.
    pub(super) fn load(&mut self, q: &[f32], dim: usize) {
        self.heads.zero(q.len().div_ceil(LANES * dim), dim);
        for (band, q) in self.heads.each().zip(q.chunks(LANES * dim)) {
            for (lane, q) in q.chunks_exact(dim).enumerate() {
                band.iter_mut().zip(q).for_each(|(line, value)| line.0[lane] = *value);
            }
        }
    }

    /// Sets `scores` to the queries' dot products with `keys`, which must not be empty.
    pub(super) fn score(&mut self, isa: Isa, shape: CacheShape, keys: &[&[u8]]) {
        self.scores.zero(self.heads.each().len(), keys.len());
        for (block, keys) in keys.chunks(BLOCK).enumerate() {
            let stride = self.widen(isa, shape, keys);
            for (q, scores) in self.heads.each().zip(self.scores.each()) {
                let scores = &mut scores[block * BLOCK..][..keys.len().next_multiple_of(TILE)];
                add_products(isa, &q[..shape.head_dim], &self.wide, [stride, 1], scores);
            }
        }
    }

    /// Sets `heads` to the sums of the first `width` columns of `values`, weighted by `scores`.
    pub(super) fn mix(&mut self, isa: Isa, shape: CacheShape, values: &[&[u8]], width: usize) {
        self.heads.zero(self.scores.each().len(), width);
        for (block, values) in values.chunks(BLOCK).enumerate() {
            let stride = self.widen(isa, shape, values);
            for (mixed, weights) in self.heads.each().zip(self.scores.each()) {
                add_products(isa, &weights[block * BLOCK..][..values.len()], &self.wide, [1, stride], mixed);
            }
        }
    }

    /// Converts `stored` rows to f32 in `wide`, and returns their stride. Stale contents of `wide` affect only the
    /// padding of results.
    fn widen(&mut self, isa: Isa, shape: CacheShape, stored: &[&[u8]]) -> usize {
        // The extra line covers the last tile of columns, and keeps rows out of each other's cache sets.
        let stride = shape.head_dim.next_multiple_of(LANES) + LANES;
        self.wide.resize(self.wide.len().max(BLOCK * stride), 0.0);
        widen(isa, shape, stored, stride, &mut self.wide);
        stride
    }
}

per_isa! {
    /// `sums[i] += lines[j] * factors[i * strides[0] + j * strides[1]]`, in order of `j`. `sums` has whole tiles.
    fn add_products(lines: &[Line], factors: &[f32], strides: [usize; 2], sums: &mut [Line]) = add_products_body
}

#[inline(always)]
unsafe fn add_products_body<V: Lanes, const R: usize, const C: usize>(
    lines: &[Line],
    factors: &[f32],
    strides: [usize; 2],
    sums: &mut [Line],
) {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        match R * C >= TILE {
            true => tiles::<V, TILE>(lines, factors, strides, sums),
            false => tiles::<V, { TILE / 2 }>(lines, factors, strides, sums),
        }
    }
}

#[inline(always)]
unsafe fn tiles<V: Lanes, const T: usize>(
    lines: &[Line],
    factors: &[f32],
    [per_sum, per_line]: [usize; 2],
    sums: &mut [Line],
) {
    assert!(sums.len().is_multiple_of(T) && (sums.len() - 1) * per_sum + (lines.len() - 1) * per_line < factors.len());
    for (index, sums) in sums.as_chunks_mut::<T>().0.iter_mut().enumerate() {
        // SAFETY: the caller enables the instruction set of `V`, and all factors are in bounds by the assertion.
        unsafe {
            let mut held = [V::zero(); T];
            for t in 0..T {
                held[t] = V::load(sums[t].0.as_ptr());
            }
            let mut factor = factors.as_ptr().wrapping_add(index * T * per_sum);
            for line in lines {
                let line = V::load(line.0.as_ptr());
                for t in 0..T {
                    held[t] = held[t].add_product(line, V::splat(*factor.add(t * per_sum)));
                }
                factor = factor.wrapping_add(per_line);
            }
            for t in 0..T {
                held[t].store(sums[t].0.as_mut_ptr());
            }
        }
    }
}
