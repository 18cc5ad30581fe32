//! Causal attention, full or sliding-window, over a paged KV cache.
//!
//! A unit of work is a few consecutive rows of one session against one KV head, with the query heads that share it, so
//! each key and value is loaded once for several dot products. Units with many queries are computed in `bands`, and the
//! others in `tiles`. If whole units would leave threads idle, each is `divided` among them.
//!
//! A row's result is a fixed sequence of operations on its own query and visible positions: scores are summed in 16
//! lanes, exponentials in lanes by position, and values in position order. Its bits therefore do not depend on the unit
//! size, page size, batch, thread count or instruction set.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::ops::Range;

use coel_weights::isa::Isa;

use self::plan::Plan;
pub(super) use self::{
    divided::each_with,
    plan::{Load, cut, repays_division},
};
use super::{
    kv_cache::CpuCache,
    lanes::{LANES, Line},
    threads::{Pool, Shares},
};
use crate::{
    attention::Attend,
    kv::{CacheShape, Span},
    tally::Tally,
};

mod bands;
mod divided;
mod plan;
mod runs;
#[cfg(test)]
pub(super) mod tests;
mod tiles;

/// Positions whose scores [`tiles`] stores together. Blocks start at multiples of this.
const BLOCK: usize = 2 * LANES;

/// One thread's buffers; kept between calls.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// `[queries, head_dim]`, each query padded with zeros to whole lanes.
    q: Vec<Line>,
    /// `[blocks, queries, BLOCK]` or `[bands, positions]`, over the positions that any row of the unit sees.
    scores: Vec<Line>,
    /// Accounts for the memory of `scores`.
    scores_tally: Tally,
    /// Each query's largest score in each lane.
    highest: Vec<Line>,
    /// Each query's largest score, or its sink if that is larger.
    max: Vec<f32>,
    /// `[queries, columns]`
    out: Vec<f32>,
    bands: bands::Scratch,
    tiles: tiles::Scratch,
}

/// A unit of work: a few consecutive rows of one session against one KV head.
#[derive(Clone, Copy, Debug)]
struct Unit<'a> {
    span: Span<'a>,
    /// The first row in the batch, and the row count.
    first: usize,
    rows: usize,
    /// One past the first row's position.
    end: usize,
    /// The most positions that a row attends to.
    window: usize,
    kv_head: usize,
    /// The first query head, and the head count.
    head: usize,
    heads: usize,
    /// Whether `bands` computes the unit instead of `tiles`.
    is_banded: bool,
}

/// Arguments shared by all units of a call.
struct Call<'a> {
    cache: &'a CpuCache,
    layer: usize,
    scale: f32,
    sinks: Option<&'a [f32]>,
    /// The number of leading elements of a stored value row that are used.
    value_dim: usize,
    /// `[n, heads, head_dim]`
    q: &'a [f32],
    /// `[n, heads, value_dim]`, uninitialized.
    out: Shares<'a, f32>,
}

impl Call<'_> {
    /// The sink of one of the unit's queries, or negative infinity.
    #[inline]
    fn sink(&self, unit: &Unit<'_>, query: usize) -> f32 {
        self.sinks.map_or(f32::NEG_INFINITY, |sinks| sinks[unit.head + query % unit.heads])
    }

    /// Copies the unit's queries into the layout of [`Scratch::q`].
    fn gather(&self, unit: &Unit<'_>, to: &mut Vec<Line>) {
        let CacheShape { heads, head_dim, .. } = self.cache.shape();
        let lines = head_dim.div_ceil(LANES);
        let padded = Line::zeros(to, unit.queries() * lines).chunks_exact_mut(lines * LANES);
        for (index, to) in unit.indices(heads).zip(padded) {
            to[..head_dim].copy_from_slice(&self.q[index * head_dim..][..head_dim]);
        }
    }

    /// Writes the unit's `results [queries, columns]` to the output.
    ///
    /// # Safety
    /// No other thread may write these columns of the unit's queries.
    unsafe fn scatter(&self, unit: &Unit<'_>, columns: Range<usize>, results: &[f32]) {
        assert_eq!(results.len(), unit.queries() * columns.len());
        for (index, values) in unit.indices(self.cache.shape().heads).zip(results.chunks_exact(columns.len())) {
            // SAFETY: the caller guarantees exclusive access.
            unsafe { self.out.write(index * self.value_dim + columns.start, values) };
        }
    }
}

/// The positions that a row sees.
#[derive(Clone, Copy, Debug)]
struct Seen {
    start: usize,
    count: usize,
}

impl Seen {
    /// The visible part of `positions`. Its bounds are within `positions` even if it is empty.
    #[inline(always)]
    fn within(self, positions: Range<usize>) -> Range<usize> {
        self.start.clamp(positions.start, positions.end)..self.end().clamp(positions.start, positions.end)
    }

