//! Compares sparse attention and the indexer bit for bit with scalar definitions of their order of operations.

use coel_weights::isa::Isa;

use super::{attend_groups, top_groups};
use crate::{
    attention::Attend,
    cpu::{
        attention::tests::{exponentials, filled, first_difference, pools, random, read, shape, weighted},
        kv_cache::{Half, SessionRows},
    },
    groups::Groups,
    kv::{CacheShape, KvPrecision, Span},
};

const RATIO: usize = 4;
const WINDOW: usize = 70;
const CHOSEN: usize = 75;

fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).fold(0.0, |sum, (a, b)| a.mul_add(*b, sum))
}

/// One row's attention over the stored rows in `list`.
fn reference(q: &[f32], list: &[(SessionRows<'_>, usize)], how: &Attend<'_, Vec<f32>>) -> Vec<f32> {
    let CacheShape { heads, kv_heads, head_dim, .. } = list[0].0.cache.shape();
    let mut out = Vec::new();
    for (head, q) in q.chunks(head_dim).enumerate() {
        let kv_head = head / (heads / kv_heads);
        let [keys, values] = [Half::Keys, Half::Values]
            .map(|half| Vec::from_iter(list.iter().map(|&(rows, at)| read(rows, at, half, kv_head))));
        let scores: Vec<f32> = keys.iter().map(|key| dot(q, key) * how.scale).collect();
        let (mut weights, sink) = exponentials(&scores, how.sinks.map_or(f32::NEG_INFINITY, |sinks| sinks[head]));
        let factor = 1.0 / (weights.iter().sum::<f32>() + sink);
        weights.iter_mut().for_each(|weight| *weight *= factor);
        for column in 0..how.latent.unwrap_or(head_dim) {
            out.push(weighted(&weights, &values, column));
        }
    }
    out
}

/// Checks a long and a short list, of pooled rows if the cache is latent.
fn check(dims @ [heads, _, dim]: [usize; 3], how: &Attend<'_, Vec<f32>>) {
    let mut pools = pools();
    let mut scratch = Vec::new();
    let is_pooled = how.latent.is_some();
    let lists: [Vec<usize>; 2] = [(0..CHOSEN).map(|at| 2 * at).collect(), (0..CHOSEN).collect()];
    let chosen: Vec<f32> = lists.iter().flatten().map(|group| *group as f32).collect();
    let chosen = chosen.as_slice();
    let q = random(2 * heads * dim, 0);
    for precision in KvPrecision::ALL {
        let (cache, pages) = filled(shape(dims, 7, precision), is_pooled, 603);
        let (pooled, pooled_pages) = filled(shape(dims, 7, precision), is_pooled, 603 / RATIO);
        let spans = [602, 9].map(|past| Span { rows: 1, past, pages: &pages });
        let pooled_spans = spans.map(|span| Span { pages: &pooled_pages, ..span });
        let pooled_rows = pooled.positions(0, &pooled_spans)[0].0;
        let rows = cache.positions(0, &spans);
        let mut expected: Vec<f32> = Vec::new();
        for ((&(session, position), groups), q) in rows.iter().zip(&lists).zip(q.chunks(heads * dim)) {
            let end = position + 1;
            let groups = groups.iter().copied().take(end / RATIO);
            let list: Vec<_> = if is_pooled {
                let window = (end.saturating_sub(WINDOW)..end).map(|at| (session, at));
                window.chain(groups.map(|group| (pooled_rows, group))).collect()
            } else {
                let whole = groups.flat_map(|group| group * RATIO..(group + 1) * RATIO);
                whole.chain(end - end % RATIO..end).map(|at| (session, at)).collect()
            };
            expected.extend(reference(q, &list, how));
        }
        let groups = Groups {
            ratio: RATIO,
            chosen: Some(&chosen),
            pooled: is_pooled.then_some((&pooled, 0, pooled_spans.as_slice())),
        };
        for pool in &mut pools {
            for isa in Isa::available() {
                let mut out = q.clone();
                attend_groups(pool, isa, &mut scratch, &mut out, &rows, how, &groups);
                let found: Vec<f32> =
                    out.chunks(dim).flat_map(|head| &head[..how.latent.unwrap_or(dim)]).copied().collect();
                assert_eq!(first_difference(&found, &expected), None, "{precision} {pool:?} {}", isa.name());
            }
        }
    }
}

#[test]
fn attention_over_groups_keeps_its_bits() {
    check([12, 2, 72], &Attend::new(0.3));
}

#[test]
fn attention_over_pooled_rows_keeps_its_bits() {
    let sinks: Vec<f32> = random(20, 1).iter().map(|sink| 8.0 * sink).collect();
    check([20, 1, 144], &Attend { window: Some(WINDOW), sinks: Some(&sinks), latent: Some(120), ..Attend::new(0.3) });
}

#[test]
fn the_indexer_keeps_the_best_groups_and_breaks_ties_by_position() {
    const DIM: usize = 16;
    let (cache, pages) = filled(shape([2, 1, DIM], 7, KvPrecision::F16), true, 4200);
    let mut pools = pools();
    let mut scratch = Vec::new();
    // The first row has no positive score, so its best groups tie at zero.
    let mut weights = random(40, 1);
    weights[..2].fill(-1.0);
    for batch in [[(4190, 2), (0, 1)], [(4100, 1), (30, 1)], [(70, 19), (500, 1)]] {
        let rows = cache.positions(0, &batch.map(|(past, rows)| Span { rows, past, pages: &pages }));
        let q = random(rows.len() * 2 * DIM, 0);
        let mut expected: Vec<f32> = Vec::new();
        for ((&(session, seen), q), weights) in rows.iter().zip(q.chunks(2 * DIM)).zip(weights.chunks(2)) {
            let score = |group| {
                let key = read(session, group, Half::Keys, 0);
                q.chunks(DIM).zip(weights).fold(0.0f32, |sum, (q, weight)| sum + weight * dot(q, &key).max(0.0))
            };
            let scores: Vec<f32> = (0..seen).map(score).collect();
            let mut best: Vec<usize> = (0..seen).collect();
            best.sort_by(|a, b| scores[*b].total_cmp(&scores[*a]));
            best.truncate(CHOSEN);
            best.sort_unstable();
            expected.extend((0..CHOSEN).map(|at| best.get(at).map_or(-1.0f32, |group| *group as f32)));
        }
        for pool in &mut pools {
            let found = top_groups(pool, Isa::best(), &mut scratch, &q, Some(weights.as_slice()), &rows, CHOSEN);
            assert_eq!(found, expected, "{batch:?} {pool:?}");
        }
    }
}
