//! Causal grouped-query attention over the KV cache: `softmax(scale * q k^T + mask) v`.
//!
//! It is computed for blocks of queries and keys, so its working memory does not grow with the context.

use std::ops::Range;

use burn::tensor::backend::Backend;
use coel_kernels::kv::{CacheShape, Span};

use crate::{array::Array, ops::HIDDEN, pages::Pages, platform::Platform};

/// Queries in a block.
pub(crate) const QUERIES: usize = 64;
/// Keys in a block.
pub(crate) const KEYS: usize = 512;

/// Up to [`QUERIES`] consecutive rows of one sequence.
pub(crate) struct QueryBlock<'a> {
    /// The index of their span in the batch.
    sequence: usize,
    first_row: usize,
    pub(crate) span: Span<'a>,
}

impl QueryBlock<'_> {
    /// Its rows in the batch.
    pub(crate) fn rows(&self) -> Range<usize> {
        self.first_row..self.first_row + self.span.rows
    }
}

pub(crate) fn query_blocks<'a>(spans: &[Span<'a>]) -> Vec<QueryBlock<'a>> {
    let mut blocks = Vec::new();
    let mut first_row = 0;
    for (sequence, span) in spans.iter().enumerate() {
        for first in (0..span.rows).step_by(QUERIES) {
            let rows = QUERIES.min(span.rows - first);
            let span = Span { rows, past: span.past + first, pages: span.pages };
            blocks.push(QueryBlock { sequence, first_row, span });
            first_row += rows;
        }
    }
    blocks
}

pub(crate) fn key_blocks(keys: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    keys.clone().step_by(KEYS).map(move |first| first..keys.end.min(first + KEYS))
}

/// The groups of `ratio` positions that rows attend to.
pub(crate) struct Selection<'a, B: Backend> {
    pub(crate) ratio: usize,
    /// Ascending, for each row of the batch. `None` for all complete groups.
    pub(crate) chosen: Option<&'a [Vec<usize>]>,
    /// The cache of pooled rows, the layer's index in it, and its spans. If set, the chosen pooled rows are extra keys.
    /// Otherwise, the positions of complete groups that were not chosen are masked.
    pub(crate) pooled: Option<(&'a Pages<B>, usize, &'a [Span<'a>])>,
}

impl<B: Backend> Selection<'_, B> {
    /// Whether all positions of `group` are at or before `position`.
    fn is_complete(&self, group: usize, position: usize) -> bool {
        group < (position + 1) / self.ratio
    }

    fn is_chosen(&self, group: usize, row: usize) -> bool {
        self.chosen.is_none_or(|chosen| chosen[row].binary_search(&group).is_ok())
    }
}

/// One layer's attention.
pub(crate) struct Attention<'a, B: Backend> {
    pub(crate) platform: &'a dyn Platform<B>,
    pub(crate) cache: &'a Pages<B>,
    /// The layer's index in the cache.
    pub(crate) slot: usize,
    pub(crate) window: Option<usize>,
    pub(crate) scale: f32,
    /// Attention sinks, `[1, heads]`: one extra softmax logit per head, which adds nothing to the output.
    pub(crate) sinks: Option<&'a Array<B>>,
    /// Only the first `value_dim` elements of each stored value are used.
    pub(crate) value_dim: usize,
    pub(crate) selection: Option<Selection<'a, B>>,
}

/// Attention over some of the keys, with a row for each head and query.
struct Partial<B: Backend> {
    /// The largest score.
    peak: Array<B>,
    /// The sum of `exp(score - peak)`.
    total: Array<B>,
    /// The sum of `exp(score - peak) * value`.
    weighted: Array<B>,
}

impl<'a, B: Backend> Attention<'a, B> {
    /// Attention over all earlier positions and whole values, without sinks.
    pub(crate) fn new(platform: &'a dyn Platform<B>, cache: &'a Pages<B>, slot: usize, scale: f32) -> Self {
        Self {
            platform,
            cache,
            slot,
            window: None,
            scale,
            sinks: None,
            value_dim: cache.shape().head_dim,
            selection: None,
        }
    }

