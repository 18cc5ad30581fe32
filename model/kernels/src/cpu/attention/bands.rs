//! Attention for units with many queries, which take the lanes of a vector in *bands* of sixteen.
//!
//! Keys and values are converted to f32 once for all bands. The partial sums that [`Lanes`] keeps in one vector are in
//! sixteen vectors here, so the bits are the same and no horizontal sum is needed.
//!
//! At long contexts the scores exceed the CPU's caches, so they are written once and read once: maxima are taken as
//! scores are computed, and exponentials just before their values are added.

use std::ops::Range;

use coel_weights::isa::Isa;

use super::{Call, Seen, Unit, plan::BANDED_MAX};
use crate::{
    cpu::{
        isa::fetch_far,
        kv_cache::{F16, F32, Half, Q8, Stored},
        lanes::{LANES, Lanes, Line},
    },
    kv::KvPrecision,
    math, per_isa,
};

/// Keys that are converted at a time.
const KEYS: usize = 12;
/// Values that are converted at a time, and the lines of each. Together they take 12 KiB.
const VALUES: usize = 48;
const STRIP: usize = 4;
/// Queries that share each loaded value.
const QUERIES: usize = 4;
/// The lanes in the order in which [`Lanes::sum`] pairs them.
const TREE: [usize; LANES] = [0, 8, 4, 12, 2, 10, 6, 14, 1, 9, 5, 13, 3, 11, 7, 15];

/// One thread's buffers; kept between calls.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// `[bands, LANES, lines]`: the queries' columns, grouped by partial sum in [`TREE`] order.
    transposed_q: Vec<Line>,
    /// `[lines, KEYS]` or `[STRIP, VALUES]`
    wide: Vec<Line>,
    /// The exponentials of the current values, `[bands, VALUES]`.
    weights: Vec<Line>,
    /// Partial sums of the exponentials by position, `[bands, LANES]`.
    sums: Vec<Line>,
    /// Weighted sums of values, `[strips, queries]`.
    mixed: Vec<[Line; STRIP]>,
}

per_isa! {
    /// Computes `scratch.out` from `scratch.q`.
    pub(super) fn attend(isa: Isa, unit: &Unit<'_>, call: &Call<'_>, scratch: &mut super::Scratch)
        = attend_body, is_batch: true
}

