//! Attention over selected groups. A unit of work is one row and some of the query heads that share a KV head.

// Loops over lanes index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use super::products::Scratch;
use crate::{
    attention::Attend,
    cpu::{
        isa::{Isa, per_isa},
        kv_cache::{CpuCache, Half, SessionRows},
        lanes::{LANES, Lanes, Line},
        threads::{Pool, Shares},
    },
    groups::Groups,
    kv::CacheShape,
    math,
};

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
    let (shape @ CacheShape { heads, kv_heads, head_dim: dim, .. }, n) = (rows[0].0.cache.shape(), rows.len());
    assert!(q.len() == n * heads * dim && how.latent.is_none_or(|width| width <= dim));
    let pooled = groups.pooled.map(|(cache, layer, spans)| cache.positions(layer, spans));
    let list = |row: usize, half, kv_head| -> Vec<&[u8]> {
        let (session, end, ratio) = (rows[row].0, rows[row].1 + 1, groups.ratio);
        let chosen = groups.chosen.map(|all| &all[row * (all.len() / n)..][..all.len() / n]);
        let count = chosen.map_or(usize::MAX, <[f32]>::len).min(end / ratio);
        let chosen = (0..count).map(|at| chosen.map_or(at, |chosen| chosen[at] as usize));
        let stored = |position| session.row(position, half, kv_head);
        if let Some(pooled) = &pooled {
            let window = end.saturating_sub(how.window.unwrap_or(end))..end;
            window.map(stored).chain(chosen.map(|group| pooled[row].0.row(group, half, kv_head))).collect()
        } else {
            let whole = chosen.flat_map(|group| group * ratio..(group + 1) * ratio);
            whole.chain(end - end % ratio..end).map(stored).collect()
        }
    };
    // Every unit converts all of the row's keys to f32, so heads are split across units only if threads would be idle.
    let sharing = heads / kv_heads;
    let together = sharing.div_ceil(pool.threads().div_ceil(n * kv_heads)).next_multiple_of(LANES);
    let parts = sharing.div_ceil(together);
    scratch.resize_with(pool.threads(), Scratch::default);
    let (scratch, q) = (Shares::of(scratch), Shares::of(q));
    pool.each(n * kv_heads * parts, 1, |worker, unit| {
        let (row, kv_head, offset) = (unit / parts / kv_heads, unit / parts % kv_heads, unit % parts * together);
        let (head, count) = (kv_head * sharing + offset, together.min(sharing - offset));
        // SAFETY: each worker has its own scratch, and no two units have a row and a head in common.
        let (scratch, q) =
            unsafe { (&mut scratch.part(worker, 1)[0], q.part((row * heads + head) * dim, count * dim)) };
        let keys = list(row, Half::Keys, kv_head);
        scratch.load(q, dim);
        scratch.score(isa, shape, &keys);
        for (band, scores) in scratch.scores.each().enumerate() {
            let sink = |lane| how.sinks.and_then(|sinks| sinks.get(head + band * LANES + lane)).copied();
            let sinks = std::array::from_fn(|lane: usize| sink(lane).unwrap_or(f32::NEG_INFINITY));
            softmax(isa, &mut scores[..keys.len()], how.scale, sinks);
        }
        let values = if how.latent.is_some() { keys } else { list(row, Half::Values, kv_head) };
        scratch.mix(isa, shape, &values, how.latent.unwrap_or(dim));
        for (query, out) in q.chunks_exact_mut(dim).enumerate() {
            out.iter_mut().zip(scratch.heads.row(query)).for_each(|(out, value)| *out = value);
        }
    });
}

per_isa! {
    /// Replaces each lane's scores by the softmax of the scaled scores, with the lane's sink as an extra logit.
    fn softmax(scores: &mut [Line], scale: f32, sinks: [f32; LANES]) = softmax_body
}

#[inline(always)]
unsafe fn softmax_body<V: Lanes, const R: usize, const C: usize>(scores: &mut [Line], scale: f32, sinks: [f32; LANES]) {
    let (mut highest, mut sums) = (sinks, [0.0; LANES]);
    for Line(line) in scores.iter_mut() {
        for lane in 0..LANES {
            line[lane] *= scale;
            highest[lane] = if line[lane] > highest[lane] { line[lane] } else { highest[lane] };
        }
    }
    for Line(line) in scores.iter_mut() {
        for lane in 0..LANES {
            line[lane] = math::exp(line[lane] - highest[lane]);
            sums[lane] += line[lane];
        }
    }
    let factors: [f32; LANES] = std::array::from_fn(|lane| 1.0 / (sums[lane] + math::exp(sinks[lane] - highest[lane])));
    for Line(line) in scores {
        // SAFETY: the caller enables the instruction set of `V`, and both arrays have sixteen values.
        unsafe { V::load(line.as_ptr()).times(V::load(factors.as_ptr())).store(line.as_mut_ptr()) };
    }
}
