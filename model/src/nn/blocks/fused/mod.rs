//! Implements layer specs with the tuned kernels.
//!
//! Each residual addition is fused with the norm that follows it, so a layer ends by computing the next layer's input.
//! That input is the normalized residual or, in a model with several streams, a mix of the streams. All matrices stay
//! packed.

use std::{io, iter::repeat_n, ops::Range};

use coel_kernels::{
    DeviceMatrix, DeviceRows, DynKernels, angles::Angles, cpu::rows::RowPool, elementwise::Elementwise,
    images::Coordinates, low_rank::AdaptedRows,
};
use coel_weights::{
    config::{self, ModelSpec},
    error::LoadError,
    layer_weights::{LayerWeights, final_norm},
    layout::{
        Role, StreamRoles, {self},
    },
    tensors::Tensors,
};

pub(crate) use self::feed_forward::{SharedExpert, on_device::DeviceOutputs};
use self::{
    attention::Attention,
    compressed::Compressed,
    connection::Connection,
    delta_net::DeltaNet,
    feed_forward::FeedForward,
    latent::Latent,
    loader::{Loader, Norm},
    ngrams::Ngrams,
    per_layer::InputSource,
};
use super::{Blocks, ExpertResults, Sequences, Stream};
use crate::nn::{
    rope::Ropes,
    scaling::Scaling,
    shares::product::{MatrixCatalog, SharedMatrix, shared_linears},
};

mod attention;
mod compressed;
mod connection;
mod delta_net;
mod feed_forward;
mod groups;
mod latent;
mod loader;
mod ngrams;
mod per_layer;

enum Mixer {
    Attention(Box<Attention>),
    Latent(Box<Latent>),
    DeltaNet(Box<DeltaNet>),
    Compressed(Box<Compressed>),
}

struct Layer {
    /// Computes the mixer's input. `None` if there is no mixer.
    input: Option<Connection>,
    /// The n-gram block, and the connection that computes the mixer's input after it. If this is set, `input` does
    /// nothing, because the block must change the streams before they are read.
    ngrams: Option<(Ngrams, Connection)>,
    /// Set in the first layer of a model with per-layer inputs.
    input_source: Option<Box<InputSource>>,
    mixer: Option<Mixer>,
    mixer_output_norm: Option<Norm>,
    feed_forward: Option<FeedForward>,
}

impl Layer {
    /// `None` if the device lacks an operation that the layer needs.
    fn load(loader: &Loader<'_>, ropes: &mut Ropes) -> Option<Self> {
        if !loader.spec.is_plain() && !loader.kernels.has_extended_operations() {
            return None;
        }
        let spec = loader.spec;
        let needs_stream_operations = spec.streams.is_some()
            || spec.compressed().is_some()
            || spec.kv_from().is_some()
            || spec.indexer().is_some()
            || spec.latent().is_some_and(|latent| latent.query_scale.is_some())
            || spec.delta_net().is_some_and(|net| net.sigmoid_gate || net.recurrence != config::Recurrence::Delta)
            || spec.rotary().is_some_and(|(_, dims)| dims == 0)
            || !spec.activation.is_gated();
        if needs_stream_operations && !loader.kernels.has_stream_operations() {
            return None;
        }
        let feed_forward = match spec.feed_forward {
            config::FeedForward::None => None,
            _ => Some(FeedForward::load(loader)?),
        };
        if spec.mixer == config::Mixer::None {
            return Some(Self {
                input: None,
                ngrams: None,
                input_source: None,
                mixer: None,
                mixer_output_norm: None,
                feed_forward,
            });
        }
        let connection = Connection::load(loader, StreamRoles::MIXER);
        let (input, ngrams) = match &spec.ngrams {
            Some(ngrams) => {
                let pass_through = Connection::Unread(connection.streams()?);
                (pass_through, Some((Ngrams::load(loader, ngrams), connection)))
            }
            None => (connection, None),
        };
        let mixer = match &spec.mixer {
            config::Mixer::Attention(spec) => Mixer::Attention(Box::new(Attention::load(loader, spec, ropes))),
            config::Mixer::Latent(spec) => Mixer::Latent(Box::new(Latent::load(loader, spec, ropes))),
            config::Mixer::DeltaNet(spec) => Mixer::DeltaNet(Box::new(DeltaNet::load(loader, spec)?)),
            config::Mixer::Compressed(spec) => Mixer::Compressed(Box::new(Compressed::load(loader, spec, ropes))),
            config::Mixer::None => return None,
        };
        let input_source = spec.per_layer.filter(config::PerLayerInputs::is_source);
        Some(Self {
            input: Some(input),
            ngrams,
            input_source: input_source.map(|inputs| Box::new(InputSource::load(loader, inputs))),
            mixer: Some(mixer),
            mixer_output_norm: loader.output_norm(Role::MixerOutputNorm),
            feed_forward,
        })
    }

