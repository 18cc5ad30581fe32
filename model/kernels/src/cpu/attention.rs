//! Causal attention, full or sliding-window, over a paged KV cache.
//!
//! The loops are generic over [`Lanes`]. A unit of work is a few consecutive rows of one session against one KV head,
//! with the query heads that share it, so each key and value is loaded once for several dot products. Stored keys and
//! values are converted to f32 in registers. A session's pages are scattered, which defeats hardware prefetch, so each
//! page is prefetched while earlier ones are computed. Units with many queries are computed in [`bands`].
//!
//! A row's result is a fixed sequence of operations on its own query and visible positions: scores are summed in 16
//! lanes, exponentials in lanes by position, and values in position order. Its bits therefore do not depend on the unit
//! size, page size, batch or instruction set.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::ops::Range;

use super::{
    isa::{Isa, fetch_far, per_isa},
    kv_cache::{CpuCache, F16, F32, Half, Q8, Stored},
    lanes::{LANES, Lanes, Line, totals},
    primitives::load_at,
    stripe::STREAMS,
    threads::{Pool, Shares},
};
use crate::{
    attention::Attend,
    kv::{CacheShape, KvPrecision, Span},
    math,
};

mod bands;

/// The fewest and the most (row, head) queries in a unit that is computed in [`bands`].
const BANDED_MIN: usize = 12;
const BANDED_MAX: usize = 4 * LANES;
/// At long contexts a unit has fewer bands, down to one, so that its scores stay within this size.
const SCORES_BYTES: usize = 2 << 20;

/// Limits on query heads per unit. If more than the maximum share a KV head, they are split into equal parts of at
/// least the minimum.
const UNIT_HEADS_MAX: usize = 16;
const UNIT_HEADS_MIN: usize = 4;

/// Bytes of a cache line.
const LINE: usize = 64;

/// One thread's buffers; kept between calls.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// `[rows, head_dim]`, each row padded with zeros to whole lanes.
    q: Vec<Line>,
    /// `[rows, positions]` or `[bands, positions]`, over the positions that any row of the unit sees.
    scores: Vec<Line>,
    /// Sums of the exponentials, by row.
    sums: Vec<f32>,
    /// Weighted sums of values, `[rows, value_dim]` padded like `q`.
    mixed: Vec<Line>,
    /// `[rows, value_dim]`
    out: Vec<f32>,
    bands: bands::Scratch,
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
}

/// Arguments shared by all units of a call.
struct Call<'a> {
    cache: &'a CpuCache,
    layer: usize,
    scale: f32,
    sinks: Option<&'a [f32]>,
    /// The number of leading elements of a stored value row that are used.
    value_dim: usize,
}

/// The positions that a row sees.
#[derive(Clone, Copy, Debug)]
struct Seen {
    start: usize,
    count: usize,
}

impl Seen {
    /// Checks both bounds with one comparison, since it runs for every row and position.
    #[inline(always)]
    fn has(self, position: usize) -> bool {
        position.wrapping_sub(self.start) < self.count
    }

    fn end(self) -> usize {
        self.start + self.count
    }
}

impl Unit<'_> {
    /// The positions visible to row `row` of the unit.
    fn seen(&self, row: usize) -> Seen {
        let end = self.end + row;
        let count = end.min(self.window);
        Seen { start: end - count, count }
    }

    /// The length of the range of positions visible to any row.
    fn positions(&self) -> usize {
        self.seen(self.rows - 1).end() - self.seen(0).start
    }
}

/// The number of query heads per unit: all that share a KV head, or fewer if that exceeds [`UNIT_HEADS_MAX`] or leaves
/// threads idle.
fn unit_heads(shape: CacheShape, rows: usize, threads: usize) -> usize {
    let mut heads = shape.heads / shape.kv_heads;
    let smaller = (UNIT_HEADS_MIN..heads).rev().filter(move |part| heads.is_multiple_of(*part));
    for part in smaller {
        if heads <= UNIT_HEADS_MAX && rows * (shape.heads / heads) >= threads {
            break;
        }
        heads = part;
    }
    heads
}

