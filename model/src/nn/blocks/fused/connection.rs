//! Residual connections: reading a block's input, and adding the previous block's output.

use std::iter::repeat_n;

use coel_kernels::{
    DeviceRows, DeviceVector, DynKernels,
    elementwise::Elementwise,
    streams::{StreamGates, Streams},
};
use coel_weights::{
    config::{self, Mixing},
    layout::StreamRoles,
};

use super::{
    Stream,
    loader::{Loader, Norm, Projection, project},
};

/// Computes the input of a block, or of the output head, from the residual stream. See [`Mixing`] for the variants with
/// several streams.
pub(super) enum Connection {
    Single(Norm),
    Gated(Box<Gated>),
    Mixed(Box<Mixed>),
    /// Several streams that have not been read yet, so [`Stream::input`] is invalid.
    Unread(Streams),
}

pub(super) struct Gated {
    /// The number of streams.
    count: usize,
    norm: Norm,
    down: Projection,
    up: Projection,
    /// The gates with which the block's output is added to the streams. `None` for the output head, which adds nothing.
    write_gates: Option<Projection>,
}

pub(super) struct Mixed {
    /// The number of streams.
    count: usize,
    /// A weightless RMS norm over all streams.
    unit_norm: Norm,
    logits: Projection,
    scale: DeviceVector,
    bias: DeviceVector,
    iterations: usize,
    eps: f32,
    norm: Norm,
}

impl Connection {
    pub(super) fn load(loader: &Loader<'_>, roles: StreamRoles) -> Self {
        let norm = loader.stream_norm(roles.norm);
        let Some(config::Streams { count, mixing, .. }) = loader.spec.streams else { return Self::Single(norm) };
        match mixing {
            Mixing::Gated { .. } => {
                let down = loader.projection(roles.down, None);
                let up = loader.projection(roles.up, None);
                let write_gates = loader.optional_projection(roles.mix);
                Self::Gated(Box::new(Gated { count, norm, down, up, write_gates }))
            }
            Mixing::Sinkhorn { iterations, eps } => {
                // The logits have three parts, each with one scale. The kernel takes a scale for every logit.
                let part_scales = loader.values(roles.scale).into_iter().zip([count, count, count * count]);
                let logit_scales = part_scales.flat_map(|(scale, logits)| repeat_n(scale, logits));
                Self::Mixed(Box::new(Mixed {
                    count,
                    unit_norm: loader.unit_norm(loader.weight(roles.mix).cols()),
                    logits: loader.projection(roles.mix, None),
                    scale: loader.kernels.vector(logit_scales.collect()),
                    bias: loader.kernels.vector(loader.values(roles.bias)),
                    iterations,
                    eps,
                    norm,
                }))
            }
        }
    }

    /// `None` for a single stream.
    pub(super) fn streams(&self) -> Option<Streams> {
        match self {
            Self::Single(_) => None,
            Self::Gated(gated) => Some(Streams::Gated(gated.count)),
            Self::Mixed(mixed) => Some(Streams::Mixed(mixed.count)),
            Self::Unread(streams) => Some(*streams),
        }
    }

    pub(super) fn read(&self, kernels: &mut dyn DynKernels, residual: DeviceRows) -> Stream {
        let (input, gates) = match self {
            Self::Single(norm) => (norm.apply(kernels, &residual), None),
            Self::Gated(gated) => gated.read(kernels, &residual),
            Self::Mixed(mixed) => mixed.read(kernels, &residual),
            Self::Unread(_) => (residual.clone(), None),
        };
        Stream { residual, per_layer: None, input, gates, logits: None }
    }

    /// Adds the previous block's `output` to `stream`, and computes this block's input from the sum.
    pub(super) fn add_and_read(&self, kernels: &mut dyn DynKernels, stream: &Stream, output: DeviceRows) -> Stream {
        if let Self::Single(norm) = self {
            let sum = Stream::from(norm.of_sum(kernels, &stream.residual, output));
            return Stream { per_layer: stream.per_layer.clone(), ..sum };
        }
        let (gates, streams) = stream.gates.as_ref().zip(self.streams()).expect("all blocks have the same streams");
        let residual = kernels.write_streams(&stream.residual, &output, gates, streams);
        self.read(kernels, residual)
    }
}

impl Gated {
    /// The block's input, and the gates with which its output is added to the streams.
    fn read(&self, kernels: &mut dyn DynKernels, residual: &DeviceRows) -> (DeviceRows, Option<DeviceRows>) {
        let normed = self.norm.of_runs(kernels, residual, residual.dims()[1] / self.count);
        let mut projected = project(kernels, &normed, [&self.down].into_iter().chain(&self.write_gates), &[]);
        let hidden = kernels.elementwise(projected.take(), Elementwise::ScaledSilu(1.0 / self.count as f32));
        let read_gates = self.up.apply(kernels, &hidden, &[]);
        let input = kernels.read_streams(&normed, &read_gates, Streams::Gated(self.count));
        let write_gates = self.write_gates.is_some().then(|| projected.take());
        (input, write_gates)
    }
}

impl Mixed {
    fn read(&self, kernels: &mut dyn DynKernels, residual: &DeviceRows) -> (DeviceRows, Option<DeviceRows>) {
        let Self { count: streams, ref scale, ref bias, iterations, eps, .. } = *self;
        let normed = self.unit_norm.of_runs(kernels, residual, residual.dims()[1]);
        let logits = self.logits.apply(kernels, &normed, &[]);
        let gates = kernels.stream_gates(logits, StreamGates { streams, scale, bias, iterations, eps });
        let sum = kernels.read_streams(residual, &gates, Streams::Mixed(streams));
        (self.norm.apply(kernels, &sum), Some(gates))
    }
}
