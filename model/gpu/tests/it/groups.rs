//! Side caches, the indexer and attention over groups of positions, against the CPU.

use coel_kernels::{
    DeviceCache, DynKernels,
    attention::Attend,
    groups::{Groups, Pooling},
    kv::{
        CacheShape,
        KvPrecision::{self, F16, F32, Q8},
        Span,
    },
};
use rand::seq::index::sample;

use crate::{
    device::gpu,
    kernels::{check, distance},
    mixers::rows_at,
    streams::vector,
    support::{identity_angles, oracle, rng, rows},
};

const PAGES: [u32; 3] = [2, 0, 1];

fn span(past: usize, rows: usize) -> Span<'static> {
    Span { rows, past, pages: &PAGES }
}

fn positions(spans: &[Span<'_>]) -> Vec<usize> {
    spans.iter().flat_map(|span| span.past..span.past + span.rows).collect()
}

fn shape(count: usize, heads: usize, head_dim: usize, precision: KvPrecision) -> CacheShape {
    CacheShape { layers: 2, pages: 3, page_tokens: count.div_ceil(3), heads, kv_heads: 1, head_dim, precision }
}

/// A cache whose second layer is full of random rows. With one KV head it is a latent cache.
fn filled(kernels: &mut dyn DynKernels, shape: CacheShape) -> DeviceCache {
    let (n, dim) = (3 * shape.page_tokens, shape.head_dim);
    let mut rng = rng(n as u64);
    let mut random = |width| kernels.upload(rows(n, width, &mut rng), width);
    if shape.kv_heads == 1 {
        let (mut cache, x, rest) = (kernels.latent_cache(shape), random(dim - 5), random(5));
        kernels.store_rows(&mut cache, 1, &[span(0, n)], &x, Some(&rest));
        return cache;
    }
    let (mut cache, q) = (kernels.cache(shape), kernels.upload(vec![0.0; n * shape.heads * dim], shape.heads * dim));
    let qkv = [q, random(shape.kv_heads * dim), random(shape.kv_heads * dim)];
    kernels.append(&mut cache, 1, &[span(0, n)], qkv, (&identity_angles(n, 2)).into());
    cache
}

#[test]
fn pooled_groups_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    // The two compressors of DeepSeek-V4, the indexer of Qwen3.8, and odd sizes.
    for (width, ratio, overlap, weighted, precision) in [
        (2048, 4, true, true, F16),
        (1024, 128, false, true, F32),
        (128, 4, false, false, F32),
        (300, 3, true, true, Q8),
    ] {
        let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| {
            let (cache, bias) =
                (filled(kernels, shape(3 * ratio, 1, width, precision)), vector(kernels, ratio * width / 2, 1));
            let spans = [span(1, 3 * ratio - 1), span(ratio, 1), span(3 * ratio - 1, 1)];
            let pooled =
                kernels.pool_groups(&cache, 1, &spans, Pooling { ratio, overlap, bias: weighted.then_some(&bias) });
            assert_eq!(pooled.dims()[0], 4);
            kernels.download(pooled)
        });
        let (off, dim) = (distance(&found, &expected), found.len() / 4);
        assert!(off < 5e-6, "{width} by {ratio}: off by {off}");
        check(&found[3 * dim..], &found[2 * dim..3 * dim], "a group that one row completes");
    }
}

#[test]
fn dilated_convolutions_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    for (width, precision) in [(10240, F16), (30, F32)] {
        let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| {
            let (cache, spans) = (filled(kernels, shape(12, 1, width, precision)), [span(8, 3), span(0, 4)]);
            let [a, b] = [1, 2].map(|seed| rows_at(kernels, &positions(&spans), width, seed));
            let out = kernels.add_convolution(&a, &b, &cache, 1, &spans, &vector(kernels, 4 * width, 3), 3);
            kernels.download(out)
        });
        assert!(distance(&found, &expected) < 1e-6, "{width}");
    }
}

#[test]
fn the_indexer_chooses_the_groups_that_the_cpu_does() {
    let Some(mut kernels) = gpu() else { return };
    // DeepSeek-V4, GLM-5 and Qwen4. With one head, half of all scores are zero, so ties decide.
    for (heads, dim, ratio, count, weighted, precision) in [
        (64, 128, 4, 512, true, F16),
        (32, 128, 1, 2048, true, F16),
        (6, 256, 4, 512, false, F32),
        (1, 6, 4, 400, true, Q8),
        (1, 6, 4, 3, true, Q8),
    ] {
        let spans = [span(2, 2), span(4 * 700 - 2, 6), span(ratio * count - 2, 6)];
        let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| {
            let (cache, at) = (filled(kernels, shape(4 * 702 / ratio, 1, dim, precision)), positions(&spans));
            let (q, weights) = (rows_at(kernels, &at, heads * dim, 1), rows_at(kernels, &at, heads, 9));
            let chosen = kernels.top_groups(&q, weighted.then_some(&weights), &cache, 1, &spans, ratio, count);
            kernels.download(chosen)
        });
        check(&found, &expected, &format!("{count} groups by {heads} heads"));
    }
}

