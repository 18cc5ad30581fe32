//! Compares attention bit for bit with a scalar definition of its order of operations, on which cached prompts depend.

use half::f16;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::{
    cpu::kv_cache::{Half, SessionRows},
    kv::KvPrecision,
    math,
};

pub(in crate::cpu) fn pools() -> [Pool; 4] {
    [1, 2, 7, 64].map(Pool::new)
}

pub(in crate::cpu) fn random(count: usize, seed: u64) -> Vec<f32> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    (0..count).map(|_| rng.random_range(-1.0f32..1.0)).collect()
}

pub(in crate::cpu) fn shape(
    [heads, kv_heads, head_dim]: [usize; 3],
    page_tokens: usize,
    precision: KvPrecision,
) -> CacheShape {
    CacheShape { layers: 1, pages: 0, page_tokens, heads, kv_heads, head_dim, precision }
}

/// A cache with `positions` random rows followed by NaNs, and its page table.
pub(in crate::cpu) fn filled(shape: CacheShape, is_latent: bool, positions: usize) -> (CpuCache, Vec<u32>) {
    let shape = CacheShape { pages: positions / shape.page_tokens + 1, ..shape };
    let mut cache = if is_latent { CpuCache::latent(shape) } else { CpuCache::new(shape) };
    let pages: Vec<u32> = (0..shape.pages as u32).rev().collect();
    let rows = shape.pages * shape.page_tokens;
    for (half, seed) in [Half::Keys, Half::Values].into_iter().zip(positions as u64..) {
        let mut values = random(positions * shape.kv_heads * shape.head_dim, seed);
        values.resize(rows * shape.kv_heads * shape.head_dim, f32::NAN);
        cache.store(0, half, &[Span { rows, past: 0, pages: &pages }], &values);
    }
    (cache, pages)
}

/// A stored row as f32, with its padding.
pub(in crate::cpu) fn read(session: SessionRows<'_>, position: usize, half: Half, kv_head: usize) -> Vec<f32> {
    let row = session.row(position, half, kv_head);
    match session.cache.shape().precision {
        KvPrecision::F32 => row.as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect(),
        KvPrecision::F16 => row.as_chunks::<2>().0.iter().map(|bytes| f16::from_le_bytes(*bytes).to_f32()).collect(),
        KvPrecision::Q8 => {
            let step = f32::from_le_bytes(row[..4].try_into().unwrap());
            row[4..].iter().map(|level| f32::from(*level as i8) * step).collect()
        }
    }
}

/// The exponentials of `scores` and of the sink, relative to the largest of all.
pub(in crate::cpu) fn exponentials(scores: &[f32], sink: f32) -> (Vec<f32>, f32) {
    let max = scores.iter().copied().fold(sink, f32::max);
    (scores.iter().map(|score| math::exp(score - max)).collect(), math::exp(sink - max))
}

pub(in crate::cpu) fn weighted(weights: &[f32], values: &[Vec<f32>], column: usize) -> f32 {
    weights.iter().zip(values).fold(0.0, |sum, (weight, value)| weight.mul_add(value[column], sum))
}

pub(in crate::cpu) fn first_difference(found: &[f32], expected: &[f32]) -> Option<usize> {
    assert!(found.len() == expected.len() && expected.iter().all(|value| value.is_finite()));
    found.iter().zip(expected).position(|(found, expected)| found.to_bits() != expected.to_bits())
}

fn dot_in_lanes(a: &[f32], b: &[f32]) -> f32 {
    let mut sums = [0.0f32; LANES];
    for (at, (a, b)) in a.iter().zip(b).enumerate() {
        sums[at % LANES] = a.mul_add(*b, sums[at % LANES]);
    }
    for half in [8, 4, 2, 1] {
        for lane in 0..half {
            sums[lane] += sums[lane + half];
        }
    }
    sums[0]
}

