//! The executors under test, and a whole model driven without an engine.

use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
};

use burn::backend::Flex;
use coel_kernels::{
    DeviceCache, DeviceExpert, DeviceWork, DynKernels, Gated,
    decoder::Decoder,
    kv::{CacheShape, KvPrecision, Span},
    recurrent::{DeltaShape, StateShape, StateSpan},
};
use coel_weights::{
    config::ModelSpec,
    layer_weights,
    layout::{self, ExpertId},
    tensors::Tensors,
};

/// The CPU platform, and the code that devices run, on the CPU. With `COEL_TEST_CUDA` set, CUDA device 0 instead.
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
) -> DeviceCache {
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
        let delta = DeltaShape::new(net.key_heads, net.value_heads, net.key_dim, net.value_dim, net.conv_kernel);
        return kernels.state_cache(StateShape::new(1, 2, delta));
    }
    match (layer.latent(), layer.attention()) {
        (Some(latent), _) => kernels.latent_cache(shape(latent.heads, 1, latent.row_width())),
        (_, attention) => kernels.cache(attention.map(|a| shape(a.heads, a.kv_heads, a.head_dim)).unwrap()),
    }
}

pub fn embeddings(spec: &ModelSpec, tensors: &Tensors, tokens: &[i64]) -> Vec<f32> {
    let (vocab, width) = (spec.config().vocab_size, spec.config().hidden_size);
    let (table, mut rows) = (tensors.weight(layout::EMBED, [vocab, width]).unwrap(), vec![0.0; tokens.len() * width]);
    tokens.iter().zip(rows.chunks_mut(width)).for_each(|(token, row)| table.widen_row(*token as usize, row));
    rows
}

/// A model with one session. Its first layer and the others are separate ranges.
pub struct Model<'a> {
    kernels: &'a mut dyn DynKernels,
    spec: ModelSpec,
    tensors: Tensors,
    decoders: [Box<dyn Decoder>; 2],
    experts: BTreeMap<ExpertId, DeviceExpert>,
    caches: Vec<DeviceCache>,
    pages: Vec<u32>,
    /// Of the latest recurrent state.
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
        let experts = layout::experts(spec.config()).map(expert).collect();
        let caches = (0..spec.layers().len()).map(|layer| layer_cache(kernels, spec, layer, tokens, kv)).collect();
        let pages = (0..tokens.div_ceil(PAGE_TOKENS) as u32).rev().collect();
        Self { kernels, spec: spec.clone(), tensors, decoders, experts, caches, pages, slot: 0 }
    }

    /// The logits of the last `wanted` of `tokens`, which follow `past` positions.
    pub fn advance(&mut self, tokens: &[i64], past: usize, wanted: usize) -> Vec<f32> {
        let (rows, width) = (tokens.len(), self.spec.config().hidden_size);
        let mut stream =
            self.decoders[0].embed(self.kernels.upload(embeddings(&self.spec, &self.tensors, tokens), width));
        let states = [StateSpan::new(rows, (past > 0).then_some(self.slot), 1 - self.slot)];
        self.slot = 1 - self.slot;
        for (layer, spec) in self.spec.layers().iter().enumerate() {
            let (decoder, spans) = (&self.decoders[layer.min(1)], [Span { rows, past, pages: &self.pages }]);
            let [residual, normed] = match spec.delta_net() {
                Some(_) => decoder.recurrent_mix(layer, &stream, &mut self.caches[layer], 0, &states).unwrap(),
                None => decoder.mix(layer, &stream, &mut self.caches[layer], 0, &spans),
            };
            let routed = spec.experts().map(|_| {
                let mut chosen = BTreeMap::<u16, (Vec<u32>, Vec<f32>)>::new();
                for (row, routes) in (0..).zip(decoder.choose(layer, decoder.stream_scores(layer, &residual, &normed)))
                {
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
