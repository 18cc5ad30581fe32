//! Launches split-KV attention over one or two caches: one launch for the runs of each cache, and one to combine them.

use std::ops::Range;

use coel_kernels::{
    angles::Rotary,
    attention::Attend,
    kv::{CacheShape, KvPrecision, Span},
};
use cubecl::{CubeCount, Runtime};

use super::{AttentionKernel, NO_CLIP, PagedCache, fitting_rows, rows, tiles};
use crate::{
    device::{attention, attention_mma, attention_split, dot::Language, quantize},
    launch::{Many, NewRowArg, ViewArg, launch},
    matrix::GpuVector,
    queue::{MatmulInput, Queue, Words, cubes},
};

/// Limits of [`attention_split`]: its cubes for each multiprocessor, and the rows of a sequence. The self-check's prompt
/// is longer, so it compares both kernels on any device.
const SPLIT_CUBES_MAX: usize = 3;
const SPLIT_ROWS_MAX: usize = 16;
/// This many runs of a prompt are folded on any device. The self-check's prompt has as many.
const FOLDED_RUNS_MIN: usize = 2;

/// The stored rows that queries attend to in one layer of a cache. See [`attention::View`] for the fields of [`Reach`].
pub(crate) struct Source<'a> {
    cache: &'a PagedCache,
    layer: usize,
    spans: &'a [Span<'a>],
    reach: Reach,
    chosen: Option<Words>,
    /// The batch's single row, if the launch of the runs has to store it.
    new_row: Option<PendingRow<'a>>,
}

/// The projected keys and values of a single row, with the cosines and sines of its `rotary`.
struct PendingRow<'a> {
    k: Words,
    v: Words,
    rotary: Rotary<'a, GpuVector>,
    angles: [Words; 2],
}

/// The argument for `row`. The kernel does not read the `placeholder` for a missing row or norm.
fn new_row_arg<'a>(row: Option<&'a PendingRow<'_>>, placeholder: &'a Words) -> NewRowArg<'a> {
    let buffers = row.map(|PendingRow { k, v, angles: [cos, sin], .. }| [k, v, cos, sin]);
    let [k, v, cos, sin] = buffers.unwrap_or([placeholder; 4]).map(Words::arg);
    let rotary = row.map(|row| &row.rotary);
    let norms = rotary.and_then(|rotary| rotary.norms);
    let [q_norm, k_norm] = norms.map_or([placeholder.arg(); 2], |norms| norms.map(|norm| norm.words.arg()));
    let eps = rotary.map_or(0.0, |rotary| rotary.eps);
    let limit = rotary.and_then(|rotary| rotary.clip).unwrap_or(NO_CLIP);
    let half = rotary.map_or(0, |rotary| rotary.angles.half() as u32);
    NewRowArg { k, v, q_norm, k_norm, cos, sin, eps, limit, half }
}

/// The columns of a cube of [`attention_split`], if that kernel should take a launch that has `whole_cubes` of its cubes
/// with whole heads. Runs are split if that leaves each multiprocessor only a few cubes, and narrowly if it leaves each
/// only one.
fn split_columns(shape: CacheShape, whole_cubes: usize, processors: usize) -> Option<usize> {
    let mut splits = attention_split::COLUMNS.into_iter().zip([1, SPLIT_CUBES_MAX]);
    let (columns, _) = splits.find(|(columns, most)| shape.head_dim / columns * whole_cubes <= most * processors)?;
    (shape.precision == KvPrecision::F16).then_some(columns)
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
        spans.iter().filter_map(|span| self.span_runs(span)).fold(1, usize::max)
    }

    /// Whether a cube on tensor cores should fold all runs of its queries, which spares their partial results the way
    /// through device memory. No cube may then take much longer than a multiprocessor's share of the work.
    fn folds(self, spans: &[Span<'_>], heads: usize, processors: usize) -> bool {
        let has_prompt = spans.iter().any(|span| span.rows > SPLIT_ROWS_MAX);
        let cubes = |span: &Span<'_>| (span.rows * heads).div_ceil(attention_mma::QUERIES);
        let cube_runs: usize = spans.iter().filter_map(|span| Some(cubes(span) * self.span_runs(span)?)).sum();
        has_prompt && self.runs(spans) <= FOLDED_RUNS_MIN + cube_runs / processors
    }

    /// The number of runs that the rows of `span` see. `None` if it has no rows.
    fn span_runs(self, span: &Span<'_>) -> Option<usize> {
        let first_run = self.list_length(span.past + 1).saturating_sub(self.window as usize) / attention::RUN;
        // A list shrinks when its incomplete group is completed, so the last row may not have the longest list.
        let last_rows = (span.past + 1..=span.past + span.rows).rev().take(self.group_rows);
        last_rows.map(|seen| self.list_length(seen).div_ceil(attention::RUN) - first_run).max()
    }

    /// The entries in the list of a row that sees `seen` positions: its whole groups, then its incomplete one.
    fn list_length(self, seen: usize) -> usize {
        let groups = (seen / self.ratio).min(self.groups_max as usize);
        groups * self.group_rows + seen % self.group_rows
    }
}

