//! The executors under test, and a whole model driven without an engine.

use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
};

use burn::backend::Flex;
use coel_kernels::{
    DeviceCache, DeviceExpert, DeviceWork, DynKernels, Gated,
    decoder::{Decoder, Mixing},
    groups::GroupPages,
    kv::{CacheShape, KvPrecision, Span},
    recurrent::{DeltaShape, StateShape, StateSpan},
    side::{Paged, SideShape},
};
use coel_weights::{
    config::{ModelSpec, Router},
    layer_weights,
    layer_weights::token_experts::token_experts,
    layout::{self, ExpertId},
    ngram_table::NgramTable,
    tensors::Tensors,
};

/// The CPU platform and the generic device platform, both on Flex. With `COEL_TEST_CUDA` set, CUDA device 0 instead.
pub fn executors() -> Vec<Box<dyn DynKernels>> {
    if env::var_os("COEL_TEST_CUDA").is_some() {
        return vec![coel_burn::on_cuda(0)];
    }
    vec![coel_burn::on_cpu(2), coel_burn::on_backend::<Flex>(Default::default())]
}

pub fn families() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/families")
}

/// Asserts that no value differs by more than `tolerance` times the largest expected one.
#[track_caller]
pub fn assert_close(found: &[f32], expected: &[f32], tolerance: f32, what: &str) {
    assert_eq!(found.len(), expected.len(), "{what}");
    let largest = expected.iter().fold(0.0, |largest: f32, value| largest.max(value.abs()));
    for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
        assert!((found - expected).abs() <= tolerance * largest, "{what}, value {index}: {found}, expected {expected}");
    }
}

pub const PAGE_TOKENS: usize = 16;

pub fn cache_shape(spec: &ModelSpec, tokens: usize, precision: KvPrecision) -> CacheShape {
    let (layers, attention) = (spec.layers().len(), spec.layers()[0].attention().unwrap());
    let (heads, kv_heads, head_dim) = (attention.heads, attention.kv_heads, attention.head_dim);
    CacheShape {
        layers,
        pages: tokens.div_ceil(PAGE_TOKENS),
        page_tokens: PAGE_TOKENS,
        heads,
        kv_heads,
        head_dim,
        precision,
    }
}

/// A cache for one layer alone. A recurrent layer alternates between two slots.
fn layer_cache(
    kernels: &dyn DynKernels,
    spec: &ModelSpec,
    layer: usize,
    tokens: usize,
    kv: KvPrecision,
) -> Option<DeviceCache> {
    let (layer, pages) = (&spec.layers()[layer], tokens.div_ceil(PAGE_TOKENS));
    let shape = |heads, kv_heads, head_dim| CacheShape {
        layers: 1,
        pages,
        page_tokens: PAGE_TOKENS,
        heads,
        kv_heads,
        head_dim,
        precision: kv,
    };
    if let Some(net) = layer.delta_net() {
        let delta = DeltaShape {
            key_heads: net.key_heads,
            value_heads: net.value_heads,
            key_dim: net.key_dim,
            value_dim: net.value_dim,
            taps: net.conv_kernel,
        };
        return Some(kernels.state_cache(StateShape { layers: 1, slots: 2, delta }));
    }
    if let Some(compressed) = layer.compressed() {
        return Some(kernels.latent_cache(shape(compressed.heads, 1, compressed.head_dim)));
    }
    match (layer.latent(), layer.attention()) {
        (Some(latent), _) => Some(kernels.latent_cache(shape(latent.heads, 1, latent.row_width()))),
        (_, attention) => attention.map(|a| kernels.cache(shape(a.heads, a.kv_heads, a.head_dim))),
    }
}

pub fn embeddings(spec: &ModelSpec, tensors: &Tensors, tokens: &[i64]) -> Vec<f32> {
    let (vocab, width) = (spec.vocab_size(), spec.hidden_size());
    let (table, mut rows) = (tensors.weight(layout::EMBED, [vocab, width]).unwrap(), vec![0.0; tokens.len() * width]);
    tokens.iter().zip(rows.chunks_mut(width)).for_each(|(token, row)| table.widen_row(*token as usize, row));
    rows
}

/// Hash routing, which the engine does on the host: each token's row of `table`, weighted by `sqrt(softplus(logit))`.
fn hashed_routes(router: &Router, table: &[u16], tokens: &[i64], logits: &[f32]) -> Vec<Vec<(u16, f32)>> {
    let routes = |(token, logits): (&i64, &[f32])| {
        let experts = &table[*token as usize * router.top_k..][..router.top_k];
        let score = |expert: &u16| logits[usize::from(*expert)].exp().ln_1p().sqrt();
        let total: f32 = experts.iter().map(score).sum();
        experts.iter().map(|expert| (*expert, score(expert) / total * router.scale)).collect()
    };
    tokens.iter().zip(logits.chunks(logits.len() / tokens.len())).map(routes).collect()
}

/// A model with one session. Its first layer and the others are separate ranges.
pub struct Model<'a> {
    kernels: &'a mut dyn DynKernels,
    spec: ModelSpec,
    tensors: Tensors,
    decoders: [Box<dyn Decoder>; 2],
    experts: BTreeMap<ExpertId, DeviceExpert>,
    caches: Vec<Option<DeviceCache>>,
    sides: Vec<Vec<(SideShape, DeviceCache)>>,
    /// The tokens so far.
    tokens: Vec<u32>,
    pages: Vec<u32>,
    /// The slot of the latest recurrent state.
    slot: u32,
}

