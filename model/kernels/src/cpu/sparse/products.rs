//! Multiplies cached rows with queries, in *bands* of sixteen queries: one per vector lane.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::{ops::Range, slice::ChunksExactMut};

use coel_weights::isa::Isa;

use super::softmax;
use crate::{
    cpu::{
        kv_cache::widen,
        lanes::{LANES, Lanes, Line},
    },
    kv::CacheShape,
    per_isa,
};

/// A multiple of the number of accumulators that any instruction set keeps in registers.
pub(super) const TILE: usize = 12;
/// Stored rows that are widened to f32 at a time.
const BLOCK: usize = 4 * TILE;

/// A matrix with one row per query, stored transposed as `[bands, columns]` lines. Columns are padded to whole tiles.
#[derive(Debug, Default)]
pub(super) struct Bands {
    lines: Vec<Line>,
    stride: usize,
}

impl Bands {
    pub(super) fn zero(&mut self, bands: usize, columns: usize) {
        self.stride = columns.next_multiple_of(TILE);
        self.lines.clear();
        self.lines.resize(bands * self.stride, Line::default());
    }

    pub(super) fn each(&mut self) -> ChunksExactMut<'_, Line> {
        self.lines.chunks_exact_mut(self.stride)
    }

    /// One band, with the padding.
    pub(super) fn band(&self, band: usize) -> &[Line] {
        &self.lines[band * self.stride..][..self.stride]
    }

    /// The values of one query, with the padding.
    pub(super) fn row(&self, query: usize) -> impl Iterator<Item = f32> {
        self.band(query / LANES).iter().map(move |line| line.0[query % LANES])
    }
}

/// One thread's buffers; kept between calls.
#[derive(Debug, Default)]
pub(in crate::cpu) struct Scratch {
    /// The queries, `[bands, head_dim]`.
    pub(super) q: Vec<Line>,
    pub(super) scores: Bands,
    pub(super) mixed: Bands,
    pub(super) block: Block,
}

impl Scratch {
    /// Transposes the queries `q [n, dim]` into `self.q`.
    pub(super) fn load(&mut self, q: &[f32], dim: usize) {
        self.q.resize(q.len().div_ceil(LANES * dim) * dim, Line::default());
        for (band, q) in self.q.chunks_exact_mut(dim).zip(q.chunks(LANES * dim)) {
            transpose(q, dim, band);
        }
    }
}

/// Fills `band` with the leading columns of up to sixteen queries, which start `dim` values apart in `q`.
pub(super) fn transpose(q: &[f32], dim: usize, band: &mut [Line]) {
    band.fill(Line::default());
    for (lane, q) in (0..LANES).zip(q.chunks(dim)) {
        band.iter_mut().zip(q).for_each(|(line, value)| line.0[lane] = *value);
    }
}

/// The exponentials of some entries, and each band's factors that normalize them.
#[derive(Clone, Copy)]
pub(super) struct Weights<'a> {
    pub(super) exponentials: &'a Bands,
    pub(super) factors: &'a [Line],
}

/// The operands for up to [`BLOCK`] stored rows.
#[derive(Debug, Default)]
pub(super) struct Block {
    /// The rows, converted to f32.
    wide: Vec<f32>,
    /// One band's normalized weights.
    weights: Vec<Line>,
}

impl Block {
    /// Sets `scores` to the dot products of `q [bands, head_dim]` with `keys`, which must not be empty.
    pub(super) fn score(&mut self, isa: Isa, shape: CacheShape, q: &[Line], keys: &[&[u8]], scores: &mut Bands) {
        scores.zero(q.len() / shape.head_dim, keys.len());
        for (block, keys) in keys.chunks(BLOCK).enumerate() {
            let stride = self.widen(isa, shape, keys, 0..shape.head_dim);
            for (q, scores) in q.chunks_exact(shape.head_dim).zip(scores.each()) {
                let scores = &mut scores[block * BLOCK..][..keys.len().next_multiple_of(TILE)];
                // Each sum is a key, which is a row of `wide`, and runs over its columns.
                add_products(isa, q, &self.wide, [stride, 1], scores);
            }
        }
    }

    /// Adds the weighted `columns` of `values` to `mixed`.
    pub(super) fn mix(
        &mut self,
        isa: Isa,
        shape: CacheShape,
        weights: Weights<'_>,
        values: &[&[u8]],
        columns: Range<usize>,
        mixed: &mut Bands,
    ) {
        for (block, values) in values.chunks(BLOCK).enumerate() {
            let stride = self.widen(isa, shape, values, columns.clone());
            for (band, mixed) in mixed.each().enumerate() {
                self.weights.clear();
                self.weights.extend_from_slice(&weights.exponentials.band(band)[block * BLOCK..][..values.len()]);
                softmax::scale(isa, &mut self.weights, &weights.factors[band]);
                // Each sum is a column of `wide`, and runs over its rows.
                add_products(isa, &self.weights, &self.wide, [1, stride], mixed);
            }
        }
    }

    /// Converts `columns` of `stored` rows to f32 in `wide`, and returns their stride. Stale contents of `wide` affect
    /// only the padding of results.
    fn widen(&mut self, isa: Isa, shape: CacheShape, stored: &[&[u8]], columns: Range<usize>) -> usize {
        // The extra line covers the last tile of columns, and keeps rows out of each other's cache sets.
        let stride = columns.len().next_multiple_of(LANES) + LANES;
        self.wide.resize(self.wide.len().max(BLOCK * stride), 0.0);
        widen(isa, shape, stored, columns, stride, &mut self.wide);
        stride
    }
}

per_isa! {
    /// `sums[i] += lines[j] * factors[i * strides[0] + j * strides[1]]`, in order of `j`. `sums` has whole tiles.
    fn add_products(isa: Isa, lines: &[Line], factors: &[f32], strides: [usize; 2], sums: &mut [Line])
        = add_products_body, is_batch: lines.len().min(sums.len()) >= 3 * TILE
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
        if R * C >= TILE {
            tiles::<V, TILE>(lines, factors, strides, sums);
        } else {
            tiles::<V, { TILE / 2 }>(lines, factors, strides, sums);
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