/// Splits a call into units, with each session's longest units first.
fn units<'a>(shape: CacheShape, heads: usize, window: usize, threads: usize, spans: &[Span<'a>]) -> Vec<Unit<'a>> {
    let (n, group) = (spans.iter().map(|span| span.rows).sum::<usize>(), shape.heads / shape.kv_heads);
    let per_thread = n * (shape.heads / heads) / threads;
    let mut units = Vec::new();
    let mut first = 0;
    for span in spans {
        let bands = SCORES_BYTES / size_of::<Line>() / window.min(span.past + span.rows).max(1);
        let most = ((bands * LANES).clamp(LANES, BANDED_MAX) / heads).min(per_thread).max(1);
        let together = span.rows.div_ceil(span.rows.div_ceil(most).max(1)).max(1);
        for offset in (0..span.rows).step_by(together).rev() {
            let rows = together.min(span.rows - offset);
            let end = span.past + offset + 1;
            let first = first + offset;
            let unit = |head| Unit { span: *span, first, rows, end, window, kv_head: head / group, head, heads };
            units.extend((0..shape.heads).step_by(heads).map(unit));
        }
        first += span.rows;
    }
    units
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
    let (n, value_dim) = (spans.iter().map(|span| span.rows).sum::<usize>(), how.latent.unwrap_or(head_dim));
    assert!(q.len() == n * heads * head_dim && value_dim <= head_dim && how.latent.is_some() == cache.is_latent());
    let call = Call { cache, layer, scale: how.scale, sinks: how.sinks.map(Vec::as_slice), value_dim };
    scratch.resize_with(pool.threads().max(scratch.len()), Scratch::default);
    let together = unit_heads(cache.shape(), n, pool.threads());
    let units = units(cache.shape(), together, how.window.unwrap_or(usize::MAX), pool.threads(), spans);
    let (mut out, piece) = (vec![0.0; n * heads * value_dim], together * value_dim);
    let (scratch, shares) = (Shares::of(scratch), Shares::of(&mut out));
    pool.each(units.len(), 1, |worker, index| {
        let unit = &units[index];
        // SAFETY: each worker has its own scratch and is in one unit at a time.
        let scratch = unsafe { &mut scratch.part(worker, 1)[0] };
        let padded = head_dim.next_multiple_of(LANES);
        let queries = unit.rows * together;
        for (at, to) in Line::zeros(&mut scratch.q, queries * padded / LANES).chunks_exact_mut(padded).enumerate() {
            let (row, head) = (unit.first + at / together, unit.head + at % together);
            to[..head_dim].copy_from_slice(&q[(row * heads + head) * head_dim..][..head_dim]);
        }
        scratch.out.resize(unit.rows * piece, 0.0);
        match unit.span.rows > 1 && queries >= BANDED_MIN {
            true => bands::attend(isa, unit, &call, scratch),
            false => attend(isa, unit, &call, scratch),
        }
        for (row, values) in (unit.first..).zip(scratch.out.chunks_exact(piece)) {
            // SAFETY: units cover disjoint (row, head) pairs, so no other worker writes here.
            unsafe { shares.part((row * heads + unit.head) * value_dim, piece) }.copy_from_slice(values);
        }
    });
    out
}

per_isa! {
    fn attend(unit: &Unit<'_>, call: &Call<'_>, scratch: &mut Scratch) = attend_body
}

#[inline(always)]
unsafe fn attend_body<V: Lanes, const R: usize, const C: usize>(
    unit: &Unit<'_>,
    call: &Call<'_>,
    scratch: &mut Scratch,
) {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        match call.cache.shape().precision {
            KvPrecision::F32 => attend_stored::<V, F32, R, C>(unit, call, scratch),
            KvPrecision::F16 => attend_stored::<V, F16, R, C>(unit, call, scratch),
            KvPrecision::Q8 => attend_stored::<V, Q8, R, C>(unit, call, scratch),
        }
    }
}