#[inline(always)]
unsafe fn attend_body<V: Lanes, const R: usize, const C: usize>(
    unit: &Unit<'_>,
    call: &Call<'_>,
    scratch: &mut super::Scratch,
) {
    let super::Scratch { q, scores, out, bands: band_scratch, .. } = scratch;
    let Scratch { transposed_q, wide, weights, sums, mixed } = band_scratch;
    let shape = call.cache.shape();
    let seen = seen(unit);
    let positions = unit.positions();
    let lines = shape.head_dim.div_ceil(LANES);
    let bands = seen.len().div_ceil(LANES);
    let stride = positions.next_multiple_of(KEYS);
    transpose(q, lines, transposed_q);
    Line::grow(wide, (lines * KEYS).max(STRIP * VALUES));
    let scores = Line::grow(scores, bands * stride);
    let mut max = [Line::default(); BANDED_MAX / LANES];
    for query in 0..seen.len() {
        max[query / LANES].0[query % LANES] = call.sink(unit, query);
    }

    // Step 1: the scores `[bands, stride]` and each query's maximum, `KEYS` positions at a time.
    // The next keys are prefetched over the steps of all bands. The interval is `bands` steps, rounded down to a
    // power of two.
    let prefetch_mask = (1usize << bands.ilog2()) - 1;
    let keys = stored(unit, call, Half::Keys);
    for first in (0..positions).step_by(KEYS) {
        let (keys, mut ahead) = split(&keys[first..], KEYS);
        // SAFETY: the caller enables the instruction set of `V`, and keys have `lines` lines.
        unsafe {
            widen::<V, KEYS>(shape.precision, keys, 0..lines, wide);
            for (band, q) in transposed_q.chunks_exact(LANES * lines).enumerate() {
                let scores = &mut scores[band * stride + first..][..KEYS];
                // `R * C` accumulators fit in the registers.
                if R * C >= KEYS {
                    score::<V, KEYS>(q, wide, call.scale, scores, &mut ahead, prefetch_mask);
                } else {
                    score::<V, { KEYS / 2 }>(q, wide, call.scale, scores, &mut ahead, prefetch_mask);
                }
                // The last query's window starts latest, and the first query's ends earliest.
                let has_hidden_keys = first < seen[seen.len() - 1].start || first + KEYS > seen[0].end();
                if has_hidden_keys {
                    mask(scores, first, &seen[band * LANES..]);
                }
                max[band].raise::<V>(scores);
            }
        }
    }
    drop(keys);

    // Step 2: the exponentials, their sums and the weighted values, `VALUES` positions at a time.
    let weights = Line::grow(weights, bands * VALUES);
    Line::zeros(sums, bands * LANES);
    let sums = sums.as_chunks_mut::<LANES>().0;
    let values = stored(unit, call, Half::Values);
    let value_lines = call.value_dim.div_ceil(LANES);
    mixed.clear();
    mixed.resize(value_lines.div_ceil(STRIP) * seen.len(), Default::default());
    // The next values are prefetched over the tiles of all strips.
    let rows_per_tile = VALUES.div_ceil(mixed.len().div_ceil(QUERIES));
    for first in (0..positions).step_by(VALUES) {
        let (values, mut ahead) = split(&values[first..], VALUES);
        let block = first..first + values.len();
        for (band, weights) in weights.as_chunks_mut::<VALUES>().0.iter_mut().enumerate() {
            exponentials(&mut scores[band * stride..][block.clone()], max[band], weights, &mut sums[band]);
        }
        for (strip, mixed) in mixed.chunks_exact_mut(seen.len()).enumerate() {
            // SAFETY: the caller enables the instruction set of `V`, and values have at least `value_lines` lines.
            unsafe {
                widen::<V, VALUES>(shape.precision, values, strip * STRIP..value_lines.min((strip + 1) * STRIP), wide);
                for (tile, (mixed, seen)) in mixed.chunks_mut(QUERIES).zip(seen.chunks(QUERIES)).enumerate() {
                    prefetch(&mut ahead, rows_per_tile);
                    let band = tile * QUERIES / LANES;
                    let lane = tile * QUERIES % LANES;
                    if strip == 0 {
                        // Each of a band's tiles prefetches its share of the band's next scores.
                        let next = scores.as_ptr().wrapping_add(band * stride + block.end + lane * VALUES / LANES);
                        (0..QUERIES * VALUES / LANES).for_each(|line| fetch_far(next.wrapping_add(line).cast()));
                    }
                    let weights = &weights[band * VALUES..][..block.len()];
                    if R * C >= QUERIES * STRIP {
                        mix::<V, STRIP>(weights, lane, wide, seen, first, mixed);
                    } else {
                        mix::<V, 1>(weights, lane, wide, seen, first, mixed);
                    }
                }
            }
        }
    }

    // Step 3: divide by each query's sum of exponentials, which includes its sink.
    for (query, out) in out.chunks_exact_mut(call.value_dim).enumerate() {
        let partial = sums[query / LANES].each_ref().map(|sums| sums.0[query % LANES]);
        // SAFETY: the caller enables the instruction set of `V`.
        let sum = unsafe { V::load(partial.as_ptr()).sum() };
        let scale = 1.0 / (sum + math::exp(call.sink(unit, query) - max[query / LANES].0[query % LANES]));
        for (strip, out) in out.chunks_mut(STRIP * LANES).enumerate() {
            let mixed = Line::values(&mut mixed[strip * seen.len() + query]);
            out.iter_mut().zip(mixed).for_each(|(out, value)| *out = *value * scale);
        }
    }
}

/// The positions that each query sees, counted from the unit's first position.
#[inline(never)]
fn seen(unit: &Unit<'_>) -> Vec<Seen> {
    let each = (0..unit.rows * unit.heads).map(|query| unit.seen(query / unit.heads));
    each.map(|seen| Seen { start: seen.start - unit.seen(0).start, ..seen }).collect()
}

/// The stored row of each of the unit's positions.
#[inline(never)]
fn stored<'a>(unit: &Unit<'_>, call: &Call<'a>, half: Half) -> Vec<&'a [u8]> {
    let shape = call.cache.shape();
    let start = unit.seen(0).start;
    let mut rows = Vec::with_capacity(unit.positions());
    let mut skipped = start % shape.page_tokens;
    for page in &unit.span.pages[start / shape.page_tokens..(start + unit.positions()).div_ceil(shape.page_tokens)] {
        let page = call.cache.head(*page, call.layer, half, unit.kv_head);
        let page = page.chunks_exact(shape.precision.row_bytes(shape.head_dim));
        rows.extend(page.skip(skipped).take(unit.positions() - rows.len()));
        // Only the first page has positions before the start.
        skipped = 0;
    }
    rows
}

