//! The interface of executors that compute whole layers from their specs.
//!
//! The engine normally composes a layer from the fused operations of [`Kernels`](crate::Kernels). Kernels that provide
//! an [`Interpreter`] define each block themselves. The engine still schedules batches, manages cache pages and runs
//! routed experts, locally or on peers.

use std::ops::Range;

use coel_weights::{config::ModelSpec, error::LoadError, tensors::Tensors};

use crate::{
    DeviceCache, DeviceRows, images::ImageLayout, kv::Span, low_rank::AdaptedRows, recurrent::StateSpan, side::Sides,
};

/// Builds decoders on one device.
pub trait Interpreter {
    /// Loads `layers` without their routed experts. If the range ends the model, also loads the final norm and output
    /// head. `tensors` must hold the [`range_tensors`](coel_weights::layout::range_tensors) of `layers`.
    fn load(&self, spec: &ModelSpec, layers: Range<usize>, tensors: &Tensors) -> Result<Box<dyn Decoder>, LoadError>;
}

/// The inputs of a layer's mixer, apart from the residual stream.
pub struct Mixing<'a> {
    pub cache: &'a mut DeviceCache,
    /// The layer's index in `cache`.
    pub slot: usize,
    pub spans: &'a [Span<'a>],
    /// One per span in a recurrent layer, otherwise empty.
    pub states: &'a [StateSpan],
    pub adapted: &'a [AdaptedRows<'a>],
    pub sides: Sides<'a>,
    /// The rows' n-gram embeddings, if the layer has a table.
    pub ngrams: Option<&'a DeviceRows>,
    /// The images of each span's sequence. May be empty if none has any.
    pub images: &'a [ImageLayout],
    /// The latest indexer's choice for these rows, in the decoder's own form. The caller keeps it between layers.
    pub selection: Option<&'a mut Option<DeviceRows>>,
}

impl<'a> Mixing<'a> {
    pub fn new(cache: &'a mut DeviceCache, slot: usize, spans: &'a [Span<'a>]) -> Self {
        Self {
            cache,
            slot,
            spans,
            states: &[],
            adapted: &[],
            sides: Sides::default(),
            ngrams: None,
            images: &[],
            selection: None,
        }
    }
}

/// A range of layers on a device. Layer indices refer to the whole model. Residual rows have
/// [`residual_width`](ModelSpec::residual_width) values, and the inputs and outputs of blocks have `hidden_size`.
/// Those of routed experts have [`expert_row_width`](ModelSpec::expert_row_width).
pub trait Decoder: Send {
    /// The residual stream for rows of the embedding table.
    fn embed(&self, rows: DeviceRows) -> DeviceRows;

    /// Runs the layer's mixer on the rows of `spans`, whose state is in layer `slot` of `cache`. Returns the new
    /// residual stream and its norm, which is the input of the routed experts, or of the feed-forward block in a dense
    /// layer.
    fn mix(
        &self,
        layer: usize,
        residual: &DeviceRows,
        cache: &mut DeviceCache,
        slot: usize,
        spans: &[Span<'_>],
    ) -> [DeviceRows; 2];

    /// Like [`mix`](Self::mix), for a recurrent layer, whose state is in layer `slot` of a
    /// [`state_cache`](crate::Kernels::state_cache). `None` if the decoder does not support recurrent layers.
    fn recurrent_mix(
        &self,
        _layer: usize,
        _residual: &DeviceRows,
        _cache: &mut DeviceCache,
        _slot: usize,
        _spans: &[StateSpan],
    ) -> Option<[DeviceRows; 2]> {
        None
    }

    /// Like [`mix`](Self::mix), for a layer of any kind. `None` if the decoder does not support one of the inputs in
    /// `of`.
    fn mix_layer(&self, layer: usize, residual: &DeviceRows, of: Mixing<'_>) -> Option<[DeviceRows; 2]> {
        let Mixing { cache, slot, spans, states, adapted, sides, images, .. } = of;
        let has_images = images.iter().any(|layout| !layout.spans().is_empty());
        if !sides.is_empty() || has_images {
            return None;
        }
        if !states.is_empty() {
            self.recurrent_mix(layer, residual, cache, slot, states)
        } else if !adapted.is_empty() {
            self.adapted_mix(layer, residual, cache, slot, spans, adapted)
        } else {
            Some(self.mix(layer, residual, cache, slot, spans))
        }
    }

    /// Like [`mix`](Self::mix), for a layer without a mixer. `None` if the decoder does not support such layers.
    fn skip_mixer(
        &self,
        _layer: usize,
        _residual: &DeviceRows,
        _adapted: &[AdaptedRows<'_>],
    ) -> Option<[DeviceRows; 2]> {
        None
    }

    /// The router's logits, `[n, experts]`, for a layer with experts.
    fn scores(&self, layer: usize, normed: &DeviceRows) -> DeviceRows;

    /// Like [`scores`](Self::scores), given both results of the mixer. Some routers norm the residual stream
    /// themselves.
    fn stream_scores(&self, layer: usize, _residual: &DeviceRows, normed: &DeviceRows) -> DeviceRows {
        self.scores(layer, normed)
    }

    /// The experts that `scores` select for each row, in any order, with the weights of their outputs.
    fn choose(&self, layer: usize, scores: DeviceRows) -> Vec<Vec<(u16, f32)>>;

    /// The residual stream after the layer. `routed` is the weighted sum of the routed experts' outputs, and `None` in
    /// a dense layer. The dense block or shared expert is computed here.
    fn feed_forward(
        &self,
        layer: usize,
        residual: &DeviceRows,
        normed: &DeviceRows,
        routed: Option<DeviceRows>,
    ) -> DeviceRows;

    /// Like [`mix`](Self::mix), plus the LoRA terms of the `adapted` rows. `None` if the decoder does not support
    /// adapters.
    fn adapted_mix(
        &self,
        _layer: usize,
        _residual: &DeviceRows,
        _cache: &mut DeviceCache,
        _slot: usize,
        _spans: &[Span<'_>],
        _adapted: &[AdaptedRows<'_>],
    ) -> Option<[DeviceRows; 2]> {
        None
    }

    /// Like [`feed_forward`](Self::feed_forward), plus the LoRA terms of the `adapted` rows. `None` if the decoder does
    /// not support adapters.
    fn adapted_feed_forward(
        &self,
        _layer: usize,
        _residual: &DeviceRows,
        _normed: &DeviceRows,
        _routed: Option<DeviceRows>,
        _adapted: &[AdaptedRows<'_>],
    ) -> Option<DeviceRows> {
        None
    }

    /// Logits, `[n, vocab]`, from the residual stream after the model's last layer.
    fn logits(&self, residual: &DeviceRows) -> DeviceRows;
}
