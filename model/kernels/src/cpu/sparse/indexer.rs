//! The sparse-attention indexer: scores each row's visible groups and selects the top k.

use std::ops::Range;

use coel_weights::isa::Isa;

use super::products::{Scratch, TILE};
use crate::cpu::{
    attention::{cut, each_with},
    kv_cache::{Half, SessionRows},
    lanes::LANES,
    threads::{Pool, Shares},
};

/// The fewest and the most groups in a unit of work.
const UNIT_GROUPS_MIN: usize = 4 * TILE;
const UNIT_GROUPS_MAX: usize = 32 * TILE;
/// Units per thread, so that faster cores can take work from slower ones.
const UNITS_PER_THREAD: usize = 8;
/// Rows whose scores are held at a time, rounded up to equally many per thread. This bounds the memory of long
/// contexts.
const CHUNK_ROWS: usize = 16;
/// The fewest groups for which threads share one row's selection. An estimate.
const SHARED_SELECTION_MIN: usize = 4096;

/// One thread's buffers.
struct Worker<'a> {
    scratch: &'a mut Scratch,
    /// The first row of the queries that `scratch` holds.
    loaded_row: Option<usize>,
}

/// A unit of work: some rows of one session, counted within their chunk, against some groups.
struct Unit {
    rows: Range<usize>,
    groups: Range<usize>,
}