/// Converts `[queries, lines]` to the layout of [`Scratch::transposed_q`].
#[inline(never)]
fn transpose(by_row: &[Line], lines: usize, q: &mut Vec<Line>) {
    Line::zeros(q, by_row.len().next_multiple_of(LANES * lines));
    for (band, by_row) in q.chunks_exact_mut(LANES * lines).zip(by_row.chunks(LANES * lines)) {
        for (columns, lane) in band.chunks_exact_mut(lines).zip(TREE) {
            for (query, row) in (0..LANES).zip(by_row.chunks(lines)) {
                columns.iter_mut().zip(row).for_each(|(column, line)| column.0[query] = line.0[lane]);
            }
        }
    }
}

/// Stored keys or values.
type Rows<'a> = &'a [&'a [u8]];

/// The first `count` rows, and the `count` rows after them, which are to be prefetched. Either may be shorter.
fn split(rows: Rows<'_>, count: usize) -> (Rows<'_>, Rows<'_>) {
    rows[..rows.len().min(2 * count)].split_at(rows.len().min(count))
}

/// Prefetches and removes the first `count` of `rows`.
#[inline(always)]
fn prefetch(rows: &mut Rows<'_>, count: usize) {
    for _ in 0..count {
        let Some(row) = rows.split_off_first() else { return };
        row.chunks(size_of::<Line>()).for_each(|line| fetch_far(line.as_ptr()));
    }
}

/// Converts `lines` of up to `N` rows into `wide [lines.len(), N]`. With fewer than `N` rows, the rest of
/// `wide` is stale, which affects only padding.
#[inline(always)]
unsafe fn widen<V: Lanes, const N: usize>(kind: KvPrecision, rows: Rows<'_>, lines: Range<usize>, wide: &mut [Line]) {
    let wide = &mut wide.as_chunks_mut::<N>().0[..lines.len()];
    for (index, row) in (0..N).zip(rows) {
        for (line, wide) in lines.clone().zip(&mut *wide) {
            // SAFETY: the caller enables the instruction set of `V`, and the rows have these lines.
            unsafe {
                let values: V = match kind {
                    KvPrecision::F32 => F32::load(row.as_ptr(), line * LANES),
                    KvPrecision::F16 => F16::load(row.as_ptr(), line * LANES),
                    KvPrecision::Q8 => Q8::load(row.as_ptr(), line * LANES),
                };
                values.store(wide[index].0.as_mut_ptr());
            }
        }
    }
}

/// The scaled dot products of a band with [`KEYS`] keys, `T` at a time. Each step computes one of the sixteen partial
/// sums. Steps that have no bit of `prefetch_mask` set also prefetch a row of `ahead`.
#[inline(always)]
unsafe fn score<V: Lanes, const T: usize>(
    q: &[Line],
    keys: &[Line],
    scale: f32,
    scores: &mut [Line],
    ahead: &mut Rows<'_>,
    prefetch_mask: usize,
) {
    let lines = q.len() / LANES;
    assert!(lines > 0 && keys.len() >= lines * KEYS && scores.len() == KEYS);
    // The sums of finished subtrees, by height. They merge like the carries of a binary counter, up to the root at 4.
    let mut pending = [std::mem::MaybeUninit::<[V; T]>::uninit(); 5];
    for (tile, scores) in scores.as_chunks_mut::<T>().0.iter_mut().enumerate() {
        // SAFETY: the caller enables the instruction set of `V`, and the assertion checks the bounds. If bit `h` of
        // `step` is set, an earlier step has written `pending[h]`.
        unsafe {
            for step in 0..LANES {
                if step & prefetch_mask == 0 {
                    prefetch(ahead, 1);
                }
                fetch_far(scores.as_ptr().wrapping_add(KEYS + step).cast());
                let mut sums = [V::zero(); T];
                let mut key = keys.as_ptr().add(tile * T).cast::<f32>().add(TREE[step]);
                for column in q.get_unchecked(step * lines..(step + 1) * lines) {
                    let column = V::load(column.0.as_ptr());
                    for t in 0..T {
                        sums[t] = sums[t].add_product(column, V::splat(*key.add(t * LANES)));
                    }
                    key = key.wrapping_add(KEYS * LANES);
                }
                let height = step.trailing_ones() as usize;
                for earlier in &pending[..height] {
                    for t in 0..T {
                        sums[t] = sums[t].plus(earlier.assume_init_ref()[t]);
                    }
                }
                pending[height].write(sums);
            }
            for t in 0..T {
                pending[4].assume_init_ref()[t].times(V::splat(scale)).store(scores[t].0.as_mut_ptr());
            }
        }
    }
}

/// Hides the positions that a query does not see, in a band's scores from position `first` on.
#[inline(never)]
fn mask(scores: &mut [Line], first: usize, seen: &[Seen]) {
    let end = first + scores.len();
    for (lane, seen) in (0..LANES).zip(seen) {
        let seen = seen.within(first..end);
        (first..seen.start).chain(seen.end..end).for_each(|at| scores[at - first].0[lane] = f32::NEG_INFINITY);
    }
}

/// Sets `weights` to `exp(score - max)` and adds them to `sums` by position. A query whose window starts later has its
/// partial sums rotated, which leaves the pairs of the tree unchanged.
#[inline(always)]
fn exponentials(scores: &mut [Line], max: Line, weights: &mut [Line], sums: &mut [Line; LANES]) {
    const { assert!(VALUES.is_multiple_of(LANES)) };
    let mut max = [max; LANES];
    for (scores, weights) in scores.chunks_mut(LANES).zip(weights.chunks_mut(LANES)) {
        let inputs = Line::values(scores).iter().zip(Line::values(&mut max));
        for (((score, max), weight), sum) in inputs.zip(Line::values(weights)).zip(Line::values(sums)) {
            *weight = math::exp(*score - *max);
            *sum += *weight;
        }
    }
}

/// Adds weighted `values`, which start at position `first`, for the queries in lanes `lane..` of `weights`.
#[inline(always)]
unsafe fn mix<V: Lanes, const C: usize>(
    weights: &[Line],
    lane: usize,
    values: &[Line],
    seen: &[Seen],
    first: usize,
    mixed: &mut [[Line; STRIP]],
) {
    // The start and end of the positions that a query sees, as indices of `weights`.
    let visible =
        |query: usize| [seen[query].start, seen[query].end()].map(|at| at.saturating_sub(first).min(weights.len()));
    // Hidden positions are skipped instead of weighted by zero, because their rows may hold anything.
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        let mut done = 0;
        if seen.len() == QUERIES {
            // If all queries start together, they share the positions up to the end of the first one.
            let [start, end] = visible(0);
            let [last_start, _] = visible(QUERIES - 1);
            if start == last_start {
                done = end;
                add_weighted::<V, QUERIES, C>(weights, lane, values, start..end, mixed);
            }
        }
        if done < weights.len() {
            for query in 0..seen.len() {
                let [start, end] = visible(query);
                add_weighted::<V, 1, STRIP>(weights, lane + query, values, start.max(done)..end, &mut mixed[query..]);
            }
        }
    }
}