#[inline(always)]
unsafe fn attend_stored<V: Lanes, S: Stored, const R: usize, const C: usize>(
    unit: &Unit<'_>,
    call: &Call<'_>,
    scratch: &mut Scratch,
) {
    let Call { cache, layer, scale, sinks, value_dim } = *call;
    let (CacheShape { page_tokens, head_dim: dim, .. }, group) = (cache.shape(), unit.heads);
    let Scratch { q, scores, sums, mixed, out, .. } = scratch;
    let (stride, start) = (unit.positions(), unit.seen(0).start);
    let (rows, padded, row_bytes) = (unit.rows * group, value_dim.next_multiple_of(LANES), S::PRECISION.row_bytes(dim));
    let pages = start / page_tokens..(start + stride).div_ceil(page_tokens);
    let head = |index: usize, half| cache.head(unit.span.pages[index], layer, half, unit.kv_head);
    let page = |index: usize, half| {
        let first = index * page_tokens;
        let positions = first.max(start)..(first + page_tokens).min(start + stride);
        let stored = &head(index, half)[(positions.start - first) * row_bytes..][..positions.len() * row_bytes];
        Page { positions, stored, row_bytes }
    };
    // Prefetch in reading order: all pages of keys, then all pages of values.
    let order = [Half::Keys, Half::Values].into_iter().flat_map(|half| pages.clone().map(move |index| (index, half)));
    let mut upcoming = order.map(|(index, half)| head(index, half).as_ptr()).skip(1);
    let mut ahead = Prefetch::new(head(pages.start, Half::Keys), rows, &mut upcoming);
    let (q, mixed) = (Line::values(q), Line::zeros(mixed, rows * padded / LANES));
    let scores = Line::values(Line::grow(scores, (rows * stride).div_ceil(LANES)));
    let seen = |row: usize| unit.seen(row / group);
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        for index in pages.clone() {
            let keys = page(index, Half::Keys);
            score::<V, S, R, C>(q, &keys, dim, &mut scores[keys.positions.start - start..], stride, &mut ahead);
            ahead.turn(upcoming.next());
        }
        sums.clear();
        for row in 0..rows {
            let Seen { start: from, count } = seen(row);
            let sink = sinks.map_or(f32::NEG_INFINITY, |sinks| sinks[unit.head + row % group]);
            sums.push(exponentials::<V>(&mut scores[row * stride + from - start..][..count], scale, sink));
        }
        for index in pages.clone() {
            let values = page(index, Half::Values);
            let mut row = 0;
            while row < rows {
                let weights = &scores[row * stride + values.positions.start - start..];
                let mixed = &mut mixed[row * padded..];
                if row + R <= rows {
                    mix::<V, S, R, C>(
                        weights,
                        stride,
                        std::array::from_fn(|r| seen(row + r)),
                        &values,
                        value_dim,
                        mixed,
                        &mut ahead,
                    );
                    row += R;
                } else {
                    mix::<V, S, 1, C>(weights, stride, [seen(row)], &values, value_dim, mixed, &mut ahead);
                    row += 1;
                }
            }
            ahead.turn(upcoming.next());
        }
    }
    for ((out, mixed), sum) in out.chunks_exact_mut(value_dim).zip(mixed.chunks_exact(padded)).zip(sums) {
        let scale = 1.0 / *sum;
        out.iter_mut().zip(mixed).for_each(|(out, value)| *out = value * scale);
    }
}

/// The keys or the values that a unit reads from one page.
struct Page<'a> {
    positions: Range<usize>,
    /// One stored row for each position.
    stored: &'a [u8],
    row_bytes: usize,
}

/// Prefetches a quarter of each of the next four pages while one page is computed, spread evenly over that work.
struct Prefetch {
    /// The start of the quarter to prefetch in each upcoming page: the last quarter of the next page, the third quarter
    /// of the page after it, and so on.
    parts: [*const u8; STREAMS],
    part_bytes: usize,
    /// Bytes already prefetched from each part.
    done: usize,
    /// Work since the last prefetch, and the work between two prefetches, in stored bytes times query rows.
    work: usize,
    work_per_request: usize,
}

impl Prefetch {
    fn new(first: &[u8], rows: usize, upcoming: &mut impl Iterator<Item = *const u8>) -> Self {
        let (parts, part_bytes) = ([first.as_ptr(); STREAMS], first.len() / STREAMS);
        let mut ahead = Self { parts, part_bytes, done: 0, work: 0, work_per_request: STREAMS * LINE * rows };
        (0..STREAMS).for_each(|_| ahead.turn(upcoming.next()));
        ahead
    }

