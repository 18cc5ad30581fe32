//! Attention for units with few queries, in register tiles of up to eight.
//!
//! It has three steps: [`score`] and [`exponentials`] take any range of blocks, and [`mix`] any range of columns. The
//! first tile of queries converts keys and values in registers, and leaves an f32 copy if more tiles follow.

use std::ops::Range;

use coel_weights::isa::Isa;

use super::{
    BLOCK, Call, Unit,
    runs::{Prefetch, Run, runs},
};
use crate::{
    cpu::{
        isa::fetch_far,
        kv_cache::{F16, F32, Half, Q8, Stored},
        lanes::{LANES, Lanes, Line, totals},
    },
    kv::KvPrecision,
    math, per_isa,
};

/// Lines of one query's scores in a block. A unit's scores are `[blocks, queries, BLOCK_LINES]`.
pub(super) const BLOCK_LINES: usize = BLOCK / LANES;
/// Lines of each value that all tiles use before the next are converted.
const STRIP: usize = 4;
/// Accumulators of the largest tiles. Instruction sets with fewer registers use four.
const LARGE_TILE: usize = 16;
/// Lines of converted keys that small tiles share, 8 KiB. These tiles load too often to read from the L2 cache.
const KEY_LINES: usize = 128;
/// Values between two rounds of prefetches.
const PREFETCH_ROWS: usize = 8;

/// One thread's buffers; kept between calls.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// The converted copy of a [`Source`].
    wide: Vec<Line>,
    /// Partial sums of the exponentials, by query.
    sums: Vec<Line>,
    /// Weighted sums of values, `[queries, lines]`.
    mixed: Vec<Line>,
}

/// Computes `scratch.out` from `scratch.q` on one thread.
pub(super) fn attend(isa: Isa, unit: &Unit<'_>, call: &Call<'_>, scratch: &mut super::Scratch) {
    let super::Scratch { q, scores, highest, max, out, tiles, .. } = scratch;
    let runs = runs(unit, call, &[Half::Keys, Half::Values], unit.blocks());
    let scores = Line::grow(scores, unit.blocks().len() * unit.queries() * BLOCK_LINES);
    let highest = Line::grow(highest, unit.queries());
    score(isa, Input { unit, call, runs: &runs }, q, scores, highest, tiles);
    // A query's sink counts as one more score.
    max.clear();
    max.extend(highest.iter().enumerate().map(|(query, line)| larger(call.sink(unit, query), largest(*line))));
    exponentials(isa, unit, scores, max);
    // The keys' runs are followed by as many for the values.
    let value_runs = &runs[runs.len() / 2..];
    mix(isa, Input { unit, call, runs: value_runs }, scores, max, 0..call.value_dim, tiles, out);
}

/// The maximum, which ignores a NaN in `b`.
pub(super) fn larger(a: f32, b: f32) -> f32 {
    if b > a { b } else { a }
}

/// The maximum of a line without NaNs.
pub(super) fn largest(line: Line) -> f32 {
    line.0.into_iter().fold(f32::NEG_INFINITY, larger)
}

/// The arguments that [`score`] and [`mix`] have in common.
#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    pub(super) unit: &'a Unit<'a>,
    pub(super) call: &'a Call<'a>,
    /// The rows to read. Runs beyond the last block of scores are only prefetched.
    pub(super) runs: &'a [Run<'a>],
}

per_isa! {
    /// Fills whole blocks of `scores` with scaled scores, or negative infinity where a query does not see the position.
    /// `highest` receives each query's maxima by lane.
    pub(super) fn score(
        isa: Isa,
        input: Input<'_>,
        q: &[Line],
        scores: &mut [Line],
        highest: &mut [Line],
        scratch: &mut Scratch,
    ) = score_body, is_batch: input.unit.is_compute_bound()
}

