//! Attention over selected groups. A unit of work is one row and the query heads that share a KV head.
//!
//! If whole units would leave threads idle, scores and exponentials are divided by entries of the list, and weighted
//! values by columns.

use std::{array, mem, ops::Range, slice};

use coel_weights::isa::Isa;

use super::{
    list::List,
    products::{Bands, Block, Scratch, TILE, Weights, transpose},
    softmax,
};
use crate::{
    attention::Attend,
    cpu::{
        attention::{Load, cut, each_with, repays_division},
        kv_cache::{CpuCache, Half, SessionRows},
        lanes::{LANES, Line},
        threads::{Pool, Shares},
    },
    groups::Groups,
    kv::CacheShape,
};

/// Columns of a band of queries that one piece transposes.
const TRANSPOSED_COLUMNS: usize = 128;

/// Arguments shared by all units of a call.
struct Call<'a> {
    isa: Isa,
    shape: CacheShape,
    how: &'a Attend<'a, Vec<f32>>,
    value_dim: usize,
    /// The queries, which their results replace.
    q: Shares<'a, f32>,
}

struct Unit<'a> {
    list: List<'a>,
    kv_head: usize,
    heads: Range<usize>,
    /// The offset of the first query in [`Call::q`].
    first: usize,
}

/// Consecutive entries of a unit's list.
#[derive(Default)]
struct Part<'a> {
    /// The index among divided units.
    unit: usize,
    entries: Range<usize>,
    values: Vec<&'a [u8]>,
    /// Scaled scores, and later their exponentials.
    scores: Bands,
    /// The largest score or sink, by band.
    highest: Vec<Line>,
}

