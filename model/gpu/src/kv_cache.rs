//! The KV cache on the device, and attention over it.
//!
//! Owns [`PagedCache`]: for each layer a buffer of keys and one of values, `[pages, kv_heads, page_tokens]` of stored rows, all
//! reserved when it is made. A latent cache has keys only. Attention is two launches, the runs of all rows and their combination; rows are taken a
//! bounded number at a time, so that what lies between the two is bounded.

use std::{cell::RefCell, ops::Range, sync::Arc};

use coel_kernels::{
    angles::{Angles, Rotary},
    attention::Attend,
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
pub(crate) struct PagedCache {
    shape: CacheShape,
    /// Keys and values. In a latent cache both are the same buffer.
    layers: Vec<[Words; 2]>,
    is_latent: bool,
    /// Of the latest batch, for all of its layers: [`table`] and [`tiles`]; cosines and sines.
    spans: RefCell<Uploaded>,
    angles: RefCell<Uploaded>,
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

/// The fewest rows whose queries for one head of keys fill whole cubes.
fn tile_rows(shape: CacheShape) -> usize {
    attention::QUERIES >> (shape.heads / shape.kv_heads).trailing_zeros().min(attention::QUERIES.ilog2())
}

/// The first row of each tile, and the end of the last. A tile is up to `rows` rows of one session.
fn tiles(spans: &[Span<'_>], rows: usize) -> Vec<u32> {
    let (mut tiles, mut first) = (Vec::new(), 0);
    for span in spans {
        tiles.extend((first..first + span.rows as u32).step_by(rows));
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

impl PagedCache {
    pub(crate) fn new<R: Runtime>(queue: &Queue<R>, shape: CacheShape, is_latent: bool) -> Self {
        assert!(!is_latent || shape.kv_heads == 1);
        let words = shape.pages * shape.kv_heads * shape.page_tokens * Self::row_words(shape);
        let layers = (0..shape.layers).map(|_| {
            let keys = queue.reserve(words);
            [keys.clone(), if is_latent { keys } else { queue.reserve(words) }]
        });
        Self { shape, layers: layers.collect(), is_latent, spans: RefCell::default(), angles: RefCell::default() }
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
        let tables = [table(spans), tiles(spans, tile_rows(self.shape))];
        self.spans.borrow_mut().get(tables, |[table, tiles]| queue.upload_all([table, tiles]))
    }

    /// The cosines and sines of `n` rows on the device.
    fn angles<R: Runtime>(&self, queue: &Queue<R>, angles: &Angles, n: usize) -> Arc<[Words; 2]> {
        assert!(2 * angles.half() <= self.shape.head_dim && angles.cos().len() == n * angles.half());
        let angles = [angles.cos(), angles.sin()].map(|values| bytemuck::cast_slice(values).to_vec());
        self.angles.borrow_mut().get(angles, |[cos, sin]| queue.upload_all([cos, sin]))
    }

    fn pages<R: Runtime>(&self, table: &Words) -> PagesLaunch<R> {
        let CacheShape { kv_heads, page_tokens, .. } = self.shape;
        PagesLaunch::new(table.arg(), kv_heads as u32, page_tokens as u32, Self::row_words(self.shape) as u32)
    }

    /// Stores the keys and values of the rows of `spans`, and gives their queries as attention takes them.
    pub(crate) fn append<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        [q, k, v]: [Words; 3],
        Rotary { angles, norms, eps, clip }: Rotary<'_, GpuVector>,
    ) -> Words {
        let CacheShape { heads, kv_heads, head_dim, .. } = self.shape;
        let n: usize = spans.iter().map(|span| span.rows).sum();
        assert_eq!([q.len(), k.len(), v.len()], [heads, kv_heads, kv_heads].map(|heads| n * heads * head_dim));
        assert!(!self.is_latent, "a latent cache stores no values");
        let (half, angles) = (angles.half(), self.angles(queue, angles, n));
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
                    clip.unwrap_or(-1.0),
                    half as u32
                ],
                [norms.is_some(), Self::kind(self.shape), head_dim]
            );
        }
        queries
    }

    /// Stores the latent rows of `spans`, normed by `norm` and rotated, and gives their queries as attention takes them.
    pub(crate) fn append_latent<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        [absorbed, rotary, compressed]: [Words; 3],
        (norm, eps): (&GpuVector, f32),
        angles: &Angles,
    ) -> Words {
        let CacheShape { heads, head_dim, .. } = self.shape;
        let (n, rank, half) = (spans.iter().map(|span| span.rows).sum::<usize>(), norm.values.len(), angles.half());
        assert!(self.is_latent && rank + 2 * half == head_dim);
        let widths = [heads * rank, heads * 2 * half, head_dim];
        assert_eq!([&absorbed, &rotary, &compressed].map(Words::len), widths.map(|width| n * width));
        let (angles, queries) = (self.angles(queue, angles, n), queue.empty(n * heads * head_dim));
        // SAFETY: pages of spans are pages of this cache, which the caller has checked.
        unsafe {
            launch!(
                append::append_latent::AppendLatent,
                queue,
                CubeCount::Static(heads as u32 + 1, n as u32, 1),
                append::THREADS,
                [
                    absorbed.arg(),
                    rotary.arg(),
                    compressed.arg(),
                    norm.words.arg(),
                    angles[0].arg(),
                    angles[1].arg(),
                    self.pages(&self.spans(queue, spans)[0]),
                    queries.arg(),
                    self.layers[layer][0].arg(),
                    eps,
                    half as u32
                ],
                [Self::kind(self.shape), head_dim]
            );
        }
        queries
    }

    pub(crate) fn shape(&self) -> CacheShape {
        self.shape
    }

    /// Attention of `q`, the rows of `spans`, to `out` in both forms.
    pub(crate) fn attend<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        Attend { scale, window, sinks, latent, .. }: Attend<'_, GpuVector>,
        q: &Words,
        (out, int8_at): &(Words, u32),
    ) {
        let CacheShape { heads, kv_heads, head_dim, .. } = self.shape;
        let (value_dim, tile_rows) = (latent.unwrap_or(head_dim), tile_rows(self.shape));
        assert!(latent.is_some() == self.is_latent && value_dim <= head_dim);
        assert!(sinks.is_none_or(|sinks| sinks.values.len() == heads));
        let window = window.and_then(|window| u32::try_from(window).ok()).unwrap_or(u32::MAX);
        let eights = tile_rows * (heads / kv_heads) / attention::QUERIES;
        let ([keys, values], [table, tiles_there]) = (&self.layers[layer], &*self.spans(queue, spans));
        let (runs, tiles) = (runs(spans, window), tiles(spans, tile_rows));
        let row_floats = heads * runs.len() * (value_dim + 2);
        let together = (PARTS_MOST / row_floats).max(tile_rows).min(tiles[tiles.len() - 1] as usize);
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
                    CubeCount::Static(runs.len() as u32, (kv_heads * eights) as u32, (end - first) as u32),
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
                        heads as u32,
                        scale
                    ],
                    [Self::kind(self.shape), head_dim, value_dim]
                );
                launch!(
                    attention::combine::Combine,
                    queue,
                    cubes((rows * heads * value_dim).div_ceil(quantize::THREADS)),
                    quantize::THREADS,
                    [
                        parts.arg(),
                        table.arg(),
                        sinks.map_or(table, |sinks| &sinks.words).arg(),
                        out.arg(),
                        *int8_at,
                        tiles[first],
                        tiles[end],
                        heads as u32,
                        runs.len() as u32,
                        window,
                        runs.start as u32
                    ],
                    [sinks.is_some(), value_dim]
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