/// [`mix`] for `R` queries that see all of `positions`, `C` lines at a time.
#[inline(always)]
unsafe fn add_weighted<V: Lanes, const R: usize, const C: usize>(
    weights: &[Line],
    lane: usize,
    values: &[Line],
    positions: Range<usize>,
    mixed: &mut [[Line; STRIP]],
) {
    assert!(positions.end <= weights.len().min(VALUES) && values.len() >= STRIP * VALUES);
    assert!(lane <= LANES - R && mixed.len() >= R);
    for first in (0..STRIP).step_by(C) {
        // SAFETY: the caller enables the instruction set of `V`, and the assertions check the bounds.
        unsafe {
            let mut sums = [[V::zero(); C]; R];
            for r in 0..R {
                for c in 0..C {
                    sums[r][c] = V::load(mixed[r][first + c].0.as_ptr());
                }
            }
            for at in positions.clone() {
                for r in 0..R {
                    let weight = V::splat(weights.get_unchecked(at).0[lane + r]);
                    for c in 0..C {
                        let value = V::load(values.as_ptr().add((first + c) * VALUES + at).cast());
                        sums[r][c] = sums[r][c].add_product(weight, value);
                    }
                }
            }
            for r in 0..R {
                for c in 0..C {
                    sums[r][c].store(mixed[r][first + c].0.as_mut_ptr());
                }
            }
        }
    }
}