/// Replaces the queries `q [n, heads * head_dim]` by their results, which take the start of each head. `rows` has each
/// row's session and position.
pub(in crate::cpu) fn attend_groups(
    pool: &mut Pool,
    isa: Isa,
    scratch: &mut Vec<Scratch>,
    q: &mut [f32],
    rows: &[(SessionRows<'_>, usize)],
    how: &Attend<'_, Vec<f32>>,
    groups: &Groups<'_, &[f32], CpuCache>,
) {
    let (first_session, _) = rows[0];
    let shape = first_session.cache.shape();
    let CacheShape { heads, kv_heads, head_dim: dim, .. } = shape;
    let n = rows.len();
    assert!(q.len() == n * heads * dim && how.latent.is_none_or(|width| width <= dim));
    let pooled = groups.pooled.map(|(cache, layer, spans)| cache.positions(layer, spans));
    let list = |row: usize| {
        let (session, position) = rows[row];
        List {
            session,
            pooled: pooled.as_ref().map(|pooled| pooled[row].0),
            chosen: groups.chosen.map(|all| &all[row * (all.len() / n)..][..all.len() / n]),
            ratio: groups.ratio,
            end: position + 1,
            window: how.window,
        }
    };
    let heads_per_kv = heads / kv_heads;
    let load = Load::of((0..n * kv_heads).map(|unit| list(unit / kv_heads).entries()));
    let is_long = repays_division(load.longest, heads_per_kv.next_multiple_of(LANES) * dim);
    // Long lists may be divided by entries below. Short ones are split by bands of heads, which needs only one
    // parallel region.
    let head_splits = if is_long { 1 } else { pool.threads().div_ceil(n * kv_heads) };
    let unit_heads_max = heads_per_kv.div_ceil(head_splits).next_multiple_of(LANES);
    let mut units = Vec::new();
    for row in 0..n {
        for kv_head in 0..kv_heads {
            for unit_heads in cut(kv_head * heads_per_kv..(kv_head + 1) * heads_per_kv, unit_heads_max) {
                units.push(Unit {
                    list: list(row),
                    kv_head,
                    first: (row * heads + unit_heads.start) * dim,
                    heads: unit_heads,
                });
            }
        }
    }
    scratch.resize_with(pool.threads(), Scratch::default);
    let call = Call { isa, shape, how, value_dim: how.latent.unwrap_or(dim), q: Shares::of(q) };
    // Divided units hold all their scores at once, so their number is limited.
    let has_few_units = units.len() < 2 * pool.threads();
    if is_long && has_few_units && !load.is_balanced(pool.threads()) {
        call.attend_divided(pool, scratch, &units, load);
    } else {
        call.attend_whole(pool, scratch, &mut units);
    }
}

impl Call<'_> {
    /// Computes each unit on one thread.
    fn attend_whole(&self, pool: &mut Pool, scratch: &mut [Scratch], units: &mut [Unit<'_>]) {
        let dim = self.shape.head_dim;
        each_with(pool, scratch, units, |scratch, unit| {
            // SAFETY: no two units have a row and a head in common.
            scratch.load(unsafe { self.q.shared(unit.first, unit.heads.len() * dim) }, dim);
            // The part borrows the thread's buffer of scores, and returns it below.
            let scores = mem::take(&mut scratch.scores);
            let mut part = Part { entries: 0..unit.list.entries(), scores, ..Part::default() };
            self.score(unit, &scratch.q, &mut part, &mut scratch.block);
            self.exponentials(&mut part.scores, part.entries.len(), &part.highest);
            // SAFETY: as above.
            unsafe { self.mix(unit, slice::from_ref(&part), &part.highest, 0..self.value_dim, scratch) };
            scratch.scores = part.scores;
        });
    }

    /// Computes units of equally many heads on all threads together.
    fn attend_divided(&self, pool: &mut Pool, scratch: &mut [Scratch], units: &[Unit<'_>], load: Load) {
        let bands = units[0].heads.len().div_ceil(LANES);
        let unit_lines = bands * self.shape.head_dim;
        // No thread needs queries of its own here, so the first one's buffer holds those of all units.
        let mut q = mem::take(&mut scratch[0].q);
        self.transpose(pool, scratch, units, Line::grow(&mut q, units.len() * unit_lines));

        // Scores, divided by entries.
        let part_entries = load.longest.div_ceil(pool.threads()).next_multiple_of(TILE);
        let mut parts: Vec<Part<'_>> = Vec::new();
        for (unit, Unit { list, .. }) in units.iter().enumerate() {
            parts.extend(cut(0..list.entries(), part_entries).map(|entries| Part { unit, entries, ..Part::default() }));
        }
        each_with(pool, scratch, &mut parts, |scratch, part| {
            let q = &q[part.unit * unit_lines..][..unit_lines];
            self.score(&units[part.unit], q, part, &mut scratch.block);
        });
        scratch[0].q = q;

        // Exponentials, relative to the highest score in any of the unit's parts.
        let mut highest = vec![vec![Line([f32::NEG_INFINITY; LANES]); bands]; units.len()];
        for part in &parts {
            for (highest, part_highest) in highest[part.unit].iter_mut().zip(part.highest.chunks(1)) {
                softmax::raise(self.isa, highest, part_highest);
            }
        }
        each_with(pool, scratch, &mut parts, |_, part| {
            self.exponentials(&mut part.scores, part.entries.len(), &highest[part.unit]);
        });

        // Weighted values, divided by columns.
        let width = load.piece_columns(self.value_dim, pool.threads());
        let mut pieces: Vec<(&[Part<'_>], Range<usize>)> = Vec::new();
        for parts in parts.chunk_by(|a, b| a.unit == b.unit) {
            pieces.extend(cut(0..self.value_dim, width).map(|columns| (parts, columns)));
        }
        each_with(pool, scratch, &mut pieces, |scratch, (parts, columns)| {
            let unit = parts[0].unit;
            // SAFETY: no two units have a row and a head in common, and no two of a unit's pieces a column.
            unsafe { self.mix(&units[unit], parts, &highest[unit], columns.clone(), scratch) };
        });
    }

    /// Transposes the queries into `to [units, bands, head_dim]`.
    fn transpose(&self, pool: &mut Pool, scratch: &mut [Scratch], units: &[Unit<'_>], to: &mut [Line]) {
        let dim = self.shape.head_dim;
        // SAFETY: no result is written until all queries are transposed.
        let queries = units.iter().map(|unit| unsafe { self.q.shared(unit.first, unit.heads.len() * dim) });
        let mut pieces = Vec::new();
        for (q, band) in queries.flat_map(|q| q.chunks(LANES * dim)).zip(to.chunks_exact_mut(dim)) {
            for (index, lines) in band.chunks_mut(TRANSPOSED_COLUMNS).enumerate() {
                pieces.push((&q[index * TRANSPOSED_COLUMNS..], lines));
            }
        }
        each_with(pool, scratch, &mut pieces, |_, (q, lines)| transpose(q, dim, lines));
    }

    /// The sinks of one of the unit's bands, or negative infinity.
    fn sinks(&self, unit: &Unit<'_>, band: usize) -> Line {
        let sinks = self.how.sinks.map(Vec::as_slice).unwrap_or_default();
        let first = unit.heads.start + band * LANES;
        Line(array::from_fn(|lane| sinks.get(first + lane).copied().unwrap_or(f32::NEG_INFINITY)))
    }

    /// Fills in a new part from its entries and the unit's transposed queries.
    fn score<'a>(&self, unit: &Unit<'a>, q: &[Line], part: &mut Part<'a>, block: &mut Block) {
        let keys = unit.list.rows(part.entries.clone(), Half::Keys, unit.kv_head);
        block.score(self.isa, self.shape, q, &keys, &mut part.scores);
        for (band, scores) in part.scores.each().enumerate() {
            let scores = &mut scores[..keys.len()];
            let mut highest = self.sinks(unit, band);
            softmax::scale(self.isa, scores, &Line([self.how.scale; LANES]));
            softmax::raise(self.isa, &mut highest, scores);
            part.highest.push(highest);
        }
        part.values = match self.how.latent {
            Some(_) => keys,
            None => unit.list.rows(part.entries.clone(), Half::Values, unit.kv_head),
        };
    }

    fn exponentials(&self, scores: &mut Bands, entries: usize, highest: &[Line]) {
        for (scores, highest) in scores.each().zip(highest) {
            softmax::exponentials(self.isa, &mut scores[..entries], highest);
        }
    }

    /// The reciprocals of a band's sums of exponentials, including the sinks' terms.
    fn factors(&self, unit: &Unit<'_>, parts: &[Part<'_>], band: usize, highest: &Line) -> Line {
        let mut sums = Line::default();
        for part in parts {
            softmax::accumulate(self.isa, &mut sums, &part.scores.band(band)[..part.entries.len()]);
        }
        let mut sinks = [self.sinks(unit, band)];
        softmax::exponentials(self.isa, &mut sinks, highest);
        softmax::accumulate(self.isa, &mut sums, &sinks);
        Line(sums.0.map(|sum| 1.0 / sum))
    }

    /// Computes and writes `columns` of the unit's results, from the exponentials in all its `parts`.
    ///
    /// # Safety
    /// No other thread may access these columns of the unit's queries.
    unsafe fn mix(
        &self,
        unit: &Unit<'_>,
        parts: &[Part<'_>],
        highest: &[Line],
        columns: Range<usize>,
        scratch: &mut Scratch,
    ) {
        let factors: Vec<_> =
            highest.iter().enumerate().map(|(band, max)| self.factors(unit, parts, band, max)).collect();
        scratch.mixed.zero(factors.len(), columns.len());
        for part in parts {
            let weights = Weights { exponentials: &part.scores, factors: &factors };
            scratch.block.mix(self.isa, self.shape, weights, &part.values, columns.clone(), &mut scratch.mixed);
        }
        for query in 0..unit.heads.len() {
            // SAFETY: the caller guarantees exclusive access.
            let out = unsafe { self.q.part(unit.first + query * self.shape.head_dim + columns.start, columns.len()) };
            out.iter_mut().zip(scratch.mixed.row(query)).for_each(|(out, value)| *out = value);
        }
    }
}
