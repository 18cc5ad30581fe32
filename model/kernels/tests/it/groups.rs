//! Pooling, the indexer, attention over groups and the dilated convolution, against their definitions in f64.

use coel_kernels::{
    DeviceCache, DeviceRows, DynKernels,
    angles::Rotary,
    attention::Attend,
    groups::{GroupPages, Groups, Pooling},
    kv::{CacheShape, KvPrecision, Span},
};

use crate::{
    definitions::{all_kernels, check_near, dot, sigmoid, wide},
    support::{bits, identity_angles, oracle, rng, rows},
};

const LAYER: usize = 1;
const PAGE_TOKENS: usize = 7;

/// Rows of small integers divided by 64, each starting with 127 / 64. All cache precisions store them exactly.
fn storable(n: usize, dim: usize, seed: u64) -> Vec<f32> {
    let level = |(at, value): (usize, f32)| if at.is_multiple_of(dim) { 127.0 } else { (value * 16.0).round() };
    rows(n, dim, &mut rng(seed)).into_iter().enumerate().map(|value| level(value) / 64.0).collect()
}

/// The cached rows of two sessions, whose page numbers are interleaved and in descending order.
struct Sessions {
    shape: CacheShape,
    tokens: usize,
    pages: [Vec<u32>; 2],
    keys: Vec<f32>,
}

/// Positions of a session, as `(session, past, rows)`.
type Chunk = (usize, usize, usize);

impl Sessions {
    fn new(tokens: usize, [heads, kv_heads, head_dim]: [usize; 3], precision: KvPrecision) -> Self {
        let pages = 2 * tokens.div_ceil(PAGE_TOKENS);
        let shape = CacheShape { layers: 2, pages, page_tokens: PAGE_TOKENS, heads, kv_heads, head_dim, precision };
        let pages = [0, 1].map(|first| (first..pages as u32).step_by(2).rev().collect());
        Self { shape, tokens, pages, keys: storable(2 * tokens * kv_heads, head_dim, tokens as u64) }
    }

    fn key(&self, session: usize, position: usize, head: usize) -> Vec<f64> {
        let CacheShape { kv_heads, head_dim, .. } = self.shape;
        wide(&self.keys[((session * self.tokens + position) * kv_heads + head) * head_dim..][..head_dim])
    }

    fn spans(&self, chunks: &[Chunk]) -> Vec<Span<'_>> {
        chunks.iter().map(|&(session, past, rows)| Span { rows, past, pages: &self.pages[session] }).collect()
    }

    /// Builds the cache: a latent one if there is one KV head, otherwise a KV cache whose values are the negated keys.
    fn cache(&self, kernels: &mut dyn DynKernels) -> DeviceCache {
        let (dim, spans) = (self.shape.head_dim, self.spans(&[(0, 0, self.tokens), (1, 0, self.tokens)]));
        let keys = kernels.upload(self.keys.clone(), self.shape.kv_heads * dim);
        if self.shape.kv_heads == 1 {
            let mut cache = kernels.latent_cache(self.shape);
            let (first, rest) = (kernels.columns(&keys, dim, 0, 3), kernels.columns(&keys, dim, 3, dim - 3));
            kernels.store_rows(&mut cache, LAYER, &spans, &first, Some(&rest));
            return cache;
        }
        let (mut cache, angles) = (kernels.cache(self.shape), identity_angles(2 * self.tokens, dim));
        let values = kernels.upload(self.keys.iter().map(|key| -key).collect(), keys.dims()[1]);
        kernels.append(&mut cache, LAYER, &spans, [keys.clone(), keys, values], Rotary::from(&angles));
        cache
    }
}

/// The session and position of each row.
fn positions(chunks: &[Chunk]) -> Vec<(usize, usize)> {
    chunks.iter().flat_map(|&(session, past, rows)| (past..past + rows).map(move |at| (session, at))).collect()
}

/// A query, gate or other input that depends only on its session and position.
fn input((session, position): (usize, usize), width: usize) -> Vec<f32> {
    rows(1, width, &mut rng((2 * position + session) as u64)).into_iter().map(f32::round).collect()
}

fn inputs(kernels: &dyn DynKernels, chunks: &[Chunk], width: usize) -> DeviceRows {
    kernels.upload(positions(chunks).into_iter().flat_map(|row| input(row, width)).collect(), width)
}