/// A layer that attends to `count` random groups. With a `window`, its groups are pooled.
#[derive(Clone, Copy, Debug)]
struct Layer {
    shape: CacheShape,
    window: Option<usize>,
    /// The width of the values in a latent cache.
    latent: Option<usize>,
    ratio: usize,
    count: usize,
}

impl Layer {
    /// The outputs of `batches`. Each batch's flag says whether it passes a list of chosen groups.
    fn run(self, kernels: &mut dyn DynKernels, batches: &[(&[Span<'_>], bool)]) -> Vec<Vec<f32>> {
        let Self { shape: main @ CacheShape { heads, head_dim, .. }, window, latent, ratio, count } = self;
        let (cache, sinks) = (filled(kernels, main), vector(kernels, heads, 1));
        let pooled = window.map(|_| filled(kernels, shape(3 * main.page_tokens / ratio, 1, head_dim, main.precision)));
        let list = |position: &usize| {
            let groups = (position + 1) / ratio;
            let mut chosen = sample(&mut rng(*position as u64), groups, count.min(groups)).into_vec();
            chosen.sort_unstable();
            (0..count).map(move |slot| chosen.get(slot).map_or(-1.0, |group| *group as f32))
        };
        let outputs = batches.iter().map(|&(spans, listed)| {
            let (at, mut how) = (positions(spans), Attend::new(0.2 / (head_dim as f32).sqrt()));
            (how.window, how.sinks, how.latent) = (window, window.and(Some(&sinks)), latent);
            let (q, chosen) =
                (rows_at(kernels, &at, heads * head_dim, 2), kernels.upload(at.iter().flat_map(list).collect(), count));
            let groups = Groups {
                ratio,
                chosen: listed.then_some(&chosen),
                pooled: pooled.as_ref().map(|cache| (cache, 1, spans)),
            };
            let out = kernels.attend_groups(q, &cache, 1, spans, how, groups);
            kernels.download(out)
        });
        outputs.collect()
    }

    fn compare(self, kernels: &mut dyn DynKernels) {
        let (end, full) = (3 * self.shape.page_tokens, (self.count + 1) * self.ratio - 1);
        // Rows that see hardly any groups, the last rows that see at most `count`, and later rows.
        let spans = [span(self.ratio.saturating_sub(2), 2), span(full - 3, 3), span(end - 3, 3)];
        let batches = [(&spans[..], true), (&spans[..2], false), (&[span(end - 2, 1)], true)];
        let (found, width) =
            (self.run(kernels, &batches), self.shape.heads * self.latent.unwrap_or(self.shape.head_dim));
        for (found, expected) in found[0].chunks(width).zip(self.run(&mut oracle(), &batches[..1])[0].chunks(width)) {
            let off = distance(found, expected);
            assert!(off < 1e-5, "{self:?}: off by {off}");
        }
        check(&found[1], &found[0][..5 * width], "all groups without a list");
        check(&found[2], &found[0][6 * width..7 * width], "a row alone");
    }
}

#[test]
fn attention_over_groups_matches_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    // The lists are longer than one run, and the last rows' windows begin in different runs.
    Layer { shape: shape(774, 3, 24, Q8), window: Some(5), latent: Some(24), ratio: 2, count: 257 }
        .compare(&mut *kernels);
    let shape = CacheShape { kv_heads: 2, ..shape(300, 24, 16, F32) };
    Layer { shape, window: None, latent: None, ratio: 4, count: 64 }.compare(&mut *kernels);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn attention_over_groups_matches_the_cpu_at_full_size() {
    let Some(mut kernels) = gpu() else { return };
    // DeepSeek-V4-Flash, and Qwen3.8-Flash-Next.
    let layer = Layer { shape: shape(2100, 64, 512, F16), window: Some(128), latent: Some(512), ratio: 4, count: 512 };
    layer.compare(&mut *kernels);
    // The partial results of so many rows exceed the scratch buffer, so the last rows are computed in a second chunk.
    let (first, last) = ([span(0, 1); 171], [span(2099, 1)]);
    let found = layer.run(&mut *kernels, &[(&[&first[..], &last].concat(), true), (&last, true)]);
    check(&found[0][first.len() * 64 * 512..], &found[1], "a row of the second round");
    let shape = CacheShape { kv_heads: 2, ..shape(2100, 24, 256, F16) };
    Layer { shape, window: None, latent: None, ratio: 4, count: 512 }.compare(&mut *kernels);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn latent_attention_over_chosen_tokens_matches_the_cpu_at_full_size() {
    let Some(mut kernels) = gpu() else { return };
    // GLM-5 chooses single tokens. GLM-5.3-Flash chooses groups, and its keys have no rotated part.
    for (head_dim, ratio) in [(576, 1), (512, 16)] {
        // Eight heads fill a cube. The published 64 only launch more of them.
        let shape = shape(2100, 8, head_dim, F16);
        Layer { shape, window: None, latent: Some(512), ratio, count: 2048 / ratio }.compare(&mut *kernels);
    }
}