per_isa! {
    /// Replaces whole blocks of scores by `exp(score - max[query])`.
    pub(super) fn exponentials(isa: Isa, unit: &Unit<'_>, scores: &mut [Line], max: &[f32])
        = exponentials_body, is_batch: unit.is_compute_bound()
}

per_isa! {
    /// Computes the results `out [queries, columns]` from the exponentials of all blocks. `columns` starts at a whole
    /// line.
    pub(super) fn mix(
        isa: Isa,
        input: Input<'_>,
        weights: &[Line],
        max: &[f32],
        columns: Range<usize>,
        scratch: &mut Scratch,
        out: &mut [f32],
    ) = mix_body, is_batch: input.unit.is_compute_bound()
}

/// Some lines of consecutive keys or values, as stored or already converted.
#[derive(Clone, Copy)]
struct Source {
    precision: KvPrecision,
    start: *const u8,
    row_bytes: usize,
    rows: usize,
    first_line: usize,
    lines: usize,
    /// Room for the converted copy, `[rows, lines]`.
    wide: *mut Line,
}

impl Source {
    /// The result must not outlive `run` or `wide`.
    #[inline(always)]
    fn new(call: &Call<'_>, run: &Run<'_>, positions: Range<usize>, lines: Range<usize>, wide: &mut [Line]) -> Self {
        let shape = call.cache.shape();
        let row_bytes = shape.precision.row_bytes(shape.head_dim);
        let rows = positions.len();
        assert!(lines.end <= shape.head_dim.div_ceil(LANES));
        Self {
            precision: shape.precision,
            start: run.stored[(positions.start - run.positions.start) * row_bytes..][..rows * row_bytes].as_ptr(),
            row_bytes,
            rows,
            first_line: lines.start,
            lines: lines.len(),
            wide: wide[..rows * lines.len()].as_mut_ptr(),
        }
    }

    /// Whether rows of `precision` are copied for later tiles. The copy is read like stored rows, as little-endian.
    #[inline(always)]
    fn is_copied(precision: KvPrecision) -> bool {
        !matches!(precision, KvPrecision::F32) && cfg!(target_endian = "little")
    }

    /// Loads `C` vectors from `[row, line]` on, each `[row_step, line_step]` after the previous one. With `keep`, also
    /// writes them to the copy.
    #[inline(always)]
    unsafe fn load<V: Lanes, S: Stored, const C: usize>(
        self,
        [row, line]: [usize; 2],
        [row_step, line_step]: [usize; 2],
        keep: bool,
    ) -> [V; C] {
        // SAFETY: the caller enables the instruction set of `V`, and stays within the bounds that `new` checked.
        unsafe {
            let mut vectors = [V::zero(); C];
            for c in 0..C {
                let stored = self.start.add((row + c * row_step) * self.row_bytes);
                vectors[c] = S::load::<V>(stored, (self.first_line + line + c * line_step) * LANES);
            }
            if keep && Self::is_copied(S::PRECISION) {
                for c in 0..C {
                    vectors[c].store(self.wide.add((row + c * row_step) * self.lines + line + c * line_step).cast());
                }
            }
            vectors
        }
    }

    /// The source for later tiles, after one has loaded all of this one with `keep`.
    #[inline(always)]
    fn converted(self) -> Self {
        if !Self::is_copied(self.precision) {
            return self;
        }
        let row_bytes = self.lines * size_of::<Line>();
        Self { precision: KvPrecision::F32, start: self.wide.cast_const().cast(), row_bytes, first_line: 0, ..self }
    }
}

/// Calls `$function` with the [`Stored`] type of `$source` and a tile of `$rows` by `$columns`. Evaluates to `$rows`.
macro_rules! tile {
    ($function:ident, $rows:literal, $columns:literal, $source:ident, $($arg:expr),*) => {{
        match $source.precision {
            KvPrecision::F32 => $function::<V, F32, $rows, $columns>($source, $($arg),*),
            KvPrecision::F16 => $function::<V, F16, $rows, $columns>($source, $($arg),*),
            KvPrecision::Q8 => $function::<V, Q8, $rows, $columns>($source, $($arg),*),
        }
        $rows
    }};
}

#[inline(always)]
unsafe fn score_body<V: Lanes, const R: usize, const C: usize>(
    Input { unit, call, runs }: Input<'_>,
    q: &[Line],
    scores: &mut [Line],
    highest: &mut [Line],
    scratch: &mut Scratch,
) {
    let queries = unit.queries();
    let lines = call.cache.shape().head_dim.div_ceil(LANES);
    assert!(q.len() == queries * lines && highest.len() == queries);
    // Only small tiles need the converted keys to fit `KEY_LINES`, and only if there are enough queries to share them.
    let keys_at_once = if R * C >= LARGE_TILE || queries <= 2 {
        BLOCK
    } else {
        (KEY_LINES / lines).next_power_of_two().clamp(8, BLOCK)
    };
    let wide = Line::grow(&mut scratch.wide, keys_at_once * lines);
    let ahead = &mut Prefetch::new(runs, call.cache.shape(), 0..lines, queries, false);
    highest.fill(Line([f32::NEG_INFINITY; LANES]));
    for (scores, runs) in scores.chunks_exact_mut(queries * BLOCK_LINES).zip(runs.chunk_by(Run::shares_block)) {
        for run in runs {
            ahead.turn();
            let mut first = run.positions.start;
            while first < run.positions.end {
                let mut keys =
                    Source::new(call, run, first..run.positions.end.min(first + keys_at_once), 0..lines, wide);
                let mut query = 0;
                while query < queries {
                    let q = &q[query * lines..];
                    let to = &mut Line::values(scores)[query * BLOCK + first % BLOCK..];
                    // SAFETY: the caller enables the instruction set of `V`.
                    query += unsafe {
                        match queries - query {
                            8.. if R * C >= LARGE_TILE => tile!(score_rows, 8, 2, keys, q, call.scale, to, ahead),
                            4.. if R * C >= LARGE_TILE => tile!(score_rows, 4, 4, keys, q, call.scale, to, ahead),
                            2.. => tile!(score_rows, 2, 2, keys, q, call.scale, to, ahead),
                            _ => tile!(score_rows, 1, 4, keys, q, call.scale, to, ahead),
                        }
                    };
                    keys = keys.converted();
                }
                first += keys_at_once;
            }
        }
        let block_start = runs[0].positions.start / BLOCK * BLOCK;
        if !unit.all_see(block_start..block_start + BLOCK) {
            mask(unit, block_start, Line::values(scores));
        }
        for (highest, scores) in highest.iter_mut().zip(scores.as_chunks::<BLOCK_LINES>().0) {
            prefetch_scores(scores, queries);
            // SAFETY: the caller enables the instruction set of `V`.
            unsafe { highest.raise::<V>(scores) };
        }
    }
}

/// Prefetches the same query's scores two blocks later.
#[inline(always)]
fn prefetch_scores(scores: &[Line; BLOCK_LINES], queries: usize) {
    for line in 0..BLOCK_LINES {
        fetch_far(scores.as_ptr().wrapping_add(2 * queries * BLOCK_LINES + line).cast());
    }
}

/// Hides the positions that a query does not see, in the block that starts at position `first`.
#[inline(never)]
fn mask(unit: &Unit<'_>, first: usize, scores: &mut [f32]) {
    for (row, heads) in scores.as_chunks_mut::<BLOCK>().0.chunks_mut(unit.heads).enumerate() {
        let seen = unit.seen(row).within(first..first + BLOCK);
        for scores in heads {
            scores[..seen.start - first].fill(f32::NEG_INFINITY);
            scores[seen.end - first..].fill(f32::NEG_INFINITY);
        }
    }
}

/// `scores[r * BLOCK + p] = q[r] . keys[p] * scale` for the first `R` rows of `q`, `C` keys at a time.
#[inline(always)]
unsafe fn score_rows<V: Lanes, S: Stored, const R: usize, const C: usize>(
    keys: Source,
    q: &[Line],
    scale: f32,
    scores: &mut [f32],
    ahead: &mut Prefetch<'_>,
) {
    assert!(q.len() >= R * keys.lines && scores.len() >= (R - 1) * BLOCK + keys.rows);
    // SAFETY: the caller enables the instruction set of `V`, and the assertion checks the bounds.
    unsafe {
        for index in 0..keys.rows / C {
            ahead.advance(R * C * keys.lines);
            score_tile::<V, S, R, C>(keys, index * C, q, scale, scores.as_mut_ptr());
        }
        for key in keys.rows / C * C..keys.rows {
            score_tile::<V, S, R, 1>(keys, key, q, scale, scores.as_mut_ptr());
        }
    }
}

/// [`score_rows`] for the `C` keys from `first` on.
#[inline(always)]
unsafe fn score_tile<V: Lanes, S: Stored, const R: usize, const C: usize>(
    keys: Source,
    first: usize,
    q: &[Line],
    scale: f32,
    scores: *mut f32,
) {
    let more_tiles = R > 1 && q.len() > R * keys.lines;
    // SAFETY: the caller enables the instruction set of `V` and checks the bounds.
    unsafe {
        let mut sums = [[V::zero(); C]; R];
        for line in 0..keys.lines {
            let columns = keys.load::<V, S, C>([first, line], [1, 0], more_tiles);
            for r in 0..R {
                let row = V::load(q.as_ptr().add(r * keys.lines + line).cast());
                for c in 0..C {
                    sums[r][c] = sums[r][c].add_product(row, columns[c]);
                }
            }
        }
        let dots = totals(sums);
        for r in 0..R {
            for c in 0..C {
                scores.add(r * BLOCK + first + c).write(dots[r][c] * scale);
            }
        }
    }
}

#[inline(always)]
unsafe fn exponentials_body<V: Lanes, const R: usize, const C: usize>(
    unit: &Unit<'_>,
    scores: &mut [Line],
    max: &[f32],
) {
    for block in Line::values(scores).as_chunks_mut::<BLOCK>().0.chunks_exact_mut(unit.queries()) {
        for (scores, &max) in block.iter_mut().zip(max) {
            for score in scores {
                *score = math::exp(*score - max);
            }
        }
    }
}

#[inline(always)]
unsafe fn mix_body<V: Lanes, const R: usize, const C: usize>(
    Input { unit, call, runs }: Input<'_>,
    weights: &[Line],
    max: &[f32],
    columns: Range<usize>,
    Scratch { wide, sums, mixed }: &mut Scratch,
    out: &mut [f32],
) {
    let queries = unit.queries();
    let lines = columns.start / LANES..columns.end.div_ceil(LANES);
    let stride = lines.len();
    let wide = Line::grow(wide, BLOCK * STRIP);
    Line::zeros(sums, queries);
    Line::zeros(mixed, queries * stride);
    // Part of a row takes less time to compute than a whole row, so it is prefetched more runs ahead. That does not
    // help parts narrower than a strip.
    let is_far = columns.len() < call.value_dim && stride >= STRIP;
    let ahead = &mut Prefetch::new(runs, call.cache.shape(), lines.clone(), queries, is_far);
    let blocks = weights.as_chunks::<BLOCK_LINES>().0.chunks_exact(queries);
    for (weights, runs) in blocks.zip(runs.chunk_by(Run::shares_block)) {
        // Lanes follow absolute positions, so a window that starts within a line rotates the partial sums. Their total
        // has the same bits, because the tree of `Lanes::sum` still adds the same pairs.
        for (sum, weights) in sums.iter_mut().zip(weights) {
            prefetch_scores(weights, queries);
            // SAFETY: the caller enables the instruction set of `V`.
            unsafe { sum.accumulate::<V>(weights) };
        }
        for run in runs {
            ahead.turn();
            // Hidden positions are skipped instead of weighted by zero, because their rows may hold anything.
            // A run that some row sees only in part therefore takes one pass for each row.
            let is_seen_by_all = unit.all_see(run.positions.clone());
            let passes = if is_seen_by_all { 1 } else { unit.rows };
            let pass_queries = if is_seen_by_all { queries } else { unit.heads };
            for row in 0..passes {
                let seen = unit.seen(row).within(run.positions.clone());
                let weights =
                    Weights { by_query: &weights[row * pass_queries..][..pass_queries], first: seen.start % BLOCK };
                for line in lines.clone().step_by(STRIP) {
                    let values = Source::new(call, run, seen.clone(), line..lines.end.min(line + STRIP), wide);
                    let mixed = &mut mixed[row * pass_queries * stride + line - lines.start..];
                    // SAFETY: the caller enables the instruction set of `V`.
                    unsafe { mix_strip::<V, R, C>(values, weights, mixed, stride, ahead) };
                }
            }
        }
    }
    for (query, out) in out.chunks_exact_mut(columns.len()).enumerate() {
        // SAFETY: the caller enables the instruction set of `V`.
        let sum = unsafe { V::load(sums[query].0.as_ptr()).sum() };
        let scale = 1.0 / (sum + math::exp(call.sink(unit, query) - max[query]));
        for (out, value) in out.iter_mut().zip(Line::values(&mut mixed[query * stride..])) {
            *out = *value * scale;
        }
    }
}

/// Some queries' exponentials in one block, from its position `first` on.
#[derive(Clone, Copy)]
struct Weights<'a> {
    by_query: &'a [[Line; BLOCK_LINES]],
    first: usize,
}

