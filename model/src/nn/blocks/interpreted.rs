//! Blocks that an executor's own [`Decoder`] computes.

use coel_kernels::{DeviceRows, DynKernels, angles::Angles, decoder::Decoder, low_rank::AdaptedRows};
use coel_weights::config::{CacheKind, ModelSpec};

use super::{ADAPTS, Blocks, ExpertResults, Sequences, Stream};
use crate::nn::router::{Route, Selector};

/// A decoder applies a layer's first norm itself, so between layers the block input is the residual stream.
pub(crate) struct Interpreted {
    decoder: Box<dyn Decoder>,
    width: usize,
    residual_multiplier: f32,
    /// By layer.
    is_recurrent: Vec<bool>,
}

impl Interpreted {
    pub(crate) fn new(decoder: Box<dyn Decoder>, spec: &ModelSpec) -> Self {
        let residual_multiplier = spec.multipliers().map_or(1.0, |multipliers| multipliers.residual_multiplier);
        let is_recurrent = spec.layers().iter().map(|layer| layer.cache == CacheKind::Recurrent).collect();
        Self { decoder, width: spec.config().hidden_size, residual_multiplier, is_recurrent }
    }
}

fn between_layers(residual: DeviceRows) -> Stream {
    [residual.clone(), residual]
}

impl Blocks for Interpreted {
    /// The decoder takes positions from the spans.
    fn angles(&self, _positions: &[usize]) -> Vec<Angles> {
        Vec::new()
    }

    fn embed(&self, kernels: &mut dyn DynKernels, rows: Vec<f32>) -> Stream {
        between_layers(self.decoder.embed(kernels.upload(rows, self.width)))
    }

    fn enter(&self, kernels: &mut dyn DynKernels, mut residual: Vec<f32>) -> Stream {
        residual.iter_mut().for_each(|value| *value *= self.residual_multiplier);
        between_layers(kernels.upload(residual, self.width))
    }

    fn to_host(&self, mut residual: Vec<f32>) -> Vec<f32> {
        residual.iter_mut().for_each(|value| *value /= self.residual_multiplier);
        residual
    }

    fn mix(&self, _: &mut dyn DynKernels, layer: usize, [residual, _]: [&DeviceRows; 2], of: Sequences<'_>) -> Stream {
        if self.is_recurrent[layer] {
            let spans = of.state_spans();
            let stream = self.decoder.recurrent_mix(layer, residual, of.cache, of.slot, &spans);
            return stream.expect("a decoder that loads a recurrent layer can run it");
        }
        match of.adapted {
            [] => self.decoder.mix(layer, residual, of.cache, of.slot, of.spans),
            adapted => self.decoder.adapted_mix(layer, residual, of.cache, of.slot, of.spans, adapted).expect(ADAPTS),
        }
    }

    fn scores(&self, _: &mut dyn DynKernels, layer: usize, [residual, normed]: [&DeviceRows; 2]) -> DeviceRows {
        self.decoder.stream_scores(layer, residual, normed)
    }

    fn choose(&self, _: &mut dyn DynKernels, layer: usize, scores: DeviceRows, _: &Selector) -> Vec<Vec<Route>> {
        let routes = |mut chosen: Vec<(u16, f32)>| {
            chosen.sort_unstable_by_key(|(expert, _)| *expert);
            chosen.into_iter().map(|(expert, weight)| Route { expert, weight }).collect()
        };
        self.decoder.choose(layer, scores).into_iter().map(routes).collect()
    }

    fn feed_forward(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        [residual, normed]: [&DeviceRows; 2],
        experts: Option<ExpertResults<'_>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream {
        let routed = experts.map(|experts| kernels.upload(experts.routed, self.width));
        between_layers(match adapted {
            [] => self.decoder.feed_forward(layer, residual, normed, routed),
            _ => self.decoder.adapted_feed_forward(layer, residual, normed, routed, adapted).expect(ADAPTS),
        })
    }

    fn logits(&self, _: &mut dyn DynKernels, input: &DeviceRows) -> DeviceRows {
        self.decoder.logits(input)
    }
}
