//! Layer specs composed from the tuned kernels.
//!
//! Each residual addition is fused with the norm that follows it, so a layer ends by applying the next layer's first norm. All
//! matrices stay packed.

use std::{io, ops::Range};

use coel_kernels::{
    DeviceMatrix, DeviceRows, DynKernels, angles::Angles, elementwise::Elementwise, low_rank::AdaptedRows,
};
use coel_weights::{
    config::{self, ModelSpec},
    error::LoadError,
    layer_weights::{LayerWeights, final_norm},
    layout::{self, Role},
    tensors::Tensors,
};

pub(crate) use self::feed_forward::{SharedExpert, on_device::DeviceOutputs};
use self::{
    attention::Attention,
    delta_net::DeltaNet,
    feed_forward::FeedForward,
    latent::Latent,
    loader::{Loader, Norm},
};
use super::{Blocks, ExpertResults, Sequences, Stream};
use crate::nn::{rope::Ropes, scaling::Scaling};

mod attention;
mod delta_net;
mod feed_forward;
mod latent;
mod loader;

enum Mixer {
    Attention(Box<Attention>),
    Latent(Box<Latent>),
    DeltaNet(Box<DeltaNet>),
}

struct Layer {
    input_norm: Norm,
    mixer: Mixer,
    mixer_output_norm: Option<Norm>,
    feed_forward: FeedForward,
}

impl Layer {
    /// `None` if the device lacks an operation that the layer needs.
    fn load(loader: &Loader<'_>, ropes: &mut Ropes) -> Option<Self> {
        if !loader.spec.is_plain() && !loader.kernels.has_extended_operations() {
            return None;
        }
        let mixer = match &loader.spec.mixer {
            config::Mixer::Attention(spec) => Mixer::Attention(Box::new(Attention::load(loader, spec, ropes))),
            config::Mixer::Latent(spec) => Mixer::Latent(Box::new(Latent::load(loader, spec, ropes))),
            config::Mixer::DeltaNet(spec) => Mixer::DeltaNet(Box::new(DeltaNet::load(loader, spec))),
            _ => return None,
        };
        Some(Self {
            input_norm: loader.stream_norm(Role::InputNorm),
            mixer,
            mixer_output_norm: loader.output_norm(Role::MixerOutputNorm),
            feed_forward: FeedForward::load(loader),
        })
    }
}

pub(crate) struct Fused {
    first: usize,
    layers: Vec<Layer>,
    ropes: Ropes,
    width: usize,
    embedding_scale: f32,
    /// The model's final norm. In a range that ends earlier it has unit weights, and its result is not used.
    last_norm: Norm,
    head: Option<DeviceMatrix>,
    softcap: Option<f32>,
}

impl Fused {
    pub(crate) fn load(
        kernels: &dyn DynKernels,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        let (config, mut blocks) = (spec.config(), Self::load_without_head(kernels, spec, range.clone(), tensors)?);
        if range.end == spec.layers().len() {
            let name = if config.tie_word_embeddings { layout::EMBED } else { layout::HEAD };
            blocks.head = Some(kernels.matrix(tensors.weight(name, [config.vocab_size, config.hidden_size])?));
        }
        Ok(blocks)
    }

    pub(crate) fn load_without_head(
        kernels: &dyn DynKernels,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        let (config, scaling) = (spec.config(), Scaling::of(spec));
        let (width, mut ropes) = (config.hidden_size, Ropes::default());
        let layers = range.clone().map(|layer| {
            let weights = LayerWeights::read(spec, layer, tensors)?;
            let loader = Loader { kernels, scaling, spec: &spec.layers()[layer], weights: &weights };
            Layer::load(&loader, &mut ropes).ok_or_else(|| {
                let why = format!("the {} kernels lack operations that layer {layer} needs", kernels.class());
                LoadError::Io { file: "config.json".into(), source: io::Error::new(io::ErrorKind::Unsupported, why) }
            })
        });
        let layers = layers.collect::<Result<_, LoadError>>()?;
        let mut last_norm = vec![1.0; width];
        if range.end == spec.layers().len() {
            last_norm = final_norm(spec, tensors)?;
            last_norm.iter_mut().for_each(|weight| *weight *= scaling.logits);
        }
        let last_norm = Norm { weight: kernels.vector(last_norm), eps: scaling.residual_eps(spec.rms_norm_eps()) };
        let (embedding_scale, softcap) = (scaling.embedding, spec.logit_softcap());
        Ok(Self { first: range.start, layers, ropes, width, embedding_scale, last_norm, head: None, softcap })
    }