/// The top `count` groups of each row, `[n, count]`. `rows` has each row's cached keys and its number of visible
/// groups.
pub(in crate::cpu) fn top_groups(
    pool: &mut Pool,
    isa: Isa,
    scratch: &mut Vec<Scratch>,
    q: &[f32],
    weights: Option<&[f32]>,
    rows: &[(SessionRows<'_>, usize)],
    count: usize,
) -> Vec<f32> {
    let shape = rows[0].0.cache.shape();
    let width = q.len() / rows.len();
    let heads = width / shape.head_dim;
    let threads = pool.threads();
    let chunk_rows = CHUNK_ROWS.next_multiple_of(threads);
    scratch.resize_with(threads, Scratch::default);
    let mut workers: Vec<_> = scratch.iter_mut().map(|scratch| Worker { scratch, loaded_row: None }).collect();
    // A row that sees fewer than `count` groups keeps -1 in its last entries.
    let mut out = vec![-1.0; rows.len() * count];
    for (chunk, (rows, out)) in rows.chunks(chunk_rows).zip(out.chunks_mut(chunk_rows * count)).enumerate() {
        let chunk_start = chunk * chunk_rows;
        let rows_per_vector = (LANES / heads).max(1);
        let mut units = units(rows, rows_per_vector, threads);
        let stride = rows.iter().fold(0, |longest, (_, seen)| longest.max(*seen));
        // `[rows, stride]`
        let mut scores = vec![0.0f32; rows.len() * stride];
        let shares = Shares::of(&mut scores);
        each_with(pool, &mut workers, &mut units, |Worker { scratch, loaded_row }, unit| {
            let (session, _) = rows[unit.rows.start];
            let keys: Vec<_> = unit.groups.clone().map(|group| session.row(group, Half::Keys, 0)).collect();
            let first_row = chunk_start + unit.rows.start;
            if *loaded_row != Some(first_row) {
                *loaded_row = Some(first_row);
                scratch.load(&q[first_row * width..][..unit.rows.len() * width], shape.head_dim);
            }
            scratch.block.score(isa, shape, &scratch.q, &keys, &mut scratch.scores);
            // A group's score is the weighted sum over heads of `relu(query . key)`.
            for row in unit.rows.clone() {
                // SAFETY: no two units have a row and a group in common.
                let sums = unsafe { shares.part(row * stride + unit.groups.start, unit.groups.len()) };
                for head in 0..heads {
                    let weight = weights.map_or(1.0, |weights| weights[(chunk_start + row) * heads + head]);
                    let dots = scratch.scores.row((row - unit.rows.start) * heads + head);
                    sums.iter_mut().zip(dots).for_each(|(sum, dot)| *sum += weight * if dot > 0.0 { dot } else { 0.0 });
                }
            }
        });
        select(pool, rows, &scores, stride, count, out);
    }
    out
}

/// Writes the best `count` visible groups of each row of `scores [rows, stride]` to `out [rows, count]`.
fn select(
    pool: &mut Pool,
    rows: &[(SessionRows<'_>, usize)],
    scores: &[f32],
    stride: usize,
    count: usize,
    out: &mut [f32],
) {
    let visible = |row: usize| {
        let (_, seen) = rows[row];
        &scores[row * stride..][..seen]
    };
    let has_few_rows = 2 * rows.len() <= pool.threads();
    if has_few_rows && stride >= SHARED_SELECTION_MIN.max(2 * count) {
        for (row, out) in out.chunks_exact_mut(count).enumerate() {
            keep_best(&shortlist(pool, visible(row), count), out);
        }
    } else {
        let out = Shares::of(out);
        pool.each(rows.len(), 1, |_, row| {
            let row_scores = visible(row);
            let all: Vec<_> = candidates(row_scores, 0..row_scores.len()).collect();
            // SAFETY: each piece has its own row.
            keep_best(&all, unsafe { out.part(row * count, count) });
        });
    }
}

/// Splits the work into units. Up to `unit_rows` rows of one session share a vector's lanes.
fn units(rows: &[(SessionRows<'_>, usize)], unit_rows: usize, threads: usize) -> Vec<Unit> {
    let total_groups = rows.iter().map(|(_, seen)| seen).sum::<usize>() / unit_rows.min(rows.len());
    let even_share = total_groups.div_ceil(threads * UNITS_PER_THREAD);
    let unit_groups = even_share.next_multiple_of(TILE).clamp(UNIT_GROUPS_MIN, UNIT_GROUPS_MAX);
    let mut units = Vec::new();
    let mut first = 0;
    // A session's rows have the same page list, and each sees at least as many groups as the one before.
    let sessions = rows.chunk_by(|(a, a_seen), (b, b_seen)| std::ptr::eq(a.pages, b.pages) && a_seen <= b_seen);
    for rows in sessions.flat_map(|rows| rows.chunks(unit_rows)) {
        let end = first + rows.len();
        let (_, seen) = rows[rows.len() - 1];
        units.extend(cut(0..seen, unit_groups).map(|groups| Unit { rows: first..end, groups }));
        first = end;
    }
    units
}

/// A group and its score in one integer, so that comparisons need no branch. Higher scores sort first, in the order of
/// `total_cmp`, and then earlier groups. Scores are sums that start from +0, so none is -0, which would rank below +0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate(u64);

impl Candidate {
    const WORST: Self = Self(u64::MAX);

    fn new(score: f32, group: usize) -> Self {
        // The bits of negative floats already grow as the value falls. Those of positive ones are reversed.
        let descending = if score.is_sign_negative() { score.to_bits() } else { score.to_bits() ^ 0x7FFF_FFFF };
        Self((u64::from(descending) << 32) | group as u64)
    }

    fn group(self) -> u32 {
        self.0 as u32
    }
}

fn candidates(scores: &[f32], groups: Range<usize>) -> impl Iterator<Item = Candidate> {
    scores[groups.clone()].iter().zip(groups).map(|(score, group)| Candidate::new(*score, group))
}

/// The worst of the best `count` candidates, or [`Candidate::WORST`] if there are no more than that.
fn cutoff(mut all: Vec<Candidate>, count: usize) -> Candidate {
    if all.len() <= count {
        return Candidate::WORST;
    }
    let (_, last_kept, _) = all.select_nth_unstable(count - 1);
    *last_kept
}

/// Candidates that include the best `count`, in order of groups. Each thread finds the cutoff for its proportional
/// share of them among some groups. At least `count` groups reach the worst of these cutoffs, so no other is chosen.
fn shortlist(pool: &mut Pool, scores: &[f32], count: usize) -> Vec<Candidate> {
    struct Part {
        groups: Range<usize>,
        cutoff: Candidate,
        kept: Vec<Candidate>,
    }
    let ranges = cut(0..scores.len(), scores.len().div_ceil(pool.threads()).max(1));
    let mut parts: Vec<Part> =
        ranges.map(|groups| Part { groups, cutoff: Candidate::WORST, kept: Vec::new() }).collect();
    let mut no_scratch = vec![(); pool.threads()];
    each_with(pool, no_scratch.as_mut_slice(), &mut parts, |_, part| {
        let share = (count * part.groups.len()).div_ceil(scores.len());
        part.cutoff = cutoff(candidates(scores, part.groups.clone()).collect(), share);
    });
    let worst = parts.iter().map(|part| part.cutoff).max().unwrap_or(Candidate::WORST);
    each_with(pool, no_scratch.as_mut_slice(), &mut parts, |_, part| {
        part.kept = candidates(scores, part.groups.clone()).filter(|candidate| *candidate <= worst).collect();
    });
    parts.into_iter().flat_map(|part| part.kept).collect()
}

/// Writes the groups of the best candidates, keeping their order.
fn keep_best(all: &[Candidate], out: &mut [f32]) {
    let worst = cutoff(all.to_vec(), out.len());
    let best = all.iter().filter(|candidate| **candidate <= worst);
    out.iter_mut().zip(best).for_each(|(out, candidate)| *out = candidate.group() as f32);
}
