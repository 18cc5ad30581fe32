//! Maps an engine's caches to the store's records, and looks prefixes up in its index. Does no I/O.
//!
//! A *run* has a record for each layer with that layer's full-pool pages. A resume point's records have the window
//! pages and the recurrent state. Layers are looked up separately, since they may have been written by other stages.

use std::{collections::VecDeque, iter, ops::Range};

use crate::{
    nn::kv_cache::{CachePlan, CachePool},
    serve::{
        admission::Query,
        disk::{Kind, ModelCache, Prefix, Track},
        lineage::{Keys, digest},
        state::EngineState,
    },
};

/// Runs are split at every multiple of this many pages. A run's encryption key depends on all its tokens, so a prompt
/// that diverges inside a run can use none of it.
const RUN_PAGES: usize = 8;

/// The most output rows in a run, unless one page has more. Records are held in memory whole, outside the budget, and
/// with several residual streams a page's rows take 2 MiB.
const ROWS_BYTES_MAX: usize = 4 << 20;

/// The furthest page boundary at which a run that contains `page` can end.
fn run_end(page: usize) -> usize {
    (page + 1).next_multiple_of(RUN_PAGES)
}

/// Like [`run_end`], for a new run that starts at `page` and has `rows_bytes` of output rows per page.
pub(super) fn new_run_end(page: usize, rows_bytes: usize) -> usize {
    let pages_max = (ROWS_BYTES_MAX / rows_bytes.max(1)).max(1);
    run_end(page).min(page + pages_max)
}

/// The tracks that store the pages computed under one page key.
#[derive(Clone)]
pub(super) struct Tracks {
    pub(super) key: u64,
    pub(super) layers: Vec<Track>,
    /// The track of the stage's output rows or, on the last stage, of the MTP layer. It is optional in a run.
    pub(super) extra: Track,
}

/// A stored record.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) kind: Kind,
    pub(super) end: Prefix,
    pub(super) track: Track,
    pub(super) pages: Range<usize>,
    pub(super) bytes: usize,
}

/// A range of pages that can be restored from a single record per layer.
pub(super) struct Span {
    pub(super) key: u64,
    pub(super) pages: Range<usize>,
    pub(super) layers: Vec<Source>,
    pub(super) extra: Option<Source>,
}

/// The records that extend a session's prefix.
pub(in crate::serve) struct Hit {
    pub(in crate::serve) pages: Range<usize>,
    pub(super) spans: Vec<Span>,
    /// The records of the resume point at the end of `pages`. Empty if the engine needs no resume points.
    pub(super) point: Vec<Source>,
}

pub(super) struct Catalog {
    pub(super) cache: ModelCache,
    pub(super) page_tokens: usize,
    pub(super) caches: CachePlan,
    keys: Keys,
    layers: Range<usize>,
    has_head: bool,
    /// The size of a page's output rows.
    pub(super) rows_bytes: usize,
}

impl Catalog {
    pub(super) fn new(state: &EngineState, cache: ModelCache) -> Self {
        let row_bytes = state.spec.residual_width() * size_of::<f32>();
        Self {
            cache,
            page_tokens: state.settings.page_tokens,
            caches: state.cache_plan(),
            keys: state.keys.clone(),
            layers: state.layers(),
            has_head: state.has_head(),
            rows_bytes: if state.has_head() { 0 } else { state.settings.page_tokens * row_bytes },
        }
    }

    /// The prefix at each page boundary, starting with the empty one.
    pub(super) fn prefixes(&self, tokens: &[u32]) -> Vec<Prefix> {
        let ends = tokens.chunks_exact(self.page_tokens).scan(Prefix::EMPTY, |prefix, page| {
            *prefix = prefix.then(page);
            Some(*prefix)
        });
        iter::once(Prefix::EMPTY).chain(ends).collect()
    }

    /// The tracks for a page key. `None` if pages with this key must not be stored on disk.
    pub(super) fn tracks(&self, key: u64) -> Option<Tracks> {
        let layers = self.layers.clone().zip(self.keys.identities(key)?);
        let layers = Vec::from_iter(layers.map(|(layer, identity)| Track { layer: layer as u16, identity }));
        let last = *layers.last()?;
        let name = if self.has_head { "mtp" } else { "output rows" };
        let extra = Track { identity: digest(&[&last.identity, name.as_bytes()]), ..last };
        Some(Tracks { key, layers, extra })
    }

    pub(super) fn needs_points(&self) -> bool {
        self.caches.has_state() || !self.caches.windows().is_empty()
    }

    /// The parts of a resume point after `end` pages: each window or state pool, with the range of pages needed from
    /// it. The order of the parts does not depend on which layers the engine runs.
    pub(super) fn point_parts(&self, end: usize) -> Vec<(CachePool, Range<usize>)> {
        let mut windows = Vec::from_iter(self.caches.windows().iter().copied().zip(0..));
        windows.sort_unstable();
        let mut parts = Vec::new();
        for (window, index) in windows {
            parts.push((CachePool::Window(index), window.first_page(end * self.page_tokens)..end));
        }
        if self.caches.has_state() {
            parts.push((CachePool::State, end - 1..end));
        }
        parts
    }

