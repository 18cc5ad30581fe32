//! The feed-forward half of a layer on the tuned kernels: a dense block, or a router and shared expert.

use std::borrow::Cow;

use coel_kernels::{
    DeviceExpert, DeviceMatrix, DeviceRows, DeviceVector, DeviceWork, DynKernels, Gated, elementwise::Elementwise,
    low_rank::AdaptedRows, math,
};
use coel_weights::{
    config::{self, Experts, Shared},
    internal::StreamRoles,
    layout::Role,
};

use super::{
    ExpertResults, Stream,
    connection::Connection,
    loader::{Loader, Norm, Projection},
};
use crate::nn::{adapter::block_rows, blocks::gated};

pub(super) mod on_device;

pub(crate) struct FeedForward {
    /// Computes the input of the dense block, or of the routed experts.
    pub(super) input: Connection,
    block: Block,
    output_norm: Option<Norm>,
    /// Multiplies the residual stream at the end of the layer.
    scale: Option<f32>,
}

enum Block {
    Dense(DeviceExpert),
    Sparse(Box<Sparse>),
}

/// The router and shared expert of an MoE block. The routed experts are held elsewhere.
struct Sparse {
    spec: config::Router,
    /// Set if the router has its own input norm instead of reading the experts' input.
    router_norm: Option<Norm>,
    router: Projection,
    selection_bias: Option<DeviceVector>,
    expert_scales: Option<DeviceVector>,
    shared: Option<SharedExpert>,
}

/// The expert that every row passes through.
pub(crate) struct SharedExpert {
    pub(crate) expert: DeviceExpert,
    /// The size of its weights.
    pub(crate) bytes: u64,
    join: Join,
}

/// The combination of the shared expert's output with the routed sum. See [`Shared`].
enum Join {
    /// The shared output is scaled by a sigmoid gate, whose weights are this `[1, d]` matrix.
    Gated(DeviceMatrix),
    Added,
    Normed {
        input: Norm,
        output: Norm,
        routed: Norm,
    },
}

impl SharedExpert {
    fn load(loader: &Loader<'_>, shared: Shared) -> Self {
        let norm = |role| loader.norm(role, loader.spec.norm.eps);
        let join = match shared {
            Shared::Gated => Join::Gated(loader.matrix(Role::SharedGate)),
            Shared::Normed => Join::Normed {
                input: loader.stream_norm(Role::FeedForwardNorm),
                output: norm(Role::SharedOutputNorm),
                routed: norm(Role::RoutedOutputNorm),
            },
            _ => Join::Added,
        };
        let block = [Role::Gate, Role::Up, Role::Down].map(|role| loader.weight(role));
        let bytes = block.iter().map(|weight| weight.bytes() as u64).sum();
        let [gate, up, down] = block;
        Self { expert: loader.kernels.expert(Gated { gate, up, down }), bytes, join }
    }

    /// Whether the shared expert has the same input as the routed experts, so that one kernel call can compute both.
    pub(crate) fn shares_input(&self) -> bool {
        !matches!(self.join, Join::Normed { .. })
    }

    /// Computes the shared expert's output for every row.
    pub(crate) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        Stream { residual, input: x, .. }: &Stream,
        adapted: &[AdaptedRows<'_>],
    ) -> DeviceRows {
        let own = if let Join::Normed { input, .. } = &self.join { Some(input.apply(kernels, residual)) } else { None };
        every_row(kernels, own.as_ref().unwrap_or(x), &self.expert, adapted)
    }
}

impl Sparse {
    fn load(loader: &Loader<'_>, experts: &Experts) -> Self {
        Self {
            spec: experts.router.clone(),
            router_norm: (experts.shared == Shared::Normed).then(|| loader.stream_norm(Role::RouterNorm)),
            router: loader.projection(Role::Router, Role::RouterBias),
            selection_bias: loader.vector(Role::SelectionBias),
            expert_scales: loader.vector(Role::ExpertScales),
            shared: experts.shared_width.map(|_| SharedExpert::load(loader, experts.shared)),
        }
    }

