//! Launches split-KV attention over one or two caches: one launch for the runs of each cache, and one to combine them.

use coel_kernels::{
    attention::Attend,
    kv::{CacheShape, Span},
};
use cubecl::{CubeCount, Runtime, prelude::SequenceArg};

use super::{PagedCache, SCRATCH_FLOATS_MAX, rows, tile_rows, tiles};
use crate::{
    device::{
        attention::{self, ViewLaunch},
        dot::Language,
        quantize,
    },
    launch::launch,
    matrix::GpuVector,
    queue::{MatmulInput, Queue, Words, cubes},
};

/// The stored rows that queries attend to in one layer of a cache. See [`attention::View`] for the fields of [`Reach`].
pub(crate) struct Source<'a> {
    cache: &'a PagedCache,
    layer: usize,
    spans: &'a [Span<'a>],
    reach: Reach,
    chosen: Option<Words>,
}

#[derive(Clone, Copy)]
struct Reach {
    window: u32,
    ratio: usize,
    group_rows: usize,
    groups_max: u32,
}

impl Reach {
    const ALL: Self = Self { window: u32::MAX, ratio: 1, group_rows: 1, groups_max: u32::MAX };

    /// The largest number of runs that are visible to the rows of any one span.
    fn runs(self, spans: &[Span<'_>]) -> usize {
        let length =
            |seen: usize| (seen / self.ratio).min(self.groups_max as usize) * self.group_rows + seen % self.group_rows;
        let of_span = |span: &Span<'_>| {
            let first = length(span.past + 1).saturating_sub(self.window as usize) / attention::RUN;
            // A list shrinks when its incomplete group is completed, so the last row may not have the longest list.
            let last = (span.past + 1..=span.past + span.rows).rev().take(self.group_rows);
            last.map(|seen| length(seen).div_ceil(attention::RUN) - first).max()
        };
        spans.iter().filter_map(of_span).fold(1, usize::max)
    }
}