    /// The connection of the layer's first block.
    fn input(&self) -> &Connection {
        self.input.as_ref().unwrap_or_else(|| &self.feed_forward().input)
    }

    fn mixer(&self) -> &Mixer {
        self.mixer.as_ref().expect("a layer with a mixer")
    }

    fn feed_forward(&self) -> &FeedForward {
        self.feed_forward.as_ref().expect("a layer with a feed-forward block")
    }
}

pub(crate) struct Fused {
    /// The model's index of `layers[0]`.
    first: usize,
    layers: Vec<Layer>,
    ropes: Ropes,
    /// The width of one stream.
    width: usize,
    streams: usize,
    /// Values per token that follow the streams between ranges of layers.
    per_layer_width: usize,
    embedding_scale: f32,
    /// Computes the output head's input. If the range ends before the model's last layer, the result is unused.
    last: Connection,
    head: Option<DeviceMatrix>,
    shared_head: Option<SharedMatrix>,
    softcap: Option<f32>,
    /// Set for all layers of a model on the tuned CPU kernels.
    catalog: Option<MatrixCatalog>,
}

impl Fused {
    pub(crate) fn load(
        kernels: &dyn DynKernels,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        let can_share = range.len() == spec.layers().len() && kernels.class().starts_with("cpu-");
        let mut blocks =
            Self::load_layers(kernels, spec, range.clone(), tensors, can_share.then(MatrixCatalog::default))?;
        if range.end == spec.layers().len() {
            let name = if spec.tie_word_embeddings() { layout::EMBED } else { layout::HEAD };
            let head = tensors.weight(name, [spec.vocab_size(), spec.hidden_size()])?;
            blocks.shared_head = blocks.catalog.as_ref().map(|catalog| catalog.add(head.clone()));
            blocks.head = Some(kernels.matrix(head));
        }
        Ok(blocks)
    }

    pub(crate) fn load_without_head(
        kernels: &dyn DynKernels,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        Self::load_layers(kernels, spec, range, tensors, None)
    }

    fn load_layers(
        kernels: &dyn DynKernels,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
        own_catalog: Option<MatrixCatalog>,
    ) -> Result<Self, LoadError> {
        let catalog = own_catalog.as_ref();
        let scaling = Scaling::of(spec);
        let width = spec.hidden_size();
        let mut ropes = Ropes::default();
        let layers = range.clone().map(|layer| {
            let weights = LayerWeights::read(spec, layer, tensors)?;
            let loader =
                Loader { kernels, scaling, model: spec, spec: &spec.layers()[layer], weights: &weights, catalog };
            Layer::load(&loader, &mut ropes).ok_or_else(|| {
                let why = format!("the {} kernels lack operations that layer {layer} needs", kernels.class());
                LoadError::Io { file: "config.json".into(), source: io::Error::new(io::ErrorKind::Unsupported, why) }
            })
        });
        let layers: Vec<_> = layers.collect::<Result<_, LoadError>>()?;
        let ends_model = range.end == spec.layers().len();
        let last = match layers.first().and_then(|layer| layer.input().streams()) {
            // A model with a single residual stream ends with a plain norm.
            None => {
                let mut weight = if ends_model { final_norm(spec, tensors)? } else { vec![1.0; width] };
                weight.iter_mut().for_each(|weight| *weight *= scaling.logits);
                let eps = scaling.residual_eps(spec.rms_norm_eps());
                Connection::Single(Norm { weight: kernels.vector(weight), eps })
            }
            Some(_) if ends_model => {
                let weights = LayerWeights::head(spec, tensors)?;
                let loader = Loader {
                    kernels,
                    scaling,
                    model: spec,
                    spec: &spec.layers()[range.start],
                    weights: &weights,
                    catalog,
                };
                Connection::load(&loader, StreamRoles::MIXER)
            }
            Some(streams) => Connection::Unread(streams),
        };
        let streams = spec.streams().map_or(1, |streams| streams.count);
        let per_layer_width = spec.per_layer_inputs().map_or(0, |inputs| inputs.total_width());
        let embedding_scale = scaling.embedding;
        let softcap = spec.logit_softcap();
        Ok(Self {
            first: range.start,
            layers,
            ropes,
            width,
            streams,
            per_layer_width,
            embedding_scale,
            last,
            head: None,
            shared_head: None,
            softcap,
            catalog: own_catalog,
        })
    }