/// `mixed[query * stride + line] += weights[query][p] * values[p][line]`, in ascending order of `p`.
#[inline(always)]
unsafe fn mix_strip<V: Lanes, const R: usize, const C: usize>(
    mut values: Source,
    weights: Weights<'_>,
    mixed: &mut [Line],
    stride: usize,
    ahead: &mut Prefetch<'_>,
) {
    let mut query = 0;
    while query < weights.by_query.len() {
        let remaining = Weights { by_query: &weights.by_query[query..], ..weights };
        let to = &mut mixed[query * stride..];
        // SAFETY: the caller enables the instruction set of `V`.
        query += unsafe {
            match remaining.by_query.len() {
                8.. if R * C >= LARGE_TILE => tile!(mix_rows, 8, 2, values, remaining, to, stride, ahead),
                4.. if R * C >= LARGE_TILE => tile!(mix_rows, 4, 4, values, remaining, to, stride, ahead),
                4.. => tile!(mix_rows, 4, 1, values, remaining, to, stride, ahead),
                2 | 3 => tile!(mix_rows, 2, 2, values, remaining, to, stride, ahead),
                _ => tile!(mix_rows, 1, 4, values, remaining, to, stride, ahead),
            }
        };
        values = values.converted();
    }
}

/// [`mix_strip`] for the first `R` queries, up to `C` lines at a time.
#[inline(always)]
unsafe fn mix_rows<V: Lanes, S: Stored, const R: usize, const C: usize>(
    values: Source,
    weights: Weights<'_>,
    mixed: &mut [Line],
    stride: usize,
    ahead: &mut Prefetch<'_>,
) {
    assert!(weights.by_query.len() >= R && weights.first + values.rows <= BLOCK);
    let mixed = mixed[..(R - 1) * stride + values.lines].as_mut_ptr();
    let mut line = 0;
    // SAFETY: the caller enables the instruction set of `V`, and the bounds are checked above.
    unsafe {
        while line + C <= values.lines {
            mix_tile::<V, S, R, C>(values, line, weights, mixed, stride, ahead);
            line += C;
        }
        if C > 2 && line + 2 <= values.lines {
            mix_tile::<V, S, R, 2>(values, line, weights, mixed, stride, ahead);
            line += 2;
        }
        if C > 1 && line < values.lines {
            mix_tile::<V, S, R, 1>(values, line, weights, mixed, stride, ahead);
        }
    }
}