    #[inline]
    fn end(self) -> usize {
        self.start + self.count
    }
}

impl Unit<'_> {
    /// The positions visible to row `row` of the unit.
    #[inline]
    fn seen(&self, row: usize) -> Seen {
        let end = self.end + row;
        let count = end.min(self.window);
        Seen { start: end - count, count }
    }

    /// The length of the range of positions visible to any row.
    fn positions(&self) -> usize {
        self.seen(self.rows - 1).end() - self.seen(0).start
    }

    /// Whether every row sees all of `positions`. The last row's window starts last, and the first's ends first.
    #[inline(always)]
    fn all_see(&self, positions: Range<usize>) -> bool {
        self.seen(self.rows - 1).start <= positions.start && positions.end <= self.end
    }

    /// The blocks that have a position visible to any row.
    fn blocks(&self) -> Range<usize> {
        self.seen(0).start / BLOCK..self.seen(self.rows - 1).end().div_ceil(BLOCK)
    }

    #[inline]
    fn queries(&self) -> usize {
        self.rows * self.heads
    }

    /// Each query's index in a batch with `heads` heads per row.
    fn indices(&self, heads: usize) -> impl Iterator<Item = usize> {
        let starts = (self.first..self.first + self.rows).map(move |row| row * heads + self.head);
        starts.flat_map(move |start| start..start + self.heads)
    }

    /// The number of scores.
    fn work(&self) -> usize {
        self.queries() * self.positions()
    }

    /// Whether the unit has enough arithmetic to repay the lower clock of 512-bit vectors. The limits are estimates.
    #[inline]
    fn is_compute_bound(&self) -> bool {
        self.queries() >= 4 && self.positions() >= 2048
    }
}

/// [`attention_with`] with the scale `1 / sqrt(head_dim)` and no sinks.
#[allow(clippy::too_many_arguments)]
pub(super) fn attention(
    pool: &mut Pool,
    isa: Isa,
    scratch: &mut Vec<Scratch>,
    q: &[f32],
    cache: &CpuCache,
    layer: usize,
    window: Option<usize>,
    spans: &[Span<'_>],
) -> Vec<f32> {
    let how = Attend { window, ..Attend::new(1.0 / (cache.shape().head_dim as f32).sqrt()) };
    attention_with(pool, isa, scratch, q, cache, layer, spans, &how)
}

/// Attention of `q [n, heads * head_dim]`, the rows of `spans`. Returns `[n, heads * value_dim]`. `scratch` has one
/// entry per thread.
#[allow(clippy::too_many_arguments)]
pub(super) fn attention_with(
    pool: &mut Pool,
    isa: Isa,
    scratch: &mut Vec<Scratch>,
    q: &[f32],
    cache: &CpuCache,
    layer: usize,
    spans: &[Span<'_>],
    how: &Attend<'_, Vec<f32>>,
) -> Vec<f32> {
    let CacheShape { heads, head_dim, .. } = cache.shape();
    let n = spans.iter().map(|span| span.rows).sum::<usize>();
    let value_dim = how.latent.unwrap_or(head_dim);
    assert!(q.len() == n * heads * head_dim && value_dim <= head_dim && how.latent.is_some() == cache.is_latent());
    scratch.resize_with(pool.threads().max(scratch.len()), Scratch::default);
    let mut plan = Plan::new(cache.shape(), how.window.unwrap_or(usize::MAX), pool.threads(), spans);
    assert_eq!(plan.whole.iter().chain(&plan.divided).map(Unit::queries).sum::<usize>(), n * heads);
    let mut results: Vec<f32> = Vec::with_capacity(n * heads * value_dim);
    // SAFETY: only `Call::scatter` accesses the elements, and it writes them.
    let out = unsafe { Shares::uninit(results.spare_capacity_mut()) };
    let call = Call { cache, layer, scale: how.scale, sinks: how.sinks.map(Vec::as_slice), value_dim, q, out };
    each_with(pool, scratch.as_mut_slice(), &mut plan.whole, |scratch, unit| {
        call.gather(unit, &mut scratch.q);
        scratch.out.resize(unit.queries() * value_dim, 0.0);
        if unit.is_banded {
            bands::attend(isa, unit, &call, scratch);
        } else {
            tiles::attend(isa, unit, &call, scratch);
        }
        // SAFETY: units cover disjoint (row, head) pairs.
        unsafe { call.scatter(unit, 0..value_dim, &scratch.out) };
    });
    if !plan.divided.is_empty() {
        divided::attend(pool, isa, scratch, &plan.divided, &call);
    }
    for buffers in scratch {
        buffers.scores_tally.set(size_of_val(buffers.scores.as_slice()));
    }
    // SAFETY: the units cover every (row, head) pair, and each has written all its columns.
    unsafe { results.set_len(n * heads * value_dim) };
    results
}