    /// Advances by one page.
    #[inline(always)]
    fn turn(&mut self, farthest: Option<*const u8>) {
        let [_, b, c, d] = self.parts.map(|part| part.wrapping_add(self.part_bytes));
        (self.parts, self.done) = ([b, c, d, farthest.unwrap_or(self.parts[STREAMS - 1])], 0);
    }

    #[inline(always)]
    fn advance(&mut self, work: usize) {
        self.work += work;
        while self.work >= self.work_per_request {
            self.parts.iter().for_each(|part| fetch_far(part.wrapping_add(self.done)));
            self.done += LINE;
            self.work -= self.work_per_request;
        }
    }
}

/// `scores[r * stride + p] = q[r] . keys[p]` for all rows of `q` and of `keys`.
#[inline(always)]
unsafe fn score<V: Lanes, S: Stored, const R: usize, const C: usize>(
    q: &[f32],
    keys: &Page<'_>,
    dim: usize,
    scores: &mut [f32],
    stride: usize,
    ahead: &mut Prefetch,
) {
    const WIDE: usize = 4;
    let padded = dim.next_multiple_of(LANES);
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        let mut row = 0;
        while row * padded < q.len() {
            let (q, scores) = (&q[row * padded..], &mut scores[row * stride..]);
            if q.len() >= R * padded {
                score_rows::<V, S, R, C>(q, keys, dim, scores, stride, ahead);
                row += R;
            } else {
                score_rows::<V, S, 1, WIDE>(q, keys, dim, scores, stride, ahead);
                row += 1;
            }
        }
    }
}

/// [`score`] for the first `R` rows.
#[inline(always)]
unsafe fn score_rows<V: Lanes, S: Stored, const R: usize, const C: usize>(
    q: &[f32],
    keys: &Page<'_>,
    dim: usize,
    scores: &mut [f32],
    stride: usize,
    ahead: &mut Prefetch,
) {
    let (count, row_bytes) = (keys.positions.len(), S::PRECISION.row_bytes(dim));
    assert!(q.len() >= R * dim.next_multiple_of(LANES) && keys.stored.len() >= count * row_bytes);
    assert!(scores.len() >= (R - 1) * stride + count);
    let (q, keys, scores) = (q.as_ptr(), keys.stored.as_ptr(), scores.as_mut_ptr());
    // SAFETY: the caller enables the instruction set of `V`, and the assertions check the bounds.
    unsafe {
        for at in (0..count / C).map(|index| index * C) {
            ahead.advance(R * C * row_bytes);
            spread(tile::<V, S, R, C>(q, keys.add(at * row_bytes), dim), scores.add(at), stride);
        }
        for at in count / C * C..count {
            spread(tile::<V, S, R, 1>(q, keys.add(at * row_bytes), dim), scores.add(at), stride);
        }
    }
}

/// Dot products of the first `R` padded rows of `q` with the first `C` stored rows of `keys`.
#[inline(always)]
unsafe fn tile<V: Lanes, S: Stored, const R: usize, const C: usize>(
    q: *const f32,
    keys: *const u8,
    dim: usize,
) -> [[f32; C]; R] {
    let (padded, row_bytes) = (dim.next_multiple_of(LANES), S::PRECISION.row_bytes(dim));
    // SAFETY: the caller enables the instruction set of `V` and guarantees readable rows, which are padded to whole
    // lanes.
    unsafe {
        let mut sums = [[V::zero(); C]; R];
        for at in (0..padded).step_by(LANES) {
            let mut columns = [V::zero(); C];
            for c in 0..C {
                columns[c] = S::load::<V>(keys.add(c * row_bytes), at);
            }
            for r in 0..R {
                let row = V::load(q.add(r * padded + at));
                for c in 0..C {
                    sums[r][c] = sums[r][c].add_product(row, columns[c]);
                }
            }
        }
        totals(sums)
    }
}

#[inline(always)]
unsafe fn spread<const R: usize, const C: usize>(tile: [[f32; C]; R], to: *mut f32, stride: usize) {
    for r in 0..R {
        // SAFETY: the caller guarantees room for `C` scores in each of `R` rows.
        unsafe { to.add(r * stride).cast::<[f32; C]>().write(tile[r]) };
    }
}