impl<'a> Model<'a> {
    pub fn load(
        kernels: &'a mut dyn DynKernels,
        spec: &ModelSpec,
        tensors: Tensors,
        tokens: usize,
        kv: KvPrecision,
    ) -> Self {
        let decoders = [0..1, 1..spec.layers().len()].map(|range| {
            let needed = layout::range_tensors(spec, range.clone());
            let needed = tensors.select(needed.iter().map(|tensor| tensor.name.as_str()));
            kernels.interpreter().unwrap().load(spec, range, &needed).unwrap()
        });
        let expert = |id| {
            let [gate, up, down] = layer_weights::expert(spec, id, &tensors).unwrap();
            (id, kernels.expert(Gated { gate, up, down }))
        };
        let experts = spec.experts().map(expert).collect();
        let caches = (0..spec.layers().len()).map(|layer| layer_cache(kernels, spec, layer, tokens, kv)).collect();
        let side = |shape: SideShape| {
            (shape, kernels.latent_cache(shape.cache_shape(tokens.div_ceil(PAGE_TOKENS), PAGE_TOKENS, kv)))
        };
        let sides =
            spec.layers().iter().map(|layer| SideShape::of_layer(layer).into_iter().map(side).collect()).collect();
        let pages = (0..tokens.div_ceil(PAGE_TOKENS) as u32).rev().collect();
        Self {
            kernels,
            spec: spec.clone(),
            tensors,
            decoders,
            experts,
            caches,
            sides,
            tokens: Vec::new(),
            pages,
            slot: 0,
        }
    }

    /// The logits of the last `wanted` of `tokens`, which follow `past` positions.
    pub fn advance(&mut self, tokens: &[i64], past: usize, wanted: usize) -> Vec<f32> {
        let (rows, width) = (tokens.len(), self.spec.hidden_size());
        let mut stream =
            self.decoders[0].embed(self.kernels.upload(embeddings(&self.spec, &self.tensors, tokens), width));
        let states = [StateSpan { rows, read: (past > 0).then_some(self.slot), write: 1 - self.slot }];
        self.slot = 1 - self.slot;
        self.tokens.resize(past, 0);
        self.tokens.extend(tokens.iter().map(|token| *token as u32));
        let (width, mut selection) = (self.spec.expert_row_width(), None);
        for (layer, spec) in self.spec.layers().iter().enumerate() {
            let (decoder, spans) = (&self.decoders[layer.min(1)], [Span { rows, past, pages: &self.pages }]);
            let ngrams = spec.table_width().map(|table_width| {
                let table = NgramTable::read(&self.spec, layer, &self.tensors).unwrap().unwrap();
                let mut values = vec![0.0; rows * table_width];
                for (row, position) in values.chunks_mut(table_width).zip(past..) {
                    table.embed(&self.tokens[..=position], row).unwrap();
                }
                self.kernels.upload(values, table_width)
            });
            let tables = self.sides[layer].iter().map(|(shape, _)| GroupPages::new(PAGE_TOKENS, shape.ratio));
            let tables: Vec<_> = tables.map(|groups| groups.table(&self.pages)).collect();
            let mixed = if let Some(cache) = &mut self.caches[spec.kv_from().unwrap_or(layer)] {
                let mut mixing = Mixing::new(cache, 0, &spans);
                for ((shape, cache), pages) in self.sides[layer].iter_mut().zip(&tables) {
                    mixing.sides.insert(shape.side, Paged { cache, slot: 0, spans: vec![Span { rows, past, pages }] });
                }
                mixing.states = if spec.delta_net().is_some() { &states } else { &[] };
                mixing.ngrams = ngrams.as_ref();
                mixing.selection = Some(&mut selection);
                decoder.mix_layer(layer, &stream, mixing)
            } else {
                decoder.skip_mixer(layer, &stream, &[])
            };
            let [residual, normed] = mixed.unwrap();
            let routed = spec.experts().map(|experts| {
                let scores = decoder.stream_scores(layer, &residual, &normed);
                let routes = match token_experts(&self.spec, layer, &self.tensors).unwrap() {
                    Some(table) => hashed_routes(&experts.router, &table, tokens, &self.kernels.download(scores)),
                    None => decoder.choose(layer, scores),
                };
                let mut chosen = BTreeMap::<u16, (Vec<u32>, Vec<f32>)>::new();
                for (row, routes) in (0..).zip(routes) {
                    routes
                        .into_iter()
                        .for_each(|(index, weight)| chosen.entry(index).or_default().extend([(row, weight)]));
                }
                let expert = |index| &self.experts[&ExpertId { layer: layer as u16, index }];
                let work: Vec<_> =
                    chosen.iter().map(|(index, (rows, _))| DeviceWork { expert: expert(*index), rows }).collect();
                let outputs = self.kernels.experts(&normed, &work);
                let (outputs, mut sums) = (self.kernels.download(outputs), vec![0.0; rows * width]);
                let pairs = chosen.values().flat_map(|(rows, weights)| rows.iter().zip(weights));
                for ((row, weight), output) in pairs.zip(outputs.chunks(width)) {
                    sums[*row as usize * width..]
                        .iter_mut()
                        .zip(output)
                        .for_each(|(sum, value)| *sum += weight * value);
                }
                self.kernels.upload(sums, width)
            });
            stream = decoder.feed_forward(layer, &residual, &normed, routed);
        }
        self.kernels.download(self.decoders[1].logits(&self.kernels.select(&stream, &[(rows - wanted, wanted)])))
    }
}