    /// The size of `parts` in all layers.
    pub(super) fn bytes(&self, parts: &[(CachePool, Range<usize>)]) -> usize {
        let page = |pool| self.layers.clone().map(|layer| self.caches.page_bytes(layer, pool)).sum::<usize>();
        parts.iter().map(|(pool, pages)| page(*pool) * pages.len()).sum()
    }

    /// The number of a chat's first `length` pages that fit in the store. Space is reserved for one resume point, since
    /// the pages may be useless without it. A tenth of the budget is left for headers and further points.
    pub(super) fn fitting(&self, length: usize) -> usize {
        let room = usize::try_from(self.cache.budget_bytes() / 10 * 9).unwrap_or(usize::MAX);
        let page_bytes = self.bytes(&[(CachePool::Full, 0..1)]) + self.rows_bytes;
        let point_bytes = self.bytes(&self.point_parts(length));
        let pages_max = room.saturating_sub(point_bytes) / page_bytes.max(1);
        length.min(pages_max)
    }

    fn source(&self, kind: Kind, end: &Prefix, track: &Track) -> Option<Source> {
        let found = self.cache.find(kind, end, track)?;
        let pages = found.start / self.page_tokens..end.tokens() / self.page_tokens;
        Some(Source { kind, end: *end, track: *track, pages, bytes: found.bytes })
    }

    /// The longest stored span that starts at `page`, and whose records end within `prefixes`.
    pub(super) fn span(&self, prefixes: &[Prefix], page: usize, tracks: &Tracks) -> Option<Span> {
        let ends = prefixes.get(page + 1..prefixes.len().min(run_end(page) + 1))?;
        // Layers are usually stored together, so try the previous layer's end first. A later end would not
        // extend the span.
        let mut likely: Option<Prefix> = None;
        let mut find = |track: &Track| {
            let candidates = likely.into_iter().chain(ends.iter().rev().copied());
            let mut sources = candidates.filter_map(|end| self.source(Kind::Pages, &end, track));
            let found = sources.find(|source| source.pages.start <= page)?;
            likely = Some(found.end);
            Some(found)
        };
        let layers = tracks.layers.iter().map(&mut find).collect::<Option<Vec<_>>>()?;
        let extra = find(&tracks.extra);
        let end = layers.iter().chain(&extra).map(|source| source.pages.end).min()?;
        Some(Span { key: tracks.key, pages: page..end, layers, extra })
    }

    /// The records of the resume point at `end`, if all are stored.
    pub(super) fn point(&self, end: &Prefix, tracks: &Tracks) -> Option<Vec<Source>> {
        // Require records only for layers with a window or recurrent state. A full-attention layer may have been stored
        // by a stage that wrote no resume points.
        let pools = || (0..self.caches.windows().len()).map(CachePool::Window).chain([CachePool::State]);
        let has_part = |track: &&Track| pools().any(|pool| self.caches.page_bytes(track.layer.into(), pool) > 0);
        tracks.layers.iter().filter(has_part).map(|track| self.source(Kind::State, end, track)).collect()
    }

    /// See [`Tier::find`](super::Tier::find).
    pub(super) fn find(&self, query: &Query<'_>, pages_max: usize, rows_needed: &VecDeque<Prefix>) -> Option<Hit> {
        let mut page = query.pages.start;
        let mut limit = query.pages.end.min(pages_max);
        if page >= limit {
            return None;
        }
        let prefixes = self.prefixes(&query.tokens);
        let mut usable = Vec::from_iter(query.keys.iter().filter_map(|key| self.tracks(*key)));
        let mut spans = Vec::new();
        while page < limit {
            let found = usable
                .iter()
                .enumerate()
                .find_map(|(index, tracks)| Some((index, self.span(&prefixes, page, tracks)?)));
            let Some((index, span)) = found else { break };
            // The next run probably has the same key, so try that key right after the current plan's, which stays
            // first.
            usable.swap(index.min(1), index);
            // The hit ends before the first page whose output rows are needed but not stored.
            let lacks_rows = |page: &usize| span.extra.is_none() && rows_needed.contains(&prefixes[page + 1]);
            if let Some(first_lacking) = span.pages.clone().find(lacks_rows) {
                limit = limit.min(first_lacking);
            }
            page = span.pages.end;
            spans.push(span);
        }
        // Find the last stored resume point. A point is stored under the page key of the page that it follows.
        let (end, point) = spans.iter().rev().find_map(|span| {
            let tracks = usable.iter().find(|tracks| tracks.key == span.key)?;
            let ends = span.pages.start + 1..=span.pages.end.min(limit);
            ends.rev().find_map(|end| Some((end, self.point(&prefixes[end], tracks)?)))
        })?;
        spans.retain(|span| span.pages.start < end);
        spans.last_mut()?.pages.end = end;
        Some(Hit { pages: query.pages.start..end, spans, point })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_output_rows_shorten_runs() {
        let ends = |rows_bytes| [0, 7].map(|page| new_run_end(page, rows_bytes));
        assert_eq!([0, 256 << 10, 2 << 20, 5 << 20].map(ends), [[8, 8], [8, 8], [2, 8], [1, 8]]);
    }
}