    fn layer(&self, layer: usize) -> &Layer {
        &self.layers[layer - self.first]
    }

    /// Starts the range's first layer from a residual stream on the device.
    pub(crate) fn start(&self, kernels: &mut dyn DynKernels, residual: DeviceRows) -> Stream {
        let normed = self.layer(self.first).input_norm.apply(kernels, &residual);
        [residual, normed]
    }

    /// Updates the cache of `layer` for its input `x`, without attending.
    pub(crate) fn store(&self, kernels: &mut dyn DynKernels, layer: usize, x: &DeviceRows, mut of: Sequences<'_>) {
        match &self.layer(layer).mixer {
            Mixer::Attention(attention) => drop(attention.append(kernels, x, None, &mut of)),
            Mixer::Latent(latent) => drop(latent.append(kernels, x, &mut of)),
            Mixer::DeltaNet(delta_net) => drop(delta_net.apply(kernels, layer, x, of)),
        }
    }

    /// `None` for a layer without one, or outside the range.
    pub(crate) fn shared(&self, layer: usize) -> Option<&SharedExpert> {
        self.layers.get(layer.checked_sub(self.first)?)?.feed_forward.shared()
    }

    pub(crate) fn delta_net(&self, layer: usize) -> Option<&DeltaNet> {
        if let Mixer::DeltaNet(net) = &self.layer(layer).mixer { Some(net) } else { None }
    }

    /// The logits of the router of `layer` for a residual stream that has not reached it yet.
    pub(crate) fn scores_ahead(&self, kernels: &mut dyn DynKernels, layer: usize, residual: &DeviceRows) -> DeviceRows {
        self.layer(layer).feed_forward.scores(kernels, residual, None)
    }

    /// The second half of `layer`.
    pub(crate) fn block(&self, layer: usize) -> &FeedForward {
        &self.layer(layer).feed_forward
    }

    /// The norm that is applied to the output of `layer`.
    pub(crate) fn norm_after(&self, layer: usize) -> &Norm {
        self.layers.get(layer + 1 - self.first).map_or(&self.last_norm, |next| &next.input_norm)
    }
}

impl Blocks for Fused {
    fn angles(&self, positions: &[usize]) -> Vec<Angles> {
        self.ropes.angles(positions)
    }

    fn embed(&self, kernels: &mut dyn DynKernels, mut rows: Vec<f32>) -> Stream {
        rows.iter_mut().for_each(|value| *value *= self.embedding_scale);
        self.enter(kernels, rows)
    }

    fn enter(&self, kernels: &mut dyn DynKernels, residual: Vec<f32>) -> Stream {
        let residual = kernels.upload(residual, self.width);
        self.start(kernels, residual)
    }

    fn to_host(&self, residual: Vec<f32>) -> Vec<f32> {
        residual
    }

    fn mix(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        [residual, x]: [&DeviceRows; 2],
        of: Sequences<'_>,
    ) -> Stream {
        let Layer { mixer, mixer_output_norm, feed_forward, .. } = self.layer(layer);
        let mut output = match mixer {
            Mixer::Attention(attention) => attention.apply(kernels, x, of),
            Mixer::Latent(latent) => latent.apply(kernels, x, of),
            Mixer::DeltaNet(delta_net) => delta_net.apply(kernels, layer, x, of),
        };
        if let Some(norm) = mixer_output_norm {
            output = norm.apply(kernels, &output);
        }
        feed_forward.input_norm.of_sum(kernels, residual, output)
    }

    fn scores(&self, kernels: &mut dyn DynKernels, layer: usize, [residual, normed]: [&DeviceRows; 2]) -> DeviceRows {
        self.layer(layer).feed_forward.scores(kernels, residual, Some(normed))
    }

    fn feed_forward(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        stream: [&DeviceRows; 2],
        experts: Option<ExpertResults<'_>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream {
        self.layer(layer).feed_forward.apply(kernels, stream, experts, adapted, self.norm_after(layer))
    }

    fn logits(&self, kernels: &mut dyn DynKernels, input: &DeviceRows) -> DeviceRows {
        let logits = kernels.linear(input, self.head.as_ref().expect("the range ends the model"), None);
        match self.softcap {
            Some(cap) => kernels.elementwise(logits, Elementwise::Softcap(cap)),
            None => logits,
        }
    }

    fn fused(&self) -> Option<&Fused> {
        Some(self)
    }
}