/// [`mix_rows`] for the `C` lines from `line` on.
#[inline(always)]
unsafe fn mix_tile<V: Lanes, S: Stored, const R: usize, const C: usize>(
    values: Source,
    line: usize,
    weights: Weights<'_>,
    mixed: *mut Line,
    stride: usize,
    ahead: &mut Prefetch<'_>,
) {
    let more_tiles = R > 1 && weights.by_query.len() > R;
    // SAFETY: the caller enables the instruction set of `V` and checks the bounds.
    unsafe {
        let weights = weights.by_query.as_ptr().cast::<f32>().add(weights.first);
        let mut sums = [[V::zero(); C]; R];
        for r in 0..R {
            for c in 0..C {
                sums[r][c] = V::load(mixed.add(r * stride + line + c).cast_const().cast());
            }
        }
        let mut first = 0;
        while first < values.rows {
            ahead.advance(R * C * PREFETCH_ROWS);
            for row in first..values.rows.min(first + PREFETCH_ROWS) {
                let columns = values.load::<V, S, C>([row, line], [0, 1], more_tiles);
                for r in 0..R {
                    let weight = V::splat(*weights.add(r * BLOCK + row));
                    for c in 0..C {
                        sums[r][c] = sums[r][c].add_product(weight, columns[c]);
                    }
                }
            }
            first += PREFETCH_ROWS;
        }
        for r in 0..R {
            for c in 0..C {
                sums[r][c].store(mixed.add(r * stride + line + c).cast());
            }
        }
    }
}