/// Checks `run` against `expected` for each row. Also checks that all kernels give the same bits, both for the whole
/// batch and for each row alone.
#[track_caller]
fn check<S>(
    chunks: &[Chunk],
    prepare: impl Fn(&mut dyn DynKernels) -> S,
    run: impl Fn(&mut dyn DynKernels, &S, &[Chunk]) -> Option<DeviceRows>,
    expected: impl Fn((usize, usize)) -> Vec<f64>,
) {
    let outputs = |kernels: &mut dyn DynKernels, batches: &[&[Chunk]]| -> Vec<f32> {
        let state = prepare(kernels);
        batches
            .iter()
            .filter_map(|batch| run(kernels, &state, batch).map(|rows| kernels.download(rows)))
            .flatten()
            .collect()
    };
    let whole = outputs(&mut oracle(), &[chunks]);
    check_near(&whole, &positions(chunks).into_iter().flat_map(expected).collect::<Vec<_>>());
    let alone: Vec<_> = positions(chunks).into_iter().map(|(session, position)| (session, position, 1)).collect();
    let batches: Vec<_> = alone.chunks(1).chain([chunks]).collect();
    for mut kernels in all_kernels() {
        assert_eq!(bits(&outputs(&mut kernels, &batches)), bits(&whole).repeat(2), "{}", kernels.class());
    }
}

#[test]
fn every_group_has_its_own_row_on_the_page_of_its_last_position() {
    let pages = [5, 0, 3, 7, 1, 6, 2, 4];
    for (page_tokens, ratio) in [(32, 4), (32, 128), (7, 4), (4, 6), (1, 1)] {
        let layout = GroupPages::new(page_tokens, ratio);
        let shape =
            layout.shape(CacheShape { pages: 8, page_tokens, ..Sessions::new(1, [1; 3], KvPrecision::F32).shape });
        assert_eq!(shape.pages * shape.page_tokens, 8 * layout.rows_per_page());
        let (table, mut used) = (layout.table(&pages), std::collections::BTreeSet::new());
        for group in 0..8 * page_tokens / ratio {
            let row = table[group / shape.page_tokens] as usize * shape.page_tokens + group % shape.page_tokens;
            assert_eq!(row / layout.rows_per_page(), pages[((group + 1) * ratio - 1) / page_tokens] as usize);
            assert!(used.insert(row));
        }
    }
}

#[test]
fn pooling_follows_its_definition() {
    let (ratio, dim) = (4, 18);
    for (parts, precision) in [1, 2, 4].into_iter().zip(KvPrecision::ALL) {
        let (stored, width, overlap) = (Sessions::new(20, [1, 1, parts * dim], precision), parts * dim / 2, parts == 4);
        let bias = (parts > 1).then(|| rows(ratio, width, &mut rng(1)));
        let run = |kernels: &mut dyn DynKernels, cache: &DeviceCache, chunks: &[Chunk]| {
            positions(chunks).iter().find(|(_, position)| position % ratio == ratio - 1)?;
            let bias = bias.clone().map(|bias| kernels.vector(bias));
            Some(kernels.pool_groups(
                cache,
                LAYER,
                &stored.spans(chunks),
                Pooling { ratio, overlap, bias: bias.as_ref() },
            ))
        };
        let expected = |(session, last): (usize, usize)| {
            let column = |column: usize| {
                let terms = (0..=last).rev().take(if overlap { 2 * ratio } else { ratio }).map(|position| {
                    let at = if overlap && last - position < ratio { dim + column } else { column };
                    let row = stored.key(session, position, 0);
                    let logit = |bias: &Vec<f32>| row[width + at] + f64::from(bias[position % ratio * width + at]);
                    (bias.as_ref().map_or(0.0, logit).exp(), row[at])
                });
                let (weights, values): (Vec<_>, Vec<_>) = terms.unzip();
                dot(&weights, &values) / weights.iter().sum::<f64>()
            };
            (0..dim).filter(|_| last % ratio == ratio - 1).map(column).collect()
        };
        check(&[(0, 0, 13), (1, 4, 2), (1, 10, 10)], |kernels| stored.cache(kernels), run, expected);
    }
}

/// The inputs give exactly representable scores, so the kernels and the reference see the same ties.
#[test]
fn indexer_selects_top_groups_and_breaks_ties_by_position() {
    let (ratio, dim) = (2, 5);
    for ((heads, count), precision) in [(1, 300), (4, 3), (18, 40)].into_iter().zip(KvPrecision::ALL) {
        let keys = Sessions::new(420, [1, 1, dim], precision);
        let run = |kernels: &mut dyn DynKernels, cache: &DeviceCache, chunks: &[Chunk]| {
            let (q, weights) =
                (inputs(kernels, chunks, heads * dim), (heads != 4).then(|| inputs(kernels, chunks, heads)));
            Some(kernels.top_groups(&q, weights.as_ref(), cache, LAYER, &keys.spans(chunks), ratio, count))
        };
        let expected = |row @ (session, position): (usize, usize)| {
            let (q, weights) =
                (wide(&input(row, heads * dim)), if heads == 4 { vec![1.0; 4] } else { wide(&input(row, heads)) });
            let mut groups: Vec<_> = (0..(position + 1) / ratio).collect();
            groups.sort_by_cached_key(|group| {
                let key = keys.key(session, *group, 0);
                (-64.0 * dot(&weights, &q.chunks(dim).map(|q| dot(q, &key).max(0.0)).collect::<Vec<_>>())) as i64
            });
            groups.truncate(count);
            groups.sort_unstable();
            (0..count).map(|at| groups.get(at).map_or(-1.0, |group| *group as f64)).collect()
        };
        check(&[(0, 0, 11), (1, 766, 7), (0, 838, 2)], |kernels| keys.cache(kernels), run, expected);
    }
}

