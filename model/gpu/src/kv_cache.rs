//! The KV cache on the device, and attention over it.
//!
//! Owns [`GpuCache`]: for each layer a buffer of keys and one of values, `[pages, kv_heads, page_tokens]` of stored rows, all
//! reserved when it is made. Attention is two launches, the runs of all rows and their combination; rows are taken a
//! bounded number at a time, so that what lies between the two is bounded.

use std::{cell::RefCell, ops::Range, sync::Arc};

use coel_kernels::{
    angles::Rotary,
    kv::{CacheShape, KvPrecision, Span},
};
use cubecl::{CubeCount, Runtime};

use crate::{
    device::{
        append::{self, ProjectedLaunch},
        attention::{self, PagesLaunch},
        quantize,
    },
    launch::launch,
    matrix::GpuVector,
    queue::{Memo, Queue, Words, cubes},
};

/// Most floats between the two launches of attention.
const PARTS_MOST: usize = 16 << 20;

/// Keys and values of all sessions on one device.
#[derive(Debug)]
pub struct GpuCache {
    shape: CacheShape,
    layers: Vec<[Words; 2]>,
    /// Of the latest batch, for all of its layers: [`table`] and [`tiles`]; cosines and sines.
    spans: RefCell<Uploaded>,
    angles: Uploaded,
}

/// Two tables on the device.
type Uploaded = Memo<[Vec<u32>; 2], [Words; 2]>;

