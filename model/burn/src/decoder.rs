//! The decoder of every model family, interpreted from its layer specs.
//!
//! A forward pass is [`embed`](Decoder::embed), then [`mix`](Decoder::mix) and [`feed_forward`](Decoder::feed_forward)
//! for each layer, then [`logits`](Decoder::logits). Routed experts may be on other machines, so the caller runs those
//! that [`choose`](Decoder::choose) selects. Each step follows the family's implementation in transformers.

use std::{ops::Range, sync::Arc};

use burn::tensor::{Tensor, backend::Backend};
use coel_kernels::{
    kv::{CacheShape, Span},
    low_rank::AdaptedRows,
    recurrent::StateSpan,
};
use coel_weights::{
    config::{ConfigError, LayerSpec, ModelSpec},
    error::LoadError,
    tensors::Tensors,
};

use crate::{
    array::Array,
    cache::Cache,
    cached::Cached,
    layer::{self, Layer, Parameters},
    pages::Pages,
    platform::{Plain, Platform},
    weights::{Adapted, Weights},
};

/// A range of a model's layers on a burn backend, without their routed experts.
///
/// Layers are indexed as in the whole model, and methods panic for an index outside the range. Activations have the
/// shape `[n, hidden_size]`, and the residual `[n, residual_width]`. The input and output of routed experts have
/// `expert_row_width`.
pub struct Decoder<B: Backend> {
    platform: Arc<dyn Platform<B>>,
    spec: ModelSpec,
    range: Range<usize>,
    layers: Vec<Weights<B>>,
    /// The final norm and the output head, if the range ends the model.
    head: Option<Weights<B>>,
}

impl<B: Backend> Decoder<B> {
    /// Copies `layers` from `tensors` to `device`. Matrices stay packed. Panics if the model lacks one of the layers.
    ///
    /// Layers that need token ids or several caches are refused. They run in an engine on the kernels of
    /// [`on_backend`](crate::on_backend).
    pub fn load(
        device: B::Device,
        spec: &ModelSpec,
        layers: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        let needs_engine = |layer: &LayerSpec| layer.reads_tokens() || layer.pools().next().is_some();
        if spec.layers()[layers.clone()].iter().any(needs_engine) || !spec.can_cut_before(layers.start) {
            let supported = "on a bare Decoder; an engine with the burn executor runs it";
            let source =
                ConfigError::Unsupported { field: "architectures", value: format!("{:?}", spec.family()), supported };
            return Err(LoadError::Config { file: "config.json".into(), source });
        }
        Self::load_on(Arc::new(Plain(device)), spec, layers, tensors)
    }

    /// An empty KV cache on this decoder's device.
    pub fn cache(&self, shape: CacheShape) -> Cache<B> {
        Pages::new(&*self.platform, shape).into()
    }

    /// The residual stream for rows of the embedding table.
    pub fn embed(&self, rows: Tensor<B, 2>) -> Tensor<B, 2> {
        layer::embed(&self.spec, rows.into()).into()
    }