    /// Combines the routed experts' sum with the shared expert's output.
    fn joined(
        &self,
        kernels: &mut dyn DynKernels,
        stream @ Stream { input: x, .. }: &Stream,
        experts: ExpertResults<'_>,
        adapted: &[AdaptedRows<'_>],
    ) -> DeviceRows {
        let (mut sum, d) = (experts.routed, x.dims()[1]);
        let Some(shared) = &self.shared else { return kernels.upload(sum, d) };
        let output = experts.shared.map(Cow::Borrowed).unwrap_or_else(|| {
            let rows = shared.apply(kernels, stream, adapted);
            Cow::Owned(kernels.download(rows))
        });
        match &shared.join {
            Join::Gated(gate) => {
                let gate = kernels.linear(x, gate, None);
                let gate = kernels.download(gate);
                for ((sum, output), gate) in sum.chunks_exact_mut(d).zip(output.chunks_exact(d)).zip(gate) {
                    let gate = math::sigmoid(gate);
                    sum.iter_mut().zip(output).for_each(|(sum, value)| *sum += value * gate);
                }
            }
            Join::Added => sum.iter_mut().zip(output.iter()).for_each(|(sum, value)| *sum += value),
            Join::Normed { output: norm, routed, .. } => {
                let (output, sum) = (kernels.upload(output.into_owned(), d), kernels.upload(sum, d));
                let (output, sum) = (norm.apply(kernels, &output), routed.apply(kernels, &sum));
                // Devices have no plain addition, so use the fused add and norm, and discard the normalized rows.
                let [joined, _] = routed.of_sum(kernels, &output, sum);
                return joined;
            }
        }
        kernels.upload(sum, d)
    }
}

impl FeedForward {
    pub(super) fn load(loader: &Loader<'_>) -> Option<Self> {
        let (block, input) = match loader.spec.experts() {
            None => {
                let [gate, up, down] = [Role::Gate, Role::Up, Role::Down].map(|role| loader.weight(role));
                (Block::Dense(loader.kernels.expert(Gated { gate, up, down })), Role::FeedForwardNorm)
            }
            Some(experts) => {
                let input = if experts.shared == Shared::Normed { Role::RoutedNorm } else { Role::FeedForwardNorm };
                (Block::Sparse(Box::new(Sparse::load(loader, experts))), input)
            }
        };
        Some(Self {
            input: Connection::load(loader, StreamRoles { norm: input, ..StreamRoles::FEED_FORWARD })?,
            block,
            output_norm: loader.output_norm(Role::FeedForwardOutputNorm),
            scale: loader.spec.scaled.then(|| loader.values(Role::LayerScale)[0]),
        })
    }

    fn sparse(&self) -> Option<&Sparse> {
        match &self.block {
            Block::Sparse(sparse) => Some(sparse),
            Block::Dense(_) => None,
        }
    }

    /// The router's logits. `normed` is the experts' input, if it has been computed.
    pub(super) fn scores(
        &self,
        kernels: &mut dyn DynKernels,
        residual: &DeviceRows,
        normed: Option<&DeviceRows>,
    ) -> DeviceRows {
        let sparse = self.sparse().expect("a layer with experts");
        let input = match (&sparse.router_norm, normed) {
            (None, Some(normed)) => normed.clone(),
            (None, None) => self.input.read(kernels, residual.clone()).input,
            (Some(own), _) => own.apply(kernels, residual),
        };
        sparse.router.apply(kernels, &input, &[])
    }

    /// The residual stream after the layer, with the input that the `next` connection computes from it.
    pub(super) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        stream: &Stream,
        experts: Option<ExpertResults<'_>>,
        adapted: &[AdaptedRows<'_>],
        next: &Connection,
    ) -> Stream {
        let mut output = match &self.block {
            Block::Dense(block) => every_row(kernels, &stream.input, block, adapted),
            Block::Sparse(sparse) => {
                sparse.joined(kernels, stream, experts.expect("a sparse layer is given its expert outputs"), adapted)
            }
        };
        if let Some(norm) = &self.output_norm {
            output = norm.apply(kernels, &output);
        }
        self.end(kernels, stream, output, next)
    }

    /// Adds the block's final `output` to the residual stream.
    fn end(&self, kernels: &mut dyn DynKernels, stream: &Stream, output: DeviceRows, next: &Connection) -> Stream {
        let sum = next.add_and_read(kernels, stream, output);
        let Some(scale) = self.scale else { return sum };
        let scaled = kernels.elementwise(sum.residual, Elementwise::Scale(scale));
        next.read(kernels, scaled)
    }
}

/// A gated block over every row of `x`.
fn every_row(
    kernels: &mut dyn DynKernels,
    x: &DeviceRows,
    block: &DeviceExpert,
    adapted: &[AdaptedRows<'_>],
) -> DeviceRows {
    let parts = block_rows(x.dims()[0], adapted);
    let (work, terms): (Vec<_>, Vec<_>) =
        parts.iter().map(|(rows, terms)| (DeviceWork { expert: block, rows }, *terms)).unzip();
    gated(kernels, x, &work, &terms)
}