/// For each row how many positions it sees and where its pages are, then the pages of all sessions.
fn table(spans: &[Span<'_>]) -> Vec<u32> {
    let rows: usize = spans.iter().map(|span| span.rows).sum();
    let (mut table, mut pages) = (Vec::with_capacity(2 * rows), Vec::new());
    for span in spans {
        let first = (2 * rows + pages.len()) as u32;
        table.extend((span.past..span.past + span.rows).flat_map(|position| [position as u32 + 1, first]));
        pages.extend_from_slice(span.pages);
    }
    table.extend(pages);
    table
}

/// The first row of each tile, and the end of the last. A tile is a few rows of one session.
fn tiles(spans: &[Span<'_>]) -> Vec<u32> {
    let (mut tiles, mut first) = (Vec::new(), 0);
    for span in spans {
        tiles.extend((first..first + span.rows as u32).step_by(attention::QUERIES));
        first += span.rows as u32;
    }
    tiles.push(first);
    tiles
}

/// The runs of positions that rows of `spans` see, each the last `window` positions up to its own.
fn runs(spans: &[Span<'_>], window: u32) -> Range<usize> {
    let first = spans.iter().map(|span| (span.past + 1).saturating_sub(window as usize) / attention::RUN).min();
    let end = spans.iter().map(|span| (span.past + span.rows).div_ceil(attention::RUN)).max();
    first.unwrap_or(0)..end.unwrap_or(0)
}

impl GpuCache {
    pub(crate) fn new<R: Runtime>(queue: &Queue<R>, shape: CacheShape) -> Self {
        let words = shape.pages * shape.kv_heads * shape.page_tokens * Self::row_words(shape);
        let layers = (0..shape.layers).map(|_| [queue.reserve(words), queue.reserve(words)]).collect();
        Self { shape, layers, spans: RefCell::default(), angles: Memo::default() }
    }

    /// Of one head of a stored row.
    fn row_words(shape: CacheShape) -> usize {
        shape.precision.row_bytes(shape.head_dim) / 4
    }

    /// How the kernels call the precision.
    fn kind(shape: CacheShape) -> u32 {
        match shape.precision {
            KvPrecision::F32 => attention::F32,
            KvPrecision::F16 => attention::F16,
            KvPrecision::Q8 => attention::Q8,
        }
    }

    /// The table and the tiles of `spans` on the device.
    fn spans<R: Runtime>(&self, queue: &Queue<R>, spans: &[Span<'_>]) -> Arc<[Words; 2]> {
        self.spans.borrow_mut().get([table(spans), tiles(spans)], |[table, tiles]| queue.upload_all([table, tiles]))
    }

    fn pages<R: Runtime>(&self, table: &Words) -> PagesLaunch<R> {
        let CacheShape { kv_heads, page_tokens, .. } = self.shape;
        PagesLaunch::new(table.arg(), kv_heads as u32, page_tokens as u32, Self::row_words(self.shape) as u32)
    }

    /// Stores the keys and values of the rows of `spans`, and gives their queries as attention takes them.
    pub(crate) fn append<R: Runtime>(
        &mut self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        [q, k, v]: [Words; 3],
        Rotary { angles, norms, eps, clip }: Rotary<'_, GpuVector>,
    ) -> Words {
        let CacheShape { heads, kv_heads, head_dim, .. } = self.shape;
        let n: usize = spans.iter().map(|span| span.rows).sum();
        assert_eq!([q.len(), k.len(), v.len()], [heads, kv_heads, kv_heads].map(|heads| n * heads * head_dim));
        assert_eq!(angles.cos().len(), n * (head_dim / 2));
        let angles = [angles.cos(), angles.sin()].map(|values| bytemuck::cast_slice(values).to_vec());
        let angles = self.angles.get(angles, |[cos, sin]| queue.upload_all([cos, sin]));
        let projected = |values: &Words, which: usize, heads: usize| {
            let norm = norms.map_or(values, |norms| &norms[which].words);
            ProjectedLaunch::new(values.arg(), norm.arg(), norm.len() as u32, heads as u32)
        };
        let (queries, [keys, values]) = (queue.empty(q.len()), &self.layers[layer]);
        // SAFETY: pages of spans are pages of this cache, which the caller has checked.
        unsafe {
            launch!(
                append::append::Append,
                queue,
                CubeCount::Static(heads as u32, n as u32, 1),
                append::THREADS,
                [
                    projected(&q, 0, heads),
                    projected(&k, 1, kv_heads),
                    v.arg(),
                    angles[0].arg(),
                    angles[1].arg(),
                    self.pages(&self.spans(queue, spans)[0]),
                    queries.arg(),
                    keys.arg(),
                    values.arg(),
                    eps,
                    clip.unwrap_or(-1.0)
                ],
                [norms.is_some(), Self::kind(self.shape), head_dim]
            );
        }
        queries
    }

    /// Attention of `q`, the rows of `spans`, each over the last `window` positions up to its own, to `out` in both forms.
    pub(crate) fn attend<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        window: u32,
        q: &Words,
        (out, int8_at): &(Words, u32),
    ) {
        let CacheShape { heads, head_dim, .. } = self.shape;
        let ([keys, values], [table, tiles_there]) = (&self.layers[layer], &*self.spans(queue, spans));
        let (runs, tiles) = (runs(spans, window), tiles(spans));
        let row_floats = heads * runs.len() * (head_dim + 2);
        let together = (PARTS_MOST / row_floats).max(attention::QUERIES).min(tiles[tiles.len() - 1] as usize);
        let parts = queue.empty(together * row_floats);
        let mut first = 0;
        while first + 1 < tiles.len() {
            let end = tiles.partition_point(|row| *row <= tiles[first] + together as u32) - 1;
            let rows = (tiles[end] - tiles[first]) as usize;
            // SAFETY: pages of spans are pages of this cache, which the caller has checked; `parts` holds these rows.
            unsafe {
                launch!(
                    attention::run::Run,
                    queue,
                    CubeCount::Static(runs.len() as u32, heads as u32, (end - first) as u32),
                    attention::RUN,
                    [
                        q.arg(),
                        keys.arg(),
                        values.arg(),
                        self.pages(table),
                        tiles_there.arg(),
                        parts.arg(),
                        first as u32,
                        window,
                        runs.start as u32,
                        1.0 / (head_dim as f32).sqrt()
                    ],
                    [Self::kind(self.shape), head_dim]
                );
                launch!(
                    attention::combine::Combine,
                    queue,
                    cubes((rows * heads * head_dim).div_ceil(quantize::THREADS)),
                    quantize::THREADS,
                    [
                        parts.arg(),
                        table.arg(),
                        out.arg(),
                        *int8_at,
                        tiles[first],
                        tiles[end],
                        heads as u32,
                        runs.len() as u32,
                        window,
                        runs.start as u32
                    ],
                    [head_dim]
                );
            }
            first = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_tells_every_row_what_it_sees() {
        let spans = [Span { rows: 2, past: 3, pages: &[7, 9] }, Span { rows: 1, past: 0, pages: &[4] }];
        assert_eq!(table(&spans), [4, 6, 5, 6, 1, 8, 7, 9, 4]);
    }

    #[test]
    fn runs_that_no_row_sees_are_skipped() {
        let span = |past, rows| Span { rows, past, pages: &[] };
        assert_eq!(runs(&[span(600, 3)], u32::MAX), 0..3);
        assert_eq!(runs(&[span(600, 3)], 90), 1..3, "positions 511 to 602");
        assert_eq!(runs(&[span(600, 3)], 89), 2..3, "positions 512 to 602");
        assert_eq!(runs(&[span(600, 3), span(0, 1)], 89), 0..3);
    }
}
