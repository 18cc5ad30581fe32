//! The operations on a layer's side caches, which hold the rows of its compressors, its indexer and its n-gram block.

use coel_kernels::{
    groups::{Pooling, completed},
    kv::{KvPrecision, Span},
};
use cubecl::{CubeCount, Runtime};

use super::{PagedCache, fitting_rows, rows};
use crate::{
    device::{indexer, side},
    launch::launch,
    matrix::GpuVector,
    queue::{Queue, Words},
};

/// Values of a row that one cube stores, except in Q8: such a row has a single scale, so one cube stores all of it.
const PIECE: usize = 256;

/// An indexer's queries.
pub(crate) struct IndexQueries {
    /// `[rows, heads * head_dim]`
    pub(crate) q: Words,
    /// The weight of each head's score, `[rows, heads]`.
    pub(crate) weights: Option<Words>,
}

impl PagedCache {
    fn side(&self, layer: usize) -> &Words {
        assert!(self.is_latent, "a side cache stores no values");
        &self.layers[layer][0]
    }

    /// Stores each row of `x`, concatenated with the same row of `rest`.
    pub(crate) fn store<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        x: &Words,
        rest: Option<&Words>,
    ) {
        let n = rows(spans);
        let dim = self.shape.head_dim;
        let width = x.len() / n;
        assert_eq!([x.len(), rest.map_or(0, Words::len)], [n * width, n * (dim - width)]);
        let piece = if self.shape.precision == KvPrecision::Q8 { dim.next_multiple_of(PIECE) } else { PIECE };
        // SAFETY: the caller has checked that the spans' pages are within this cache.
        unsafe {
            launch!(
                side::store_rows::StoreRows,
                queue,
                CubeCount::new_2d(dim.div_ceil(piece) as u32, n as u32),
                side::THREADS,
                [
                    x.arg(),
                    rest.unwrap_or(x).arg(),
                    self.pages(&self.spans(queue, spans)[0]),
                    self.side(layer).arg(),
                    width as u32,
                    (dim - width) as u32
                ],
                [Self::kind(self.shape), piece]
            );
        }
    }

    /// Pools each group whose last position is in `spans` into one row. Returns the rows and their shape.
    pub(crate) fn pool<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        how: Pooling<'_, GpuVector>,
    ) -> (Words, [usize; 2]) {
        let dim = how.dim(self.shape.head_dim);
        let Pooling { ratio, overlap, bias } = how;
        let n = spans.iter().map(|span| completed(span, ratio).rows).sum::<usize>();
        let halves: usize = if overlap { 2 } else { 1 };
        assert!(n > 0 && bias.is_none_or(|bias| bias.values.len() == ratio * halves * dim));
        let [table, _] = &self.group_ends(queue, spans, ratio);
        let out = queue.empty(n * dim);
        // SAFETY: as in `store`. The table is a placeholder for a missing bias, and is not read as one.
        unsafe {
            launch!(
                side::pool_groups::PoolGroups,
                queue,
                CubeCount::new_2d(dim.div_ceil(side::THREADS) as u32, n as u32),
                side::THREADS,
                [
                    self.side(layer).arg(),
                    self.pages(table),
                    bias.map_or(table, |bias| &bias.words).arg(),
                    out.arg(),
                    dim as u32,
                    ratio as u32,
                    halves as u32
                ],
                [Self::kind(self.shape), bias.is_some()]
            );
        }
        (out, [n, dim])
    }

    /// The best `count` groups for each row of `queries`. Rows are scored in chunks, to bound scratch memory and the
    /// work in a submission.
    pub(crate) fn top_groups<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        queries: &IndexQueries,
        ratio: usize,
        count: usize,
    ) -> Words {
        let q = &queries.q;
        let weights = queries.weights.as_ref();
        let n = rows(spans);
        let dim = self.shape.head_dim;
        let heads = q.len() / (n * dim);
        assert!(q.len() == n * heads * dim && weights.is_none_or(|weights| weights.len() == n * heads));
        let groups_max = spans.iter().map(|span| (span.past + span.rows) / ratio).fold(1, usize::max);
        // The heads that the kernel scores in one pass: the largest divisor of `heads` that it supports.
        let pass_heads = (1..=indexer::HEADS_MAX).rfind(|divisor| heads.is_multiple_of(*divisor)).unwrap_or(1);
        let stride = groups_max.next_multiple_of(indexer::THREADS);
        let row_work = stride * heads * dim;
        let chunk_rows = fitting_rows(queue, stride, row_work).clamp(1, n);
        let [table, _] = &self.spans(queue, spans);
        let scores = queue.empty(chunk_rows * stride);
        let chosen = queue.empty(n * count);
        for first in (0..n).step_by(chunk_rows) {
            let rows = chunk_rows.min(n - first) as u32;
            queue.add_work(rows as usize * row_work);
            // SAFETY: as in `store`, and `scores` holds these rows. `q` is a placeholder for missing weights, and is
            // not read as such.
            unsafe {
                launch!(
                    indexer::score_groups::ScoreGroups,
                    queue,
                    CubeCount::new_2d((stride / indexer::THREADS) as u32, rows),
                    indexer::THREADS,
                    [
                        q.arg(),
                        weights.unwrap_or(q).arg(),
                        self.side(layer).arg(),
                        self.pages(table),
                        scores.arg(),
                        first as u32,
                        stride as u32,
                        ratio as u32,
                        heads as u32,
                        dim as u32
                    ],
                    [weights.is_some(), Self::kind(self.shape), pass_heads]
                );
                launch!(
                    indexer::top_groups::TopGroups,
                    queue,
                    CubeCount::new_2d(1, rows),
                    indexer::THREADS,
                    [scores.arg(), table.arg(), chosen.arg(), first as u32, stride as u32, ratio as u32, count as u32]
                );
            }
        }
        chosen
    }

    /// `a + (b + silu(c))`, where `c` is the convolution of the stored rows with `weights`.
    pub(crate) fn add_convolution<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        [a, b]: [Words; 2],
        weights: &GpuVector,
        dilation: usize,
    ) -> Words {
        let n = rows(spans);
        let width = self.shape.head_dim;
        assert!([a.len(), b.len()] == [n * width; 2] && weights.values.len().is_multiple_of(width));
        let out = queue.empty(n * width);
        // SAFETY: as in `store`.
        unsafe {
            launch!(
                side::add_convolution::AddConvolution,
                queue,
                CubeCount::new_2d(width.div_ceil(side::THREADS) as u32, n as u32),
                side::THREADS,
                [
                    a.arg(),
                    b.arg(),
                    self.side(layer).arg(),
                    self.pages(&self.spans(queue, spans)[0]),
                    weights.words.arg(),
                    out.arg(),
                    width as u32,
                    (weights.values.len() / width) as u32,
                    dilation as u32
                ],
                [Self::kind(self.shape)]
            );
        }
        out
    }
}
