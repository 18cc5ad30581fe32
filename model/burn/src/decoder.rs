//! The decoder of every model family, interpreted from its layer specs.
//!
//! A forward pass is [`embed`](Decoder::embed), then [`mix`](Decoder::mix) and [`feed_forward`](Decoder::feed_forward) for each
//! layer, then [`logits`](Decoder::logits). Routed experts may be on other machines, so the caller runs those that
//! [`choose`](Decoder::choose) selects. Each step follows the family's implementation in transformers.

use std::{ops::Range, sync::Arc};

use burn::tensor::{Tensor, backend::Backend};
use coel_kernels::{
    kv::{CacheShape, Span},
    low_rank::AdaptedRows,
    recurrent::{StateShape, StateSpan},
};
use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    layer_weights::{LayerWeights, final_norm},
    layout,
    tensors::Tensors,
};

use crate::{
    array::Array,
    cache::Cache,
    layer::{Layer, Weights},
    matrix::Matrix,
    ops,
    pages::Pages,
    platform::{Plain, Platform},
    states::States,
};

/// A range of a model's layers on a burn backend, without their routed experts.
///
/// Layers have their index in the whole model, and methods panic for one outside the range. Activations are `[n, hidden_size]`.
pub struct Decoder<B: Backend> {
    platform: Arc<dyn Platform<B>>,
    spec: ModelSpec,
    range: Range<usize>,
    layers: Vec<Weights<B>>,
    /// The final norm and the output head, if the range ends the model.
    head: Option<(Array<B>, Matrix<B>)>,
}

impl<B: Backend> Decoder<B> {
    /// Copies `layers` from `tensors` to `device`. Matrices stay packed. Panics if the model lacks one of the layers.
    pub fn load(
        device: B::Device,
        spec: &ModelSpec,
        layers: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        Self::load_on(Arc::new(Plain(device)), spec, layers, tensors)
    }

    /// An empty KV cache on this decoder's device.
    pub fn cache(&self, shape: CacheShape) -> Cache<B> {
        Pages::new(&*self.platform, shape).into()
    }

    /// An empty cache for layers with latent attention.
    pub fn latent_cache(&self, shape: CacheShape) -> Cache<B> {
        Pages::latent(&*self.platform, shape).into()
    }

    /// A pool for the state of recurrent layers.
    pub fn state_cache(&self, shape: StateShape) -> Cache<B> {
        States::new(&*self.platform, shape).into()
    }

    /// The residual stream for rows of the embedding table.
    pub fn embed(&self, rows: Tensor<B, 2>) -> Tensor<B, 2> {
        (Array::from(rows) * self.spec.multipliers().map_or(1.0, |m| m.embedding_multiplier)).into()
    }