/// Replaces scores by `exp(score * scale - max)` and returns their sum, added in lanes by position, plus the `sink`'s
/// term.
#[inline(always)]
unsafe fn exponentials<V: Lanes>(scores: &mut [f32], scale: f32, sink: f32) -> f32 {
    let mut highest = [f32::NEG_INFINITY; LANES];
    let (whole, rest) = scores.as_chunks::<LANES>();
    let larger = |a: f32, b: f32| if b > a { b } else { a };
    for scores in whole {
        for lane in 0..LANES {
            highest[lane] = larger(highest[lane], scores[lane] * scale);
        }
    }
    let max = highest.into_iter().chain(rest.iter().map(|score| score * scale)).fold(sink, larger);
    for score in scores.iter_mut() {
        *score = math::exp(*score * scale - max);
    }
    // SAFETY: the caller enables the instruction set of `V`, and `load_at` stays in bounds.
    unsafe {
        let mut sum = V::zero();
        let one = V::splat(1.0);
        for at in (0..scores.len()).step_by(LANES) {
            sum = sum.add_product(load_at::<V>(scores, at), one);
        }
        sum.sum() + math::exp(sink - max)
    }
}

/// `mixed[r] += sum_p weights[r * stride + p] * values[p]`, over the page's positions in `seen[r]`, in ascending order.
#[inline(always)]
unsafe fn mix<V: Lanes, S: Stored, const R: usize, const C: usize>(
    weights: &[f32],
    stride: usize,
    seen: [Seen; R],
    values: &Page<'_>,
    dim: usize,
    mixed: &mut [f32],
    ahead: &mut Prefetch,
) {
    let weights: [&[f32]; R] = std::array::from_fn(|r| &weights[r * stride..][..values.positions.len()]);
    let sees_all = seen.iter().all(|seen| seen.has(values.positions.start) && seen.has(values.positions.end - 1));
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        let mut first = 0;
        while first < dim {
            let wide = first + C * LANES <= dim;
            match (wide, sees_all) {
                (true, true) => columns::<V, S, R, C, true>(weights, seen, values, dim, mixed, first, ahead),
                (true, false) => columns::<V, S, R, C, false>(weights, seen, values, dim, mixed, first, ahead),
                (false, _) => columns::<V, S, R, 1, false>(weights, seen, values, dim, mixed, first, ahead),
            }
            first += if wide { C * LANES } else { LANES };
        }
    }
}

/// Computes `16 * C` columns of [`mix`], starting at `first`. `ALL` means that every row sees the whole page.
#[inline(always)]
unsafe fn columns<V: Lanes, S: Stored, const R: usize, const C: usize, const ALL: bool>(
    weights: [&[f32]; R],
    seen: [Seen; R],
    values: &Page<'_>,
    dim: usize,
    mixed: &mut [f32],
    first: usize,
    ahead: &mut Prefetch,
) {
    let (padded, row_bytes, count) = (dim.next_multiple_of(LANES), values.row_bytes, values.positions.len());
    assert!(S::PRECISION.row_bytes(dim) <= row_bytes);
    assert!(first + C * LANES <= padded && mixed.len() >= R * padded && values.stored.len() >= count * row_bytes);
    assert!(weights.iter().all(|weights| weights.len() == count));
    let mixed = mixed.as_mut_ptr();
    // SAFETY: the caller enables the instruction set of `V`. Rows are padded to whole lanes, and the assertions check
    // the bounds.
    unsafe {
        let mut sums = [[V::zero(); C]; R];
        for r in 0..R {
            for c in 0..C {
                sums[r][c] = V::load(mixed.add(r * padded + first + c * LANES));
            }
        }
        for index in 0..count {
            ahead.advance(R * C * LANES * S::BYTES);
            let row = values.stored.as_ptr().add(index * row_bytes);
            let mut columns = [V::zero(); C];
            for c in 0..C {
                columns[c] = S::load::<V>(row, first + c * LANES);
            }
            for r in 0..R {
                // Masked positions are skipped instead of weighted by zero, because their rows may hold anything.
                if ALL || seen[r].has(values.positions.start + index) {
                    let weight = V::splat(*weights[r].get_unchecked(index));
                    for c in 0..C {
                        sums[r][c] = sums[r][c].add_product(weight, columns[c]);
                    }
                }
            }
        }
        for r in 0..R {
            for c in 0..C {
                sums[r][c].store(mixed.add(r * padded + first + c * LANES));
            }
        }
    }
}
