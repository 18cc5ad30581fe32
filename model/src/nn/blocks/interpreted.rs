//! Implements the blocks by delegating to an executor's own [`Decoder`].

use coel_common::router::{Route, Selector};
use coel_kernels::{
    DeviceRows, DynKernels,
    angles::Angles,
    decoder::{Decoder, Mixing},
    images::Coordinates,
    low_rank::AdaptedRows,
};
use coel_weights::config::{CacheKind, ModelSpec};

use super::{ADAPTS, Blocks, ExpertResults, Sequences, Stream};

const RUNS: &str = "a decoder can run the layers that it loads";

/// A decoder applies a layer's first norm itself, so between layers the block input is the residual stream.
pub(crate) struct Interpreted {
    decoder: Box<dyn Decoder>,
    width: usize,
    residual_width: usize,
    residual_multiplier: f32,
    /// Indexed by layer.
    is_recurrent: Vec<bool>,
}

impl Interpreted {
    pub(crate) fn new(decoder: Box<dyn Decoder>, spec: &ModelSpec) -> Self {
        let residual_multiplier = spec.multipliers().map_or(1.0, |multipliers| multipliers.residual_multiplier);
        let is_recurrent = spec.layers().iter().map(|layer| layer.cache == CacheKind::Recurrent).collect();
        Self {
            decoder,
            width: spec.hidden_size(),
            residual_width: spec.residual_width(),
            residual_multiplier,
            is_recurrent,
        }
    }
}

fn between_layers(residual: DeviceRows) -> Stream {
    [residual.clone(), residual].into()
}

impl Blocks for Interpreted {
    /// Returns no angles, because the decoder computes them from the positions in the spans.
    fn angles(&self, _kernels: &mut dyn DynKernels, _positions: &[Coordinates]) -> Vec<Angles> {
        Vec::new()
    }

    fn embed(&self, kernels: &mut dyn DynKernels, rows: Vec<f32>) -> Stream {
        between_layers(self.decoder.embed(kernels.upload(rows, self.width)))
    }

    fn enter(&self, kernels: &mut dyn DynKernels, _layer: usize, mut residual: Vec<f32>) -> Stream {
        residual.iter_mut().for_each(|value| *value *= self.residual_multiplier);
        between_layers(kernels.upload(residual, self.residual_width))
    }

    fn to_host(&self, mut residual: Vec<f32>) -> Vec<f32> {
        residual.iter_mut().for_each(|value| *value /= self.residual_multiplier);
        residual
    }

    fn mix(&self, _: &mut dyn DynKernels, layer: usize, stream: &Stream, of: Sequences<'_>) -> Stream {
        let states = if self.is_recurrent[layer] { of.state_spans() } else { Vec::new() };
        let mut mixing = Mixing::new(of.cache, of.slot, of.spans);
        mixing.states = &states;
        mixing.adapted = of.adapted;
        mixing.sides = of.sides;
        mixing.ngrams = of.ngrams;
        mixing.images = of.images;
        mixing.selection = Some(of.selection);
        self.decoder.mix_layer(layer, &stream.residual, mixing).expect(RUNS).into()
    }

    fn skip_mixer(&self, _: &mut dyn DynKernels, layer: usize, stream: &Stream, adapted: &[AdaptedRows<'_>]) -> Stream {
        self.decoder.skip_mixer(layer, &stream.residual, adapted).expect(RUNS).into()
    }

    fn scores(&self, _: &mut dyn DynKernels, layer: usize, Stream { residual, input, .. }: &Stream) -> DeviceRows {
        self.decoder.stream_scores(layer, residual, input)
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
        Stream { residual, input, .. }: &Stream,
        experts: Option<ExpertResults<'_>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream {
        let routed = experts.map(|experts| kernels.upload(experts.routed, input.dims()[1]));
        between_layers(match adapted {
            [] => self.decoder.feed_forward(layer, residual, input, routed),
            _ => self.decoder.adapted_feed_forward(layer, residual, input, routed, adapted).expect(ADAPTS),
        })
    }

    fn logits(&self, _: &mut dyn DynKernels, input: &DeviceRows) -> DeviceRows {
        self.decoder.logits(input)
    }
}