    pub(crate) fn catalog(&self) -> Option<&MatrixCatalog> {
        self.catalog.as_ref()
    }

    fn layer(&self, layer: usize) -> &Layer {
        &self.layers[layer - self.first]
    }

    /// Starts the range's first layer from a residual stream on the device.
    pub(crate) fn start(&self, kernels: &mut dyn DynKernels, residual: DeviceRows) -> Stream {
        self.layer(self.first).input().read(kernels, residual)
    }

    /// Writes the cache of `layer` for its input `x`, and discards any output. Plain and latent attention stop after
    /// the cache write; the other mixers run in full.
    pub(crate) fn store(&self, kernels: &mut dyn DynKernels, layer: usize, x: &DeviceRows, mut of: Sequences<'_>) {
        match self.layer(layer).mixer() {
            Mixer::Attention(attention) => attention.store(kernels, x, of),
            Mixer::Latent(latent) => drop(latent.append(kernels, x, &mut of)),
            Mixer::DeltaNet(delta_net) => drop(delta_net.apply(kernels, layer, x, of)),
            Mixer::Compressed(compressed) => drop(compressed.apply(kernels, x, of)),
        }
    }

    /// The shared expert of `layer`. `None` if the layer has none or is outside the range.
    pub(crate) fn shared(&self, layer: usize) -> Option<&SharedExpert> {
        self.layers.get(layer.checked_sub(self.first)?)?.feed_forward.as_ref()?.shared()
    }

    pub(crate) fn delta_net(&self, layer: usize) -> Option<&DeltaNet> {
        if let Some(Mixer::DeltaNet(net)) = &self.layer(layer).mixer { Some(net) } else { None }
    }

    /// Applies the router of `layer` to an earlier layer's residual stream, to predict that router's logits.
    pub(crate) fn scores_ahead(&self, kernels: &mut dyn DynKernels, layer: usize, residual: &DeviceRows) -> DeviceRows {
        self.block(layer).scores(kernels, residual, None)
    }

    /// The feed-forward half of `layer`.
    pub(crate) fn block(&self, layer: usize) -> &FeedForward {
        self.layer(layer).feed_forward()
    }

    /// Finishes `layer` on the device that routed it. `others` are the sums of the experts that were computed
    /// elsewhere.
    pub(crate) fn add_up(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        stream: &Stream,
        outputs: &DeviceOutputs,
        others: Option<&[f64]>,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream {
        self.block(layer).add_up(kernels, stream, outputs, others, adapted, self.after(layer))
    }

    /// The connection that reads the output of `layer`.
    fn after(&self, layer: usize) -> &Connection {
        self.layers.get(layer + 1 - self.first).map_or(&self.last, Layer::input)
    }
}

impl Blocks for Fused {
    fn angles(&self, kernels: &mut dyn DynKernels, positions: &[Coordinates]) -> Vec<Angles> {
        self.ropes.angles(kernels, positions)
    }