#[test]
fn attention_over_groups_follows_its_definition() {
    let (ratio, window, scale) = (3, 30, 0.1);
    let [f32, f16, q8] = KvPrecision::ALL;
    for (shape @ [heads, kv_heads, dim], count, precision) in
        [([36, 1, 18], 5, f16), ([4, 1, 32], 23, q8), ([6, 2, 14], 17, f32), ([34, 2, 4], 23, f16)]
    {
        let (main, pooled) = (Sessions::new(70, shape, precision), Sessions::new(23, [1, 1, dim], precision));
        let (is_pooled, sinks) = (kv_heads == 1, rows(1, heads, &mut rng(2)));
        let chosen = |position: usize| {
            let seen = (position + 1) / ratio;
            (0..count.min(seen)).map(move |at| at * seen / count.min(seen))
        };
        let run = |kernels: &mut dyn DynKernels, caches: &[DeviceCache; 2], chunks: &[Chunk]| {
            let list =
                |(_, position)| chosen(position).map(|group| group as f32).chain(std::iter::repeat(-1.0)).take(count);
            let lists = kernels.upload(positions(chunks).into_iter().flat_map(list).collect(), count);
            let needs_lists = chunks.len() > 1 || (chunks[0].1 + 1) / ratio > count;
            let (mut how, sinks, spans) = (Attend::new(scale), kernels.vector(sinks.clone()), pooled.spans(chunks));
            let mut groups = Groups { ratio, chosen: needs_lists.then_some(&lists), pooled: None };
            if is_pooled {
                (how.window, how.sinks, how.latent) = (Some(window), Some(&sinks), Some(dim));
                groups.pooled = Some((&caches[1], LAYER, &spans[..]));
            }
            let q = inputs(kernels, chunks, heads * dim);
            Some(kernels.attend_groups(q, &caches[0], LAYER, &main.spans(chunks), how, groups))
        };
        let expected = |row @ (session, position): (usize, usize)| {
            let sees = |at: &usize| match is_pooled {
                true => position - at < window,
                false => at / ratio == (position + 1) / ratio || chosen(position).any(|group| group == at / ratio),
            };
            let head = |(head, q): (usize, &[f64])| {
                let own = (0..=position).filter(sees).map(|at| main.key(session, at, head * kv_heads / heads));
                let groups = chosen(position).filter(|_| is_pooled).map(|group| pooled.key(session, group, 0));
                let keys: Vec<_> = own.chain(groups).collect();
                let weights: Vec<_> = keys.iter().map(|key| (dot(q, key) * f64::from(scale)).exp()).collect();
                let sum: f64 = weights.iter().sum();
                let divisor = if is_pooled { sum + f64::from(sinks[head]).exp() } else { -sum };
                (0..dim).map(move |at| {
                    keys.iter().zip(&weights).map(|(key, weight)| key[at] * weight).sum::<f64>() / divisor
                })
            };
            wide(&input(row, heads * dim)).chunks(dim).enumerate().flat_map(head).collect()
        };
        check(
            &[(1, 66, 4), (0, 0, 4), (0, 29, 2)],
            |kernels| [main.cache(kernels), pooled.cache(kernels)],
            run,
            expected,
        );
    }
}

#[test]
fn the_dilated_convolution_follows_its_definition() {
    let (taps, dilation, width) = (4, 3, 21);
    let (stored, weights) = (Sessions::new(16, [1, 1, width], KvPrecision::F16), rows(taps, width, &mut rng(3)));
    let run = |kernels: &mut dyn DynKernels, cache: &DeviceCache, chunks: &[Chunk]| {
        let (both, weights) = (inputs(kernels, chunks, 2 * width), kernels.vector(weights.clone()));
        let [a, b] = [0, width].map(|first| kernels.columns(&both, 2 * width, first, width));
        Some(kernels.add_convolution(&a, &b, cache, LAYER, &stored.spans(chunks), &weights, dilation))
    };
    let expected = |row @ (session, position): (usize, usize)| {
        let both = wide(&input(row, 2 * width));
        let column = |at: usize| {
            let terms = (0..=position).rev().step_by(dilation).zip(weights.chunks(width).rev());
            let sum: f64 = terms.map(|(from, tap)| stored.key(session, from, 0)[at] * f64::from(tap[at])).sum();
            both[at] + both[width + at] + sum * sigmoid(sum)
        };
        (0..width).map(column).collect()
    };
    check(&[(0, 0, 11), (1, 13, 3)], |kernels| stored.cache(kernels), run, expected);
}