    /// `residual + attention(norm(residual))` for the rows of `spans`, and its norm, which is the feed-forward block's input.
    /// The layer's keys and values are layer `slot` of `cache`. Panics for a recurrent layer.
    pub fn mix(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        cache: &mut Cache<B>,
        slot: usize,
        spans: &[Span<'_>],
    ) -> [Tensor<B, 2>; 2] {
        self.adapted_mix(layer, residual, cache, slot, spans, &[])
    }

    /// [`mix`](Self::mix) with the terms of the `adapted` rows.
    pub(crate) fn adapted_mix(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        cache: &mut Cache<B>,
        slot: usize,
        spans: &[Span<'_>],
        adapted: &[AdaptedRows<'_>],
    ) -> [Tensor<B, 2>; 2] {
        let (layer, cache) = (self.layer(layer), (cache.pages_mut(), slot));
        let mixer = |x: &Array<B>| match layer.spec.latent() {
            Some(spec) => layer.attend_latent(spec, x, cache, spans),
            None => layer.attend(layer.spec.attention().expect("the layer has attention"), x, cache, spans, adapted),
        };
        layer.mix(residual.into(), mixer).map(Into::into)
    }

    /// Like [`mix`](Self::mix), for a recurrent layer. `None` for any other.
    pub fn recurrent_mix(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        cache: &mut Cache<B>,
        slot: usize,
        spans: &[StateSpan],
    ) -> Option<[Tensor<B, 2>; 2]> {
        let layer = self.layer(layer);
        let spec = layer.spec.delta_net()?;
        Some(layer.mix(residual.into(), |x| layer.recur(spec, x, (cache.states_mut(), slot), spans)).map(Into::into))
    }

    /// The router's logits, `[n, experts]`, from the results of [`mix`](Self::mix). Panics for a dense layer.
    pub fn scores(&self, layer: usize, residual: Tensor<B, 2>, normed: Tensor<B, 2>) -> Tensor<B, 2> {
        self.layer(layer).scores(residual.into(), normed.into()).into()
    }

    /// The best experts of each row, with the weights of their outputs. Ties go to the lower index.
    pub fn choose(&self, layer: usize, scores: Tensor<B, 2>) -> Vec<Vec<(u16, f32)>> {
        self.layer(layer).choose(scores.into())
    }

    /// The residual stream after the layer. `routed` is the weighted sum of the chosen experts' outputs, if the layer has any.
    pub fn feed_forward(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        normed: Tensor<B, 2>,
        routed: Option<Tensor<B, 2>>,
    ) -> Tensor<B, 2> {
        self.adapted_feed_forward(layer, residual, normed, routed, &[])
    }

    /// [`feed_forward`](Self::feed_forward) with the terms of the `adapted` rows.
    pub(crate) fn adapted_feed_forward(
        &self,
        layer: usize,
        residual: Tensor<B, 2>,
        normed: Tensor<B, 2>,
        routed: Option<Tensor<B, 2>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Tensor<B, 2> {
        self.layer(layer).feed_forward(residual.into(), normed.into(), routed.map(Array::from), adapted).into()
    }

    /// Logits, `[n, vocab_size]`, from the residual stream after the last layer. Panics unless the range ends the model.
    pub fn logits(&self, residual: Tensor<B, 2>) -> Tensor<B, 2> {
        let (norm, head) = self.head.as_ref().expect("the range ends the model");
        let x = ops::rms_norm(residual.into(), norm, self.spec.rms_norm_eps());
        let logits =
            ops::linear(&*self.platform, &x, head, None) / self.spec.multipliers().map_or(1.0, |m| m.logits_scaling);
        match self.spec.logit_softcap() {
            // Adding zero times the logits keeps an overflow visible.
            Some(cap) => ((logits.clone() / cap).tanh() * cap + logits * 0.0).into(),
            None => logits.into(),
        }
    }

    fn layer(&self, layer: usize) -> Layer<'_, B> {
        assert!(self.range.contains(&layer), "layer {layer} is not in {:?}", self.range);
        let (spec, weights) = (&self.spec.layers()[layer], &self.layers[layer - self.range.start]);
        Layer { platform: &*self.platform, spec, multipliers: self.spec.multipliers(), weights }
    }

    pub(crate) fn load_on(
        platform: Arc<dyn Platform<B>>,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        let load = |layer: usize| {
            Ok(Weights::new(&*platform, &spec.layers()[layer], &LayerWeights::read(spec, layer, tensors)?))
        };
        let layers = range.clone().map(load).collect::<Result<_, LoadError>>()?;
        let mut head = None;
        if range.end == spec.layers().len() {
            let (config, norm) = (spec.config(), final_norm(spec, tensors)?);
            let name = if config.tie_word_embeddings { layout::EMBED } else { layout::HEAD };
            let weight = tensors.weight(name, [config.vocab_size, config.hidden_size])?;
            head = Some((Array::row(norm, platform.device()), Matrix::new(&*platform, weight)));
        }
        Ok(Self { platform, spec: spec.clone(), range, layers, head })
    }
}