impl<'a> Source<'a> {
    /// Attends to each row's last `window` positions, or to all of them if `None`.
    pub(crate) fn new(cache: &'a PagedCache, layer: usize, spans: &'a [Span<'a>], window: Option<usize>) -> Self {
        let window = window.and_then(|window| u32::try_from(window).ok()).unwrap_or(u32::MAX);
        Self { cache, layer, spans, reach: Reach { window, ..Reach::ALL }, chosen: None }
    }

    /// Attends to the `chosen` groups of `ratio` positions, or to all groups if `None`. The cache has `group_rows` rows
    /// per group.
    pub(crate) fn grouped(self, ratio: usize, group_rows: usize, chosen: Option<Words>) -> Self {
        assert!(self.reach.window == u32::MAX, "groups have no window");
        let groups_max = chosen.as_ref().map_or(u32::MAX, |chosen| (chosen.len() / rows(self.spans)) as u32);
        Self { reach: Reach { ratio, group_rows, groups_max, ..self.reach }, chosen, ..self }
    }

    pub(crate) fn shape(&self) -> CacheShape {
        self.cache.shape
    }
}

/// Attention of `q` over `sources` with one softmax, written to `out` as f32 and int8. The first source has the layer's
/// main cache.
pub(crate) fn attend<R: Runtime>(
    queue: &Queue<R>,
    sources: &[Source<'_>],
    Attend { scale, sinks, latent, .. }: Attend<'_, GpuVector>,
    q: &Words,
    out: &MatmulInput,
    language: Language,
) {
    let main = sources[0].cache;
    let spans = sources[0].spans;
    let CacheShape { heads, kv_heads, head_dim, .. } = main.shape;
    let value_dim = latent.unwrap_or(head_dim);
    let tile_rows = tile_rows(main.shape);
    let n = rows(spans);
    assert!(q.len() == n * heads * head_dim && value_dim <= head_dim);
    assert!(sinks.is_none_or(|sinks| sinks.values.len() == heads));
    let positions = |span: &Span<'_>| (span.past, span.rows);
    for Source { cache, spans: own, .. } in sources {
        assert!(
            latent.is_some() == cache.is_latent && [cache.shape.kv_heads, cache.shape.head_dim] == [kv_heads, head_dim]
        );
        assert!(own.iter().map(positions).eq(spans.iter().map(positions)));
    }
    let tables: Vec<_> = sources.iter().map(|source| source.cache.spans(queue, source.spans)).collect();
    let runs: Vec<_> = sources.iter().map(|source| source.reach.runs(spans)).collect();
    let view = |index: usize| {
        let Reach { window, ratio, group_rows, groups_max } = sources[index].reach;
        ViewLaunch::new(window, ratio as u32, group_rows as u32, groups_max, runs[..index].iter().sum::<usize>() as u32)
    };
    let [table, tiles_there] = &*tables[0];
    let tiles = tiles(spans, tile_rows);
    let all_runs = runs.iter().sum::<usize>();
    let row_floats = heads * all_runs * (value_dim + 2);
    let together = (SCRATCH_FLOATS_MAX / row_floats).max(tile_rows).min(n);
    let parts = queue.empty(together * row_floats);
    let mut first = 0;
    while first + 1 < tiles.len() {
        let end = tiles.partition_point(|row| *row <= tiles[first] + together as u32) - 1;
        let rows = (tiles[end] - tiles[first]) as usize;
        queue.add_work(rows * heads * all_runs * attention::RUN * (head_dim + value_dim));
        for (index, Source { cache, layer, chosen, .. }) in sources.iter().enumerate() {
            // Rows with their own list of groups cannot share a tile.
            let (first, count, tile_rows) = match chosen {
                Some(_) => (tiles[first], rows, 1),
                None => (first as u32, end - first, tile_rows),
            };
            let [keys, values] = &cache.layers[*layer];
            let eights = (tile_rows * heads / kv_heads).div_ceil(attention::QUERIES);
            // SAFETY: the caller has checked that the spans' pages are within their cache, and `parts` is large enough
            // for these rows.
            unsafe {
                launch!(
                    attention::run::Run,
                    queue,
                    CubeCount::Static(runs[index] as u32, (kv_heads * eights) as u32, count as u32),
                    attention::RUN,
                    [
                        q.arg(),
                        keys.arg(),
                        values.arg(),
                        cache.pages(&tables[index][0]),
                        chosen.as_ref().unwrap_or(tiles_there).arg(),
                        parts.arg(),
                        view(index),
                        first,
                        all_runs as u32,
                        heads as u32,
                        scale
                    ],
                    [chosen.is_some(), language, PagedCache::kind(cache.shape), head_dim, value_dim]
                );
            }
        }
        let views: SequenceArg<R, attention::View> = (0..sources.len()).map(view).collect();
        // SAFETY: the launches above wrote every part that these rows see.
        unsafe {
            launch!(
                attention::combine::Combine,
                queue,
                cubes((rows * heads * value_dim).div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [
                    parts.arg(),
                    table.arg(),
                    sinks.map_or(table, |sinks| &sinks.words).arg(),
                    out.words.arg(),
                    views,
                    out.int8_at,
                    tiles[first],
                    tiles[end],
                    heads as u32,
                    all_runs as u32
                ],
                [sinks.is_some(), value_dim]
            );
        }
        first = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_that_no_row_sees_are_skipped() {
        let (span, last) = (|past, rows| Span { rows, past, pages: &[] }, |window| Reach { window, ..Reach::ALL });
        assert_eq!(Reach::ALL.runs(&[span(600, 3)]), 3);
        assert_eq!(last(90).runs(&[span(600, 3)]), 2, "positions 511 to 602");
        assert_eq!(last(89).runs(&[span(600, 3)]), 1, "positions 512 to 602");
        assert_eq!(last(89).runs(&[span(600, 3), span(0, 1)]), 1);
        let chosen = Reach { ratio: 4, group_rows: 4, groups_max: 64, ..Reach::ALL };
        assert_eq!(chosen.runs(&[span(999, 1)]), 1, "64 groups");
        assert_eq!(chosen.runs(&[span(998, 2)]), 2, "and three more positions for the first row");
    }
}