impl<'a> Source<'a> {
    /// Attends to each row's last `window` positions, or to all of them if `None`.
    pub(crate) fn new(cache: &'a PagedCache, layer: usize, spans: &'a [Span<'a>], window: Option<usize>) -> Self {
        let window = window.and_then(|window| u32::try_from(window).ok()).unwrap_or(u32::MAX);
        Self { cache, layer, spans, reach: Reach { window, ..Reach::ALL }, chosen: None, new_row: None }
    }

    /// Like [`PagedCache::append`], for the [`attend`] over this source alone that must follow. If that can do the work
    /// within its runs, nothing is launched, and the queries are returned as they are.
    pub(crate) fn append<R: Runtime>(
        &mut self,
        queue: &Queue<R>,
        [q, k, v]: [Words; 3],
        rotary: Rotary<'a, GpuVector>,
        angles: [Words; 2],
    ) -> Words {
        let CacheShape { heads, kv_heads, head_dim, .. } = self.shape();
        let whole_cubes =
            self.reach.runs(self.spans) * kv_heads * (heads / kv_heads).div_ceil(attention_split::QUERIES);
        let is_split = self.cache.kernel == AttentionKernel::TensorCores
            && split_columns(self.shape(), whole_cubes, queue.processors()).is_some();
        // A cube has only some heads, so it cannot norm a whole row.
        let norms_heads = rotary.norms.iter().flatten().all(|norm| norm.values.len() == head_dim);
        if rows(self.spans) != 1 || !is_split || !norms_heads {
            return self.cache.append(queue, self.layer, self.spans, [q, k, v], rotary, &angles);
        }
        assert!([k.len(), v.len()] == [kv_heads * head_dim; 2] && 2 * rotary.angles.half() <= head_dim);
        self.new_row = Some(PendingRow { k, v, rotary, angles });
        q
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

/// Attention of `q` over `sources` with one softmax, times the sigmoid of any `gate`, written to `out` as f32 and int8.
/// The first source has the layer's main cache.
pub(crate) fn attend<R: Runtime>(
    queue: &Queue<R>,
    sources: &[Source<'_>],
    Attend { scale, sinks, latent, .. }: Attend<'_, GpuVector>,
    q: &Words,
    gate: Option<&Words>,
    out: &MatmulInput,
    language: Language,
) {
    let main = sources[0].cache;
    let spans = sources[0].spans;
    let CacheShape { heads, kv_heads, head_dim, .. } = main.shape;
    let value_dim = latent.unwrap_or(head_dim);
    let tile_rows = main.kernel.tile_rows(main.shape, spans);
    let n = rows(spans);
    assert!(q.len() == n * heads * head_dim && value_dim <= head_dim);
    assert!(sinks.is_none_or(|sinks| sinks.values.len() == heads));
    assert!(gate.is_none_or(|gate| gate.len() == n * heads * value_dim));
    let positions = |span: &Span<'_>| (span.past, span.rows);
    for source in sources {
        let shape = source.cache.shape;
        assert!(latent.is_some() == source.cache.is_latent && shape.kv_heads == kv_heads && shape.head_dim == head_dim);
        assert!(source.spans.iter().map(positions).eq(spans.iter().map(positions)));
    }
    let tables: Vec<_> = sources.iter().map(|source| source.cache.spans(queue, source.spans)).collect();
    let seen_runs = sources.iter().map(|source| source.reach.runs(spans));
    let row_work = heads * seen_runs.clone().sum::<usize>() * attention::RUN * (head_dim + value_dim);
    let is_folded = main.kernel == AttentionKernel::TensorCores
        && head_dim <= attention_mma::FOLDED_DIM_MAX
        && matches!(sources, [source] if source.reach.folds(spans, heads, queue.processors()));
    let runs = if is_folded { vec![1] } else { seen_runs.collect() };
    let all_runs = runs.iter().sum::<usize>();
    let tiles = tiles(spans, tile_rows);
    let row_floats = heads * all_runs * (value_dim + 2);
    let chunk_rows_max = fitting_rows(queue, row_floats, row_work).max(tile_rows).min(n);
    let parts = queue.empty(chunk_rows_max * row_floats);
    let call = Call { sources, tables: &tables, runs: &runs, all_runs, tiles: &tiles, parts: &parts, value_dim };

    // Each chunk is as many whole tiles as `parts` has room for.
    let mut first_tile = 0;
    let tile_count = tiles.len() - 1;
    while first_tile < tile_count {
        let row_limit = tiles[first_tile] + chunk_rows_max as u32;
        let end_tile = tiles.partition_point(|row| *row <= row_limit) - 1;
        let rows = (tiles[end_tile] - tiles[first_tile]) as usize;
        queue.add_work(rows * row_work);
        for index in 0..sources.len() {
            call.launch_runs(queue, index, first_tile..end_tile, q, scale, language);
        }
        call.combine(queue, first_tile..end_tile, sinks, gate, out);
        first_tile = end_tile;
    }
}

/// The inputs that all launches of one [`attend`] share.
struct Call<'a> {
    sources: &'a [Source<'a>],
    /// Each source's page table and tiles, on the device.
    tables: &'a [[Words; 2]],
    /// Each source's partial results for a head, and their sum. A source has one for each run, unless it folds them.
    runs: &'a [usize],
    all_runs: usize,
    /// The first row of each tile, and the end of the last.
    tiles: &'a [u32],
    /// `[rows of a chunk, heads, all_runs, value_dim + 2]`: each run's weighted values, highest score and sum of
    /// exponentials.
    parts: &'a Words,
    value_dim: usize,
}

impl Call<'_> {
    fn view(&self, index: usize) -> ViewArg {
        let Reach { window, ratio, group_rows, groups_max } = self.sources[index].reach;
        let first_part = self.runs[..index].iter().sum::<usize>() as u32;
        ViewArg { window, ratio: ratio as u32, group_rows: group_rows as u32, groups_max, first_part }
    }

    /// Writes the parts of source `index` for the tiles in `chunk`.
    fn launch_runs<R: Runtime>(
        &self,
        queue: &Queue<R>,
        index: usize,
        chunk: Range<usize>,
        q: &Words,
        scale: f32,
        language: Language,
    ) {
        let Self { sources, tables, runs, all_runs, tiles, parts, value_dim } = *self;
        let Source { cache, layer, chosen, new_row, .. } = &sources[index];
        let shape = sources[0].cache.shape;
        let CacheShape { heads, kv_heads, head_dim, .. } = shape;
        let chunk_rows = (tiles[chunk.end] - tiles[chunk.start]) as usize;
        // Rows with their own list of groups cannot share a tile, so each of them is a tile of its own.
        let is_listed = chosen.is_some();
        let first_tile = if is_listed { tiles[chunk.start] } else { chunk.start as u32 };
        let tile_count = if is_listed { chunk_rows } else { chunk.len() };
        let rows_per_tile = if is_listed { 1 } else { sources[0].cache.kernel.tile_rows(shape, sources[0].spans) };
        let span_rows = sources[0].spans.iter().map(|span| span.rows).fold(1, usize::max);
        let rows_per_tile = rows_per_tile.min(span_rows);
        let grid = |cubes_per_run: usize, queries: usize| {
            [runs[index] * cubes_per_run, kv_heads * (rows_per_tile * heads / kv_heads).div_ceil(queries), tile_count]
        };
        let [keys, values] = &cache.layers[*layer];
        let [table, _] = &tables[index];
        let [_, device_tiles] = &tables[0];
        let tiles_or_chosen = chosen.as_ref().unwrap_or(device_tiles);
        let kind = PagedCache::kind(cache.shape);
        let whole_cubes = grid(1, attention_split::QUERIES).iter().product();
        let split = split_columns(cache.shape, whole_cubes, queue.processors()).filter(|_| span_rows <= SPLIT_ROWS_MAX);
        assert!(new_row.is_none() || split.is_some(), "only split runs store a row");
        let is_normed = new_row.as_ref().is_some_and(|row| row.rotary.norms.is_some());
        // The kernels share most arguments, but read queries and keys, and write parts, in vectors of their own widths.
        macro_rules! launch_with {
            ($module:ident::$function:ident::$kernel:ident, $grid:expr, $threads:expr, $widths:expr, [$($own:expr),*], [$($constant:expr),*]) => {{
                let [q_words, key_words, part_words] = $widths;
                let [x, y, z] = $grid.map(|count| count as u32);
                launch!(
                    $module::$function::$kernel,
                    queue,
                    CubeCount::Static(x, y, z),
                    $threads,
                    [
                        q.vectors(q_words),
                        keys.vectors(key_words),
                        values.arg(),
                        cache.pages(table),
                        tiles_or_chosen.arg(),
                        $($own,)*
                        parts.vectors(part_words),
                        self.view(index),
                        first_tile,
                        all_runs as u32,
                        heads as u32,
                        scale
                    ],
                    [$($constant),*]
                )
            }};
        }
        // SAFETY: the caller has checked that the spans' pages are within their cache, and `parts` is large enough for
        // these rows.
        unsafe {
            match (cache.kernel, split) {
                (AttentionKernel::Portable, _) => launch_with!(
                    attention::run::Run,
                    grid(1, attention::QUERIES),
                    attention::RUN,
                    [1, 1, 1],
                    [],
                    [is_listed, language, kind, head_dim, value_dim]
                ),
                (AttentionKernel::TensorCores, None) => launch_with!(
                    attention_mma::run_mma::RunMma,
                    grid(1, attention_mma::QUERIES),
                    attention_mma::THREADS,
                    [4, 1, 2],
                    [],
                    [is_listed, kind, head_dim]
                ),
                (AttentionKernel::TensorCores, Some(columns)) => launch_with!(
                    attention_split::run_split::RunSplit,
                    grid(head_dim / columns, attention_split::QUERIES),
                    attention_split::THREADS,
                    [1, 4, 2],
                    [new_row_arg(new_row.as_ref(), table)],
                    [is_listed, new_row.is_some(), is_normed, columns, head_dim]
                ),
            }
        }
    }

    /// Merges the parts of all sources into `out`, for the tiles in `chunk`.
    fn combine<R: Runtime>(
        &self,
        queue: &Queue<R>,
        chunk: Range<usize>,
        sinks: Option<&GpuVector>,
        gate: Option<&Words>,
        out: &MatmulInput,
    ) {
        let Self { sources, tables, all_runs, tiles, parts, value_dim, .. } = *self;
        let heads = sources[0].cache.shape.heads;
        let chunk_rows = (tiles[chunk.end] - tiles[chunk.start]) as usize;
        let [table, _] = &tables[0];
        let views: Many<attention::View, _> = (0..sources.len()).map(|index| self.view(index)).collect();
        // SAFETY: `launch_runs` has written every part that these rows see. Placeholders are not read.
        unsafe {
            launch!(
                attention::combine::Combine,
                queue,
                cubes((chunk_rows * heads * value_dim).div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [
                    parts.arg(),
                    table.arg(),
                    sinks.map_or(table, |sinks| &sinks.words).arg(),
                    gate.unwrap_or(table).arg(),
                    out.words.arg(),
                    views,
                    out.int8_at,
                    tiles[chunk.start],
                    tiles[chunk.end],
                    heads as u32,
                    all_runs as u32
                ],
                [sinks.is_some(), gate.is_some(), value_dim]
            );
        }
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

    #[test]
    fn runs_are_folded_if_the_cubes_still_fill_the_device() {
        let span = |past, rows| Span { rows, past, pages: &[] };
        let folds = |spans: &[Span<'_>]| Reach::ALL.folds(spans, 16, 28);
        assert!(folds(&[span(32_000, 512)]));
        assert!(!folds(&[span(32_000, 32)]), "8 cubes for 28 multiprocessors");
        assert!(!folds(&[span(0, 64), span(32_000, 1)]), "one cube would take the decoded row's whole context");
        assert!(!folds(&[span(32_000, 1); 64]));
        assert!(Reach::ALL.folds(&[span(243, 24)], 1, 200), "the self-check");
    }
}
