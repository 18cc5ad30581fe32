//! A layer's auxiliary paged caches, with a row for each recent position or for each group of positions.

use std::ops::Range;

use burn::tensor::backend::Backend;
use coel_kernels::{groups::completed, kv::Span};

use crate::{
    array::Array,
    attention::{key_blocks, query_blocks},
    pages::Pages,
    platform::Platform,
};

/// A batch's sequences in layer `slot` of `pages`.
pub(crate) struct SideCache<'a, B: Backend> {
    pub(crate) pages: &'a mut Pages<B>,
    pub(crate) slot: usize,
    /// In tokens, even if the cache has one row per group.
    pub(crate) spans: Vec<Span<'a>>,
}

impl<B: Backend> SideCache<'_, B> {
    /// Stores a row for each token of the batch.
    pub(crate) fn store(&mut self, platform: &dyn Platform<B>, rows: Array<B>) {
        self.pages.write(platform, self.slot, &self.spans, vec![rows]);
    }

    /// Stores a row for each group that the batch completes, if there are any.
    pub(crate) fn store_groups(&mut self, platform: &dyn Platform<B>, rows: Option<Array<B>>, ratio: usize) {
        let Some(rows) = rows else { return };
        let spans: Vec<_> = self.spans.iter().map(|span| completed(span, ratio)).collect();
        self.pages.write(platform, self.slot, &spans, vec![rows]);
    }

    /// Stored rows of a sequence, `[rows, width]`.
    pub(crate) fn read(&self, platform: &dyn Platform<B>, span: &Span<'_>, rows: Range<usize>) -> Array<B> {
        let [rows, _] = self.pages.read(platform, self.slot, span, rows);
        rows.rows_of(self.pages.shape().head_dim)
    }

    /// The `len` rows before position `end`, with zeros for those before the start of the sequence.
    pub(crate) fn before(&self, platform: &dyn Platform<B>, span: &Span<'_>, end: usize, len: usize) -> Array<B> {
        let stored = self.read(platform, span, end.saturating_sub(len)..end);
        let width = self.pages.shape().head_dim;
        let missing = len.saturating_sub(end);
        if missing == 0 {
            return stored;
        }
        let zeros = Array::new(vec![0.0; missing * width], [missing, width], platform.device());
        Array::cat(vec![zeros, stored], 0)
    }

    /// [`Sequences::top_groups`](crate::layer::Sequences::top_groups) among the stored keys. It keeps only the best
    /// groups after each block of keys, so its memory does not grow with the context.
    pub(crate) fn top_groups(
        &self,
        platform: &dyn Platform<B>,
        q: Array<B>,
        weights: Option<Array<B>>,
        ratio: usize,
        count: usize,
    ) -> Vec<Vec<usize>> {
        let [rows, width] = q.dims();
        let head_dim = self.pages.shape().head_dim;
        let heads = width / head_dim;
        let weights = weights.unwrap_or_else(|| Array::new(vec![1.0; rows * heads], [rows, heads], platform.device()));
        let mut chosen = Vec::with_capacity(rows);
        for block in query_blocks(&self.spans) {
            let span = &block.span;
            let q = q.clone().slice(0, block.rows()).rows_of(head_dim);
            let weights = weights.clone().slice(0, block.rows()).reshape([span.rows, 1, heads]);
            // Each row's best groups so far, with their scores.
            let mut best: Vec<Vec<(f32, usize)>> = vec![Vec::new(); span.rows];
            for groups in key_blocks(0..(span.past + span.rows) / ratio) {
                let products = platform.matmul(q.clone(), self.read(platform, span, groups.clone()).swap(0, 1));
                let positive = products.clamp(0.0, f32::MAX).reshape([span.rows, heads, groups.len()]);
                let scores = platform.download(platform.matmul(weights.clone(), positive));
                for ((best, scores), position) in best.iter_mut().zip(scores.chunks(groups.len())).zip(span.past..) {
                    let visible_groups = groups.start..(position + 1) / ratio;
                    // Adding zero makes -0 tie with 0, and the stable sort gives a tie to the earlier group.
                    best.extend(scores.iter().map(|score| score + 0.0).zip(visible_groups));
                    best.sort_by(|(a, _), (b, _)| b.total_cmp(a));
                    best.truncate(count);
                }
            }
            for mut best in best {
                best.sort_unstable_by_key(|(_, group)| *group);
                chosen.push(best.iter().map(|(_, group)| *group).collect());
            }
        }
        chosen
    }
}