    fn embed(&self, kernels: &mut dyn DynKernels, mut rows: Vec<f32>) -> Stream {
        let scale = self.embedding_scale;
        RowPool::of(kernels).update(&mut rows, self.width, |_, row| row.iter_mut().for_each(|value| *value *= scale));
        if self.streams > 1 {
            let copies = Vec::from_iter(rows.chunks_exact(self.width).flat_map(|row| repeat_n(row, self.streams)));
            rows = RowPool::of(kernels).gather(&copies);
        }
        let residual = kernels.upload(rows, self.streams * self.width);
        self.start(kernels, residual)
    }

    fn enter(&self, kernels: &mut dyn DynKernels, layer: usize, residual: Vec<f32>) -> Stream {
        let width = self.streams * self.width;
        let total = width + self.per_layer_width;
        let mut residual = kernels.upload(residual, total);
        let mut per_layer = None;
        if self.per_layer_width > 0 {
            per_layer = Some(kernels.columns(&residual, total, width, self.per_layer_width));
            residual = kernels.columns(&residual, total, 0, width);
        }
        Stream { per_layer, ..self.layer(layer).input().read(kernels, residual) }
    }

    fn to_host(&self, residual: Vec<f32>) -> Vec<f32> {
        residual
    }

    fn mix(&self, kernels: &mut dyn DynKernels, layer: usize, stream: &Stream, mut of: Sequences<'_>) -> Stream {
        let Layer { ngrams, input_source, mixer_output_norm, feed_forward, .. } = self.layer(layer);
        let with_ngrams = ngrams.as_ref().map(|(ngrams, connection)| {
            let residual = ngrams.apply(kernels, &stream.residual, &mut of);
            connection.read(kernels, residual)
        });
        let with_inputs = input_source.as_ref().map(|source| {
            let inputs = source.apply(kernels, &stream.residual, of.ngrams.expect("the layer's table has been read"));
            Stream { per_layer: Some(inputs), ..stream.clone() }
        });
        let stream = with_ngrams.as_ref().or(with_inputs.as_ref()).unwrap_or(stream);
        let x = &stream.input;
        let adapted = of.adapted;
        let mut output = match self.layer(layer).mixer() {
            Mixer::Attention(attention) => attention.apply(kernels, x, of),
            Mixer::Latent(latent) => latent.apply(kernels, x, of),
            Mixer::Compressed(compressed) => compressed.apply(kernels, x, of),
            Mixer::DeltaNet(delta_net) => delta_net.apply(kernels, layer, x, of),
        };
        if let Some(norm) = mixer_output_norm {
            output = norm.apply(kernels, &output);
        }
        let Some(block) = feed_forward else { return self.after(layer).add_and_read(kernels, stream, output) };
        if let Some(scored) = block.add_and_score(kernels, stream, &output) {
            return scored;
        }
        let stream = block.input.add_and_read(kernels, stream, output);
        block.narrow(kernels, stream, adapted)
    }

    fn skip_mixer(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        stream: &Stream,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream {
        self.block(layer).narrow(kernels, stream.clone(), adapted)
    }

    fn scores(&self, kernels: &mut dyn DynKernels, layer: usize, stream: &Stream) -> DeviceRows {
        self.block(layer).scores(kernels, &stream.residual, Some(&stream.input))
    }

    fn feed_forward(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        stream: &Stream,
        experts: Option<ExpertResults<'_>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream {
        match &self.layer(layer).feed_forward {
            Some(block) => block.apply(kernels, stream, experts, adapted, self.after(layer)),
            // `mix` has already computed the next layer's input.
            None => stream.clone(),
        }
    }

    fn logits(&self, kernels: &mut dyn DynKernels, input: &DeviceRows) -> DeviceRows {
        let head = self.head.as_ref().expect("the loaded layers include the output head");
        let shared = shared_linears(kernels, input, [self.shared_head.as_ref()].into_iter());
        let logits = shared.and_then(|mut outputs| outputs.pop()).unwrap_or_else(|| kernels.linear(input, head, None));
        match self.softcap {
            Some(cap) => kernels.elementwise(logits, Elementwise::Softcap(cap)),
            None => logits,
        }
    }

    fn fused(&self) -> Option<&Fused> {
        Some(self)
    }
}