fn reference(q: &[f32], cache: &CpuCache, spans: &[Span<'_>], how: &Attend<'_, Vec<f32>>) -> Vec<f32> {
    let CacheShape { heads, kv_heads, head_dim, .. } = cache.shape();
    let mut out = Vec::new();
    for (row, (session, position)) in cache.positions(0, spans).into_iter().enumerate() {
        let start = (position + 1).saturating_sub(how.window.unwrap_or(usize::MAX));
        for (kv_head, group) in cut(0..heads, heads / kv_heads).enumerate() {
            let [keys, values] = [Half::Keys, Half::Values]
                .map(|half| Vec::from_iter((start..=position).map(|at| read(session, at, half, kv_head))));
            for head in group {
                let q = &q[(row * heads + head) * head_dim..][..head_dim];
                let scores: Vec<f32> = keys.iter().map(|key| dot_in_lanes(q, key) * how.scale).collect();
                let (weights, sink) = exponentials(&scores, how.sinks.map_or(f32::NEG_INFINITY, |sinks| sinks[head]));
                let factor = 1.0 / (dot_in_lanes(&weights, &vec![1.0; weights.len()]) + sink);
                for column in 0..how.latent.unwrap_or(head_dim) {
                    out.push(weighted(&weights, &values, column) * factor);
                }
            }
        }
    }
    out
}

/// Checks batches of `(past, rows)` spans at every precision, thread count and instruction set.
fn check(dims: [usize; 3], page_tokens: usize, how: &Attend<'_, Vec<f32>>, batches: &[&[(usize, usize)]]) {
    let mut pools = pools();
    let mut scratch = Vec::new();
    for precision in KvPrecision::ALL {
        for batch in batches {
            let positions = batch.iter().map(|(past, rows)| past + rows).max().unwrap();
            let (cache, pages) = filled(shape(dims, page_tokens, precision), how.latent.is_some(), positions);
            let spans: Vec<_> = batch.iter().map(|&(past, rows)| Span { rows, past, pages: &pages }).collect();
            let q = random(spans.iter().map(|span| span.rows * dims[0] * dims[2]).sum(), 0);
            let expected = reference(&q, &cache, &spans, how);
            for pool in &mut pools {
                for isa in Isa::available() {
                    let found = attention_with(pool, isa, &mut scratch, &q, &cache, 0, &spans, how);
                    assert_eq!(
                        first_difference(&found, &expected),
                        None,
                        "{batch:?} {precision} {pool:?} {}",
                        isa.name()
                    );
                }
            }
        }
    }
}

#[test]
fn full_attention_keeps_its_bits() {
    // Fifteen heads need a tile of every height, and seven lines a tile of every width.
    check([15, 1, 100], 32, &Attend::new(0.3), &[&[(0, 1)], &[(2050, 1)], &[(0, 13), (200, 1), (5, 1)]]);
    check([2, 2, 64], 48, &Attend::new(0.3), &[&[(4100, 1)], &[(28, 7)], &[(3, 70)]]);
}

#[test]
fn sliding_attention_with_sinks_keeps_its_bits() {
    let sinks: Vec<f32> = random(16, 1).iter().map(|sink| 8.0 * sink).collect();
    let how = |window| Attend { window: Some(window), sinks: Some(&sinks), ..Attend::new(0.3) };
    check([16, 2, 64], 7, &how(530), &[&[(700, 1)], &[(606, 3)]]);
    check([16, 2, 24], 7, &how(5), &[&[(0, 40)], &[(33, 1)]]);
}

#[test]
fn latent_attention_keeps_its_bits() {
    let how = Attend { latent: Some(120), ..Attend::new(0.3) };
    check([20, 1, 144], 32, &how, &[&[(300, 1), (130, 1)], &[(125, 6)]]);
}

#[test]
fn a_long_decode_has_work_for_every_thread_without_splitting_heads() {
    for (dims, value_dim) in [([16, 2, 256], 256usize), ([64, 8, 64], 64), ([20, 1, 576], 512), ([4, 1, 256], 256)] {
        let plan =
            Plan::new(shape(dims, 32, KvPrecision::F16), usize::MAX, 16, &[Span { rows: 1, past: 32_768, pages: &[] }]);
        assert_eq!((plan.whole.len(), plan.divided.len()), (0, dims[1]));
        let columns = Load::of(plan.divided.iter().map(Unit::work)).piece_columns(value_dim, 16);
        assert_eq!(plan.divided.len() * value_dim.div_ceil(columns), 16);
    }
}

#[test]
fn a_deep_prefill_shares_each_key_among_64_queries() {
    let spans = [Span { rows: 512, past: 65_536, pages: &[] }];
    let plan = Plan::new(shape([16, 2, 256], 32, KvPrecision::F16), usize::MAX, 16, &spans);
    assert!(plan.divided.is_empty() && plan.whole.iter().all(|unit| unit.is_banded && unit.queries() == 64));
}

#[test]
fn freeing_the_scores_changes_no_result() {
    let (cache, pages) = filled(shape([4, 2, 16], 16, KvPrecision::F32), false, 40);
    let spans = [Span { rows: 1, past: 39, pages: &pages }];
    let q = random(4 * 16, 1);
    let mut kernels = crate::cpu::CpuKernels::default();
    let [first, second] = [(); 2].map(|()| {
        let out = attention(&mut kernels.pool, kernels.isa, &mut kernels.attention, &q, &cache, 0, None, &spans);
        assert!(kernels.holds_scores());
        kernels.free_scores();
        assert!(!kernels.holds_scores());
        out
    });
    assert_eq!(first_difference(&second, &first), None);
}
