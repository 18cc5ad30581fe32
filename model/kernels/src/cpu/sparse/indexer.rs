//! The sparse-attention indexer: scores each row's visible groups and selects the top k.

use std::ops::Range;

use super::products::Scratch;
use crate::cpu::{
    isa::Isa,
    kv_cache::{Half, SessionRows},
    lanes::LANES,
    threads::{Pool, Shares},
};

/// Groups in a unit of work.
const UNIT_GROUPS: usize = 384;
/// Rows whose scores are held at a time, which bounds the memory of long contexts.
const CHUNK_ROWS: usize = 16;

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
    let (shape, width) = (rows[0].0.cache.shape(), q.len() / rows.len());
    let heads = width / shape.head_dim;
    scratch.resize_with(pool.threads(), Scratch::default);
    let (scratch, mut out) = (Shares::of(scratch), vec![-1.0; rows.len() * count]);
    for (part, (rows, out)) in rows.chunks(CHUNK_ROWS).zip(out.chunks_mut(CHUNK_ROWS * count)).enumerate() {
        let (first, units) = (part * CHUNK_ROWS, units(rows, (LANES / heads).max(1)));
        let stride = rows.iter().fold(0, |most, (_, seen)| most.max(*seen));
        let mut scores = vec![0.0f32; rows.len() * stride];
        let shares = Shares::of(&mut scores);
        pool.each(units.len(), 1, |worker, unit| {
            let [own, groups] = &units[unit];
            // SAFETY: each worker has its own scratch and is in one unit at a time.
            let scratch = unsafe { &mut scratch.part(worker, 1)[0] };
            let keys: Vec<_> = groups.clone().map(|group| rows[own.start].0.row(group, Half::Keys, 0)).collect();
            scratch.load(&q[(first + own.start) * width..][..own.len() * width], shape.head_dim);
            scratch.score(isa, shape, &keys);
            for row in own.clone() {
                // SAFETY: no two units have a row and a group in common.
                let sums = unsafe { shares.part(row * stride + groups.start, groups.len()) };
                for head in 0..heads {
                    let weight = weights.map_or(1.0, |weights| weights[(first + row) * heads + head]);
                    let dots = scratch.scores.row((row - own.start) * heads + head);
                    sums.iter_mut().zip(dots).for_each(|(sum, dot)| *sum += weight * if dot > 0.0 { dot } else { 0.0 });
                }
            }
        });
        let out = Shares::of(out);
        pool.each(rows.len(), 1, |_, row| {
            // SAFETY: each piece has its own row.
            keep_best(&scores[row * stride..][..rows[row].1], unsafe { out.part(row * count, count) });
        });
    }
    out
}

/// Splits the work into units of `[rows, groups]`. Up to `together` rows of one session share a vector's lanes.
fn units(rows: &[(SessionRows<'_>, usize)], together: usize) -> Vec<[Range<usize>; 2]> {
    let (mut units, mut first) = (Vec::new(), 0);
    let sessions = rows.chunk_by(|a, b| std::ptr::eq(a.0.pages, b.0.pages) && a.1 <= b.1);
    for rows in sessions.flat_map(|rows| rows.chunks(together)) {
        let (end, seen) = (first + rows.len(), rows[rows.len() - 1].1);
        units.extend((0..seen).step_by(UNIT_GROUPS).map(|group| [first..end, group..seen.min(group + UNIT_GROUPS)]));
        first = end;
    }
    units
}

/// Writes the indices of the highest scores in ascending order. Scores are sums that start from +0, so none is -0,
/// which `total_cmp` would rank below +0.
fn keep_best(scores: &[f32], out: &mut [f32]) {
    let mut ranked: Vec<_> = scores.iter().copied().zip(0u32..).collect();
    if ranked.len() > out.len() {
        ranked.select_nth_unstable_by(out.len(), |a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
        ranked.truncate(out.len());
        ranked.sort_unstable_by_key(|(_, group)| *group);
    }
    out.iter_mut().zip(ranked).for_each(|(out, (_, group))| *out = group as f32);
}