    /// Attends from `q [n, heads * head_dim]`, the rows of `spans`, whose keys and values are already stored.
    pub(crate) fn apply(&self, q: Array<B>, spans: &[Span<'_>]) -> Array<B> {
        let blocks = query_blocks(spans);
        let q = q * self.scale;
        let block = |index: usize| self.block(q.clone().slice(0, blocks[index].rows()), &blocks[index]);
        Array::cat(self.platform.map(blocks.len(), &block), 0)
    }

    /// The positions that the query at `position` sees.
    fn visible(&self, position: usize) -> Range<usize> {
        self.window.map_or(0, |window| (position + 1).saturating_sub(window))..position + 1
    }

    fn block(&self, q: Array<B>, block: &QueryBlock<'_>) -> Array<B> {
        let span = &block.span;
        let CacheShape { heads, kv_heads, head_dim, .. } = self.cache.shape();
        // Consecutive query heads share a key head.
        let q =
            q.rows_of(head_dim).regroup(span.rows, heads).reshape([kv_heads, heads / kv_heads * span.rows, head_dim]);
        let seen_by_any = self.visible(span.past).start..span.past + span.rows;
        let partials = key_blocks(seen_by_any).map(|keys| {
            let mask = self.position_mask(block, &keys);
            self.partial(q.clone(), self.cache.read(self.platform, self.slot, span, keys), mask)
        });
        let mut sum = partials.reduce(Partial::merge).expect("a block has a position");
        // Pooled rows are extra keys, one for each group.
        if let Some(selection @ Selection { pooled: Some((cache, slot, spans)), .. }) = &self.selection {
            let sees = |row, position, group| selection.is_complete(group, position) && selection.is_chosen(group, row);
            for groups in key_blocks(0..(span.past + span.rows) / selection.ratio) {
                let mask = self.mask(block, &groups, sees);
                let rows = cache.read(self.platform, *slot, &spans[block.sequence], groups);
                sum = sum.merge(self.partial(q.clone(), rows, Some(mask)));
            }
        }
        let Partial { peak, mut total, weighted } = sum;
        if let Some(sinks) = self.sinks {
            // Each head has one sink, which is repeated for each of its rows.
            let sinks = sinks.clone().rows_of(1).rows((0..heads * span.rows).map(|row| row / span.rows));
            total = total + (sinks - peak).exp();
        }
        (weighted / total).regroup(heads, span.rows).reshape([span.rows, heads * self.value_dim])
    }

    /// `q` is `[kv_heads, queries of all heads in the group, head_dim]`.
    fn partial(&self, q: Array<B>, stored: [Array<B>; 2], mask: Option<Array<B>>) -> Partial<B> {
        let [kv_heads, queries, _] = q.dims();
        let [key_count, _, _] = stored[0].dims();
        let [k, v] = stored.map(|x| x.swap(0, 1));
        let mut scores = self.platform.matmul(q, k.swap(1, 2));
        if let Some(mask) = mask {
            // One row for each head, so that the mask broadcasts over the heads.
            scores = scores.rows_of(mask.dims::<2>()[1]) + mask;
        }
        let scores = scores.rows_of(key_count);
        let peak = scores.clone().row_maxima();
        let weights = (scores - peak.clone()).exp();
        let total = weights.clone().row_sums();
        let weights = weights.reshape([kv_heads, queries, key_count]);
        let v = v.slice(2, 0..self.value_dim);
        Partial { peak, total, weighted: self.platform.matmul(weights, v).rows_of(self.value_dim) }
    }

    /// The [`mask`](Self::mask) of the main cache, or `None` if every query sees every key.
    fn position_mask(&self, block: &QueryBlock<'_>, keys: &Range<usize>) -> Option<Array<B>> {
        let in_window = |position, key| self.visible(position).contains(&key);
        if let Some(selection @ Selection { pooled: None, .. }) = &self.selection {
            return Some(self.mask(block, keys, |row, position, key| {
                let group = key / selection.ratio;
                let is_left_out = || selection.is_complete(group, position) && !selection.is_chosen(group, row);
                in_window(position, key) && !is_left_out()
            }));
        }
        let mut positions = block.span.past..block.span.past + block.span.rows;
        let sees_all = positions.all(|position| in_window(position, keys.start) && in_window(position, keys.end - 1));
        (!sees_all).then(|| self.mask(block, keys, |_, position, key| in_window(position, key)))
    }

    /// `[1, queries * keys]`. `sees` takes a query's row in the batch, its position, and a key.
    fn mask(
        &self,
        block: &QueryBlock<'_>,
        keys: &Range<usize>,
        sees: impl Fn(usize, usize, usize) -> bool,
    ) -> Array<B> {
        let mut mask = Vec::with_capacity(block.span.rows * keys.len());
        for (row, position) in block.rows().zip(block.span.past..) {
            mask.extend(keys.clone().map(|key| if sees(row, position, key) { 0.0 } else { HIDDEN }));
        }
        Array::row(mask, self.platform.device())
    }
}

impl<B: Backend> Partial<B> {
    fn merge(self, other: Self) -> Self {
        let peak = Array::cat(vec![self.peak.clone(), other.peak.clone()], 1).row_maxima();
        let a = (self.peak - peak.clone()).exp();
        let b = (other.peak - peak.clone()).exp();
        let total = self.total * a.clone() + other.total * b.clone();
        Self { peak, total, weighted: self.weighted * a + other.weighted * b }
    }
}