    /// `residual + attention(norm(residual))` for the rows of `spans`, and its norm, which is the feed-forward block's
    /// input. The layer's keys and values are layer `slot` of `cache`. Panics for a recurrent layer.
    pub fn mix(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        cache: &mut Cache<B>,
        slot: usize,
        spans: &[Span<'_>],
    ) -> [Tensor<B, 2>; 2] {
        self.mix_cached(layer, residual, &mut self.cached(cache, slot, spans), None, &[])
    }

    /// Like [`mix`](Self::mix), for a recurrent layer. `None` for any other.
    pub(crate) fn recurrent_mix(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        cache: &mut Cache<B>,
        slot: usize,
        spans: &[StateSpan],
    ) -> Option<[Tensor<B, 2>; 2]> {
        // Only a recurrent layer has a delta net.
        self.spec.layers()[layer].delta_net()?;
        let mut cached = Cached { states: spans, ..self.cached(cache, slot, &[]) };
        Some(self.mix_cached(layer, residual, &mut cached, None, &[]))
    }

    /// Sequences without recurrent state or side caches.
    pub(crate) fn cached<'a>(&'a self, cache: &'a mut Cache<B>, slot: usize, spans: &'a [Span<'a>]) -> Cached<'a, B> {
        let sides = Vec::new();
        let selection = Vec::new();
        Cached { platform: &*self.platform, cache, slot, spans, states: &[], images: &[], sides, selection }
    }

    /// [`mix`](Self::mix) for a layer of any kind, with LoRA applied to the `adapted` rows.
    pub(crate) fn mix_cached(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        cached: &mut Cached<'_, B>,
        ngrams: Option<Array<B>>,
        adapted: &[AdaptedRows<'_>],
    ) -> [Tensor<B, 2>; 2] {
        self.with_layer(layer, adapted, |layer| layer.mix(residual.into(), ngrams, cached)).map(Into::into)
    }

    /// [`mix`](Self::mix) for a layer without a mixer, which needs no cache.
    pub(crate) fn skip_mixer(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        adapted: &[AdaptedRows<'_>],
    ) -> [Tensor<B, 2>; 2] {
        self.with_layer(layer, adapted, |layer| layer.after_mixer(residual.into())).map(Into::into)
    }

    pub(crate) fn spec(&self) -> &ModelSpec {
        &self.spec
    }

    /// The router's logits, `[n, experts]`, from the results of [`mix`](Self::mix). Panics for a dense layer.
    pub(crate) fn scores(&self, layer: usize, residual: Tensor<B, 2>, normed: Tensor<B, 2>) -> Tensor<B, 2> {
        self.with_layer(layer, &[], |layer| layer.scores(residual.into(), normed.into())).into()
    }

    /// The best experts of each row, with the weights of their outputs. Ties go to the lower index.
    pub(crate) fn choose(&self, layer: usize, scores: Tensor<B, 2>) -> Vec<Vec<(u16, f32)>> {
        self.with_layer(layer, &[], |layer| layer.choose(scores.into()))
    }

    /// The residual stream after the layer. `routed` is the weighted sum of the chosen experts' outputs, if the layer
    /// has any.
    pub fn feed_forward(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        normed: Tensor<B, 2>,
        routed: Option<Tensor<B, 2>>,
    ) -> Tensor<B, 2> {
        self.adapted_feed_forward(layer, residual, normed, routed, &[])
    }

    /// [`feed_forward`](Self::feed_forward) with LoRA applied to the `adapted` rows.
    pub(crate) fn adapted_feed_forward(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        normed: Tensor<B, 2>,
        routed: Option<Tensor<B, 2>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Tensor<B, 2> {
        let routed = routed.map(Array::from);
        self.with_layer(layer, adapted, |layer| layer.feed_forward(residual.into(), normed.into(), routed)).into()
    }

    /// Logits, `[n, vocab_size]`, from the residual stream after the last layer. Panics unless the range ends the
    /// model.
    pub fn logits(&self, residual: Tensor<B, 2>) -> Tensor<B, 2> {
        let weights = self.head.as_ref().expect("the range ends the model");
        layer::logits(&self.spec, &Adapted { platform: &*self.platform, weights, adapted: &[] }, residual.into()).into()
    }

    fn with_layer<T>(&self, layer: usize, adapted: &[AdaptedRows<'_>], work: impl FnOnce(Layer<'_, B>) -> T) -> T {
        assert!(self.range.contains(&layer), "layer {layer} is not in {:?}", self.range);
        let ops = Adapted { platform: &*self.platform, weights: &self.layers[layer - self.range.start], adapted };
        work(Layer::new(&self.spec, layer, &ops))
    }

    pub(crate) fn load_on(
        platform: Arc<dyn Platform<B>>,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        let upload = |parameters| Weights::new(&*platform, parameters);
        let load = |layer| Parameters::of_layer(spec, layer, tensors).map(upload);
        let layers = range.clone().map(load).collect::<Result<_, _>>()?;
        let head = (range.end == spec.layers().len()).then(|| Parameters::of_head(spec, tensors));
        let head = head.transpose()?.map(upload);
        Ok(Self { platform, spec: spec.clone(), range, layers, head })
    }
}
