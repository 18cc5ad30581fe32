//! Causal grouped-query attention over the KV cache: `softmax(scale * q k^T + mask) v`.
//!
//! It is computed for blocks of queries and keys, so its working memory does not grow with the context.

use std::ops::Range;

use burn::tensor::backend::Backend;
use coel_kernels::kv::{CacheShape, Span};

use crate::{array::Array, pages::Pages, platform::Platform};

/// Queries in a block.
pub(crate) const QUERIES: usize = 64;
/// Keys in a block.
pub(crate) const KEYS: usize = 512;
/// Added to the scores of hidden keys. It is finite so that a block may hide all its keys from a query.
const HIDDEN: f32 = -1e38;

/// One layer's attention.
pub(crate) struct Attention<'a, B: Backend> {
    pub(crate) platform: &'a dyn Platform<B>,
    pub(crate) cache: &'a Pages<B>,
    /// The layer's index in the cache.
    pub(crate) slot: usize,
    pub(crate) window: Option<usize>,
    pub(crate) scale: f32,
    /// A further logit for each head, `[1, heads]`, whose value is zero.
    pub(crate) sinks: Option<&'a Array<B>>,
    /// How much of a stored value is used, from its start.
    pub(crate) value_dim: usize,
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
        Self { platform, cache, slot, window: None, scale, sinks: None, value_dim: cache.shape().head_dim }
    }

    /// Attends from `q [n, heads * head_dim]`, the rows of `spans`, whose keys and values are already stored.
    pub(crate) fn apply(&self, q: Array<B>, spans: &[Span<'_>]) -> Array<B> {
        let (mut blocks, mut row) = (Vec::new(), 0);
        for span in spans {
            for first in (0..span.rows).step_by(QUERIES) {
                let rows = QUERIES.min(span.rows - first);
                blocks.push((row, Span { rows, past: span.past + first, pages: span.pages }));
                row += rows;
            }
        }
        let q = q * self.scale;
        let block = |index: usize| {
            let (row, span) = &blocks[index];
            self.block(q.clone().slice(0, *row..row + span.rows), span)
        };
        Array::cat(self.platform.map(blocks.len(), &block), 0)
    }

    /// The positions that the query at `position` sees.
    fn visible(&self, position: usize) -> Range<usize> {
        self.window.map_or(0, |window| (position + 1).saturating_sub(window))..position + 1
    }

    fn block(&self, q: Array<B>, span: &Span<'_>) -> Array<B> {
        let CacheShape { heads, kv_heads, head_dim, .. } = self.cache.shape();
        // Consecutive query heads share a key head.
        let q =
            q.rows_of(head_dim).regroup(span.rows, heads).reshape([kv_heads, heads / kv_heads * span.rows, head_dim]);
        let (start, end) = (self.visible(span.past).start, span.past + span.rows);
        let parts = (start..end).step_by(KEYS).map(|first| self.partial(q.clone(), span, first..end.min(first + KEYS)));
        let Partial { peak, mut total, weighted } =
            parts.reduce(Partial::merge).expect("a query sees its own position");
        if let Some(sinks) = self.sinks {
            let sinks = sinks.clone().rows_of(1).rows((0..heads * span.rows).map(|row| row / span.rows));
            total = total + (sinks - peak).exp();
        }
        (weighted / total).regroup(heads, span.rows).reshape([span.rows, heads * self.value_dim])
    }

    /// `q` is `[kv_heads, queries of all heads in the group, head_dim]`.
    fn partial(&self, q: Array<B>, span: &Span<'_>, keys: Range<usize>) -> Partial<B> {
        let [kv_heads, queries, _] = q.dims();
        let [k, v] = self.cache.read(self.platform, self.slot, span, keys.clone()).map(|x| x.swap(0, 1));
        let mut scores = self.platform.matmul(q, k.swap(1, 2));
        if let Some(mask) = self.mask(span, &keys) {
            scores = scores.rows_of(span.rows * keys.len()) + mask;
        }
        let scores = scores.rows_of(keys.len());
        let peak = scores.clone().row_maxima();
        let weights = (scores - peak.clone()).exp();
        let total = weights.clone().row_sums();
        let (weights, v) = (weights.reshape([kv_heads, queries, keys.len()]), v.slice(2, 0..self.value_dim));
        Partial { peak, total, weighted: self.platform.matmul(weights, v).rows_of(self.value_dim) }
    }

    /// `[1, queries * keys]`, or `None` if every query sees every key.
    fn mask(&self, span: &Span<'_>, keys: &Range<usize>) -> Option<Array<B>> {
        let rows = (span.past..span.past + span.rows).map(|position| self.visible(position));
        if rows.clone().all(|visible| visible.start <= keys.start && keys.end <= visible.end) {
            return None;
        }
        let row =
            |visible: Range<usize>| keys.clone().map(move |key| if visible.contains(&key) { 0.0 } else { HIDDEN });
        Some(Array::row(rows.flat_map(row).collect(), self.platform.device()))
    }
}

impl<B: Backend> Partial<B> {
    fn merge(self, other: Self) -> Self {
        let peak = Array::cat(vec![self.peak.clone(), other.peak.clone()], 1).row_maxima();
        let (a, b) = ((self.peak - peak.clone()).exp(), (other.peak - peak.clone()).exp());
        let total = self.total * a.clone() + other.total * b.clone();
        Self { peak, total, weighted: self.weighted * a + other.weighted * b }
    }
}
