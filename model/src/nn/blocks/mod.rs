//! The blocks of a range of layers on a device, for either executor.
//!
//! [`Fused`] composes them from the tuned kernels. [`Interpreted`] delegates to a backend's own decoder, which
//! interprets the layer specs. Routed experts are not included: their weighted sum is an input.

use coel_common::router::{Route, Selector};
use coel_kernels::{
    DeviceCache, DeviceRows, DeviceWork, DynKernels,
    angles::Angles,
    cpu::rows::map_device_rows,
    images::{Coordinates, ImageLayout},
    kv::Span,
    low_rank::{AdaptedRows, GatedPairs},
    recurrent::StateSpan,
    side::Sides,
};

pub(crate) use self::{
    fused::{DeviceOutputs, Fused, SharedExpert},
    interpreted::Interpreted,
};
use super::journal::{Journaled, state_span};

mod fused;
mod interpreted;

/// The panic message for kernels that are given an adapter but do not support it.
pub(super) const ADAPTS: &str = "only an engine's own kernels get adapters, and all of them support adapters";

/// Runs gated feed-forward blocks over rows of `x`. `terms` has the LoRA terms for each entry of `work`.
pub(crate) fn gated(
    kernels: &mut dyn DynKernels,
    x: &DeviceRows,
    work: &[DeviceWork<'_>],
    terms: &[Option<&GatedPairs>],
) -> DeviceRows {
    if terms.iter().any(Option::is_some) { kernels.adapted_experts(x, work, terms) } else { kernels.experts(x, work) }
}

/// The rows of a batch between two blocks.
#[derive(Clone)]
pub(crate) struct Stream {
    /// The residual stream. Only it and `per_layer` pass from one range of layers to the next.
    pub(crate) residual: DeviceRows,
    /// The per-layer inputs, if the model has them and the executor keeps them apart from `residual`.
    pub(crate) per_layer: Option<DeviceRows>,
    /// The input of the experts after [`Blocks::mix`], and of [`Blocks::logits`] after the model's last layer.
    /// Elsewhere, its meaning is up to the executor.
    pub(crate) input: DeviceRows,
    /// With several streams, the weights with which the next block's output is added to them.
    pub(crate) gates: Option<DeviceRows>,
    /// The outputs of the router and of the shared expert's gate, if the device computed them together with `input`.
    pub(crate) logits: Option<Vec<DeviceRows>>,
}

impl From<[DeviceRows; 2]> for Stream {
    fn from([residual, input]: [DeviceRows; 2]) -> Self {
        Self { residual, per_layer: None, input, gates: None, logits: None }
    }
}

impl Stream {
    /// The rows that pass to the next range of layers, `[n, residual_width]`.
    pub(crate) fn carried(&self, kernels: &dyn DynKernels) -> DeviceRows {
        let Some(per_layer) = &self.per_layer else { return self.residual.clone() };
        let width = self.residual.dims()[1];
        let inputs_width = per_layer.dims()[1];
        let residual = kernels.download(self.residual.clone());
        let inputs = kernels.download(per_layer.clone());
        let mut joined = Vec::with_capacity(residual.len() + inputs.len());
        for (residual, inputs) in residual.chunks_exact(width).zip(inputs.chunks_exact(inputs_width)) {
            joined.extend_from_slice(residual);
            joined.extend_from_slice(inputs);
        }
        kernels.upload(joined, width + inputs_width)
    }
}

/// The per-sequence inputs of a layer's mixer.
pub(crate) struct Sequences<'a> {
    pub(crate) cache: &'a mut DeviceCache,
    /// The layer's index in `cache`.
    pub(crate) slot: usize,
    pub(crate) spans: &'a [Span<'a>],
    /// From [`Blocks::angles`].
    pub(crate) angles: &'a [Angles],
    pub(crate) adapted: &'a [AdaptedRows<'a>],
    /// The journal of each span. May be empty if no span has one.
    pub(crate) journals: &'a [Option<Journaled>],
    pub(crate) sides: Sides<'a>,
    /// The rows' embeddings from the layer's table, if it has one.
    pub(crate) ngrams: Option<&'a DeviceRows>,
    /// The images of each span's sequence. May be empty if none has any.
    pub(crate) images: &'a [ImageLayout],
    /// The choice of the latest indexer over latent attention, in the executor's own form.
    pub(crate) selection: &'a mut Option<DeviceRows>,
}

impl Sequences<'_> {
    /// Converts the spans for a recurrent layer. There, a span's two page numbers are the state slot to read and the
    /// state slot to write.
    fn state_spans(&self) -> Vec<StateSpan> {
        let span = |&Span { rows, past, pages }: &Span<'_>| state_span(past..past + rows, [pages[0], pages[1]]);
        self.spans.iter().map(span).collect()
    }
}

/// The outputs of a layer's experts.
pub(crate) struct ExpertResults<'a> {
    /// The weighted sum of the routed experts, `[n, expert_row_width]`.
    pub(crate) routed: Vec<f32>,
    /// The shared expert's output, if it ran with the routed experts.
    pub(crate) shared: Option<&'a [f32]>,
}

/// An executor's implementation of a range of layers, indexed as in the whole model.
///
/// On the host, the residual stream is always divided by the model's `residual_multiplier`, so that engines of both
/// executors can exchange it.
pub(crate) trait Blocks: Send {
    /// Rotary tables for a batch with these positions.
    fn angles(&self, kernels: &mut dyn DynKernels, positions: &[Coordinates]) -> Vec<Angles>;

    /// Starts the first layer from rows of the embedding table.
    fn embed(&self, kernels: &mut dyn DynKernels, rows: Vec<f32>) -> Stream;

    /// Starts `layer` from the residual stream.
    fn enter(&self, kernels: &mut dyn DynKernels, layer: usize, residual: Vec<f32>) -> Stream;

    /// Converts a downloaded residual stream to the host's scale.
    fn to_host(&self, residual: Vec<f32>) -> Vec<f32>;

    /// The first half of a layer: attention or its recurrent replacement.
    fn mix(&self, kernels: &mut dyn DynKernels, layer: usize, stream: &Stream, of: Sequences<'_>) -> Stream;

    /// Replaces [`mix`](Self::mix) in a layer without a mixer.
    fn skip_mixer(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        stream: &Stream,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream;

    /// The router's logits, `[n, experts]`, from the result of [`mix`](Self::mix).
    fn scores(&self, kernels: &mut dyn DynKernels, layer: usize, stream: &Stream) -> DeviceRows;

    /// Each row's routes, ascending by expert. `selector` must belong to the layer.
    fn choose(
        &self,
        kernels: &mut dyn DynKernels,
        _layer: usize,
        scores: DeviceRows,
        selector: &Selector,
    ) -> Vec<Vec<Route>> {
        map_device_rows(kernels, &scores, |_, row| {
            let mut row = row.to_vec();
            selector.route(&mut row)
        })
    }

    /// The second half of a layer. `experts` is `None` in a dense layer.
    fn feed_forward(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        stream: &Stream,
        experts: Option<ExpertResults<'_>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Stream;

    /// Logits, from rows of the block input that the model's last layer returned.
    fn logits(&self, kernels: &mut dyn DynKernels, input: &DeviceRows) -> DeviceRows;

    /// Set for the tuned executor, whose routers and shared experts can be launched together with routed experts.
    fn fused(&self) -> Option<&Fused> {
        None
    }
}
