//! The feed-forward half of a layer on the tuned kernels: a dense block, or a router and shared expert.

use std::borrow::Cow;

use coel_kernels::{
    DeviceExpert, DeviceMatrix, DeviceRows, DeviceVector, DeviceWork, DynKernels, Gated, cpu::rows::RowPool,
    elementwise::Elementwise, low_rank::AdaptedRows, math,
};
use coel_weights::{
    config::{self, Experts, Shared},
    layout::{Role, StreamRoles},
};

use super::{
    ExpertResults, Stream,
    connection::Connection,
    loader::{Loader, Norm, Projection},
    per_layer::InputBlock,
};
use crate::nn::{
    adapter::block_rows,
    blocks::gated,
    shares::product::{SharedMatrix, shared_block},
};

pub(super) mod on_device;

pub(crate) struct FeedForward {
    /// Computes the input of the dense block, or of the routed experts.
    pub(super) input: Connection,
    block: Block,
    output_norm: Option<Norm>,
    per_layer: Option<Box<InputBlock>>,
    /// Multiplies the residual stream at the end of the layer.
    scale: Option<f32>,
}

enum Block {
    Dense(DeviceExpert, Option<Box<Gated<SharedMatrix>>>),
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
    /// The projections into and out of the routed experts' latent space, if they have one.
    latent: Option<[Projection; 2]>,
}

/// The expert that every row passes through.
pub(crate) struct SharedExpert {
    pub(crate) expert: DeviceExpert,
    /// The size of its weights.
    pub(crate) bytes: u64,
    /// Set if it does not read the routed experts' input.
    input_norm: Option<Norm>,
    join: Join,
}

/// The combination of the shared expert's output with the routed sum. See [`Shared`].
enum Join {
    /// The shared output is scaled by a sigmoid gate, whose weights are this `[1, d]` matrix.
    Gated(DeviceMatrix),
    Added,
    Normed {
        output: Norm,
        routed: Norm,
    },
}

impl SharedExpert {
    fn load(loader: &Loader<'_>, experts: &Experts) -> Self {
        let norm = |role| loader.norm(role, loader.spec.norm.eps);
        let join = match experts.shared {
            Shared::Gated => Join::Gated(loader.matrix(Role::SharedGate)),
            Shared::Normed => {
                Join::Normed { output: norm(Role::SharedOutputNorm), routed: norm(Role::RoutedOutputNorm) }
            }
            _ => Join::Added,
        };
        let has_own_input = experts.shared == Shared::Normed || experts.latent_width.is_some();
        let input_norm = has_own_input.then(|| loader.stream_norm(Role::FeedForwardNorm));
        let block = loader.feed_forward();
        let bytes = block.each().iter().map(|weight| weight.bytes() as u64).sum();
        Self { expert: loader.kernels.expert(block), bytes, input_norm, join }
    }

    /// Whether the shared expert has the same input as the routed experts, so that one kernel call can compute both.
    pub(crate) fn shares_input(&self) -> bool {
        self.input_norm.is_none()
    }

    /// Computes the shared expert's output for every row.
    pub(crate) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        Stream { residual, input: x, .. }: &Stream,
        adapted: &[AdaptedRows<'_>],
    ) -> DeviceRows {
        let own = self.input_norm.as_ref().map(|norm| norm.apply(kernels, residual));
        every_row(kernels, own.as_ref().unwrap_or(x), &self.expert, adapted)
    }
}

impl Sparse {
    fn load(loader: &Loader<'_>, experts: &Experts) -> Self {
        let router_norm = match experts.shared {
            Shared::Normed => Some(Role::RouterNorm),
            _ => experts.latent_width.map(|_| Role::FeedForwardNorm),
        };
        Self {
            spec: experts.router.clone(),
            router_norm: router_norm.map(|role| loader.stream_norm(role)),
            router: loader.projection(Role::Router, Role::RouterBias),
            selection_bias: loader.vector(Role::SelectionBias),
            expert_scales: loader.vector(Role::ExpertScales),
            shared: experts.shared_width.map(|_| SharedExpert::load(loader, experts)),
            latent: experts
                .latent_width
                .map(|_| [Role::RoutedDown, Role::RoutedUp].map(|role| loader.projection(role, None))),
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
        let mut sum = experts.routed;
        let mut d = x.dims()[1];
        if let Some([_, up]) = &self.latent {
            let narrow = kernels.upload(sum, d);
            let wide = up.apply(kernels, &narrow, adapted);
            d = wide.dims()[1];
            sum = kernels.download(wide);
        }
        let Some(shared) = &self.shared else { return kernels.upload(sum, d) };
        let shared_output = experts.shared.map(Cow::Borrowed).unwrap_or_else(|| {
            let rows = shared.apply(kernels, stream, adapted);
            Cow::Owned(kernels.download(rows))
        });
        match &shared.join {
            Join::Gated(gate_weights) => {
                let gate_logits = kernels.linear(x, gate_weights, None);
                let gate_logits = kernels.download(gate_logits);
                RowPool::of(kernels).update(&mut sum, d, |row, sum| {
                    let gate = math::sigmoid(gate_logits[row]);
                    sum.iter_mut().zip(&shared_output[row * d..]).for_each(|(sum, value)| *sum += value * gate);
                });
            }
            Join::Added => RowPool::of(kernels).update(&mut sum, d, |row, sum| {
                sum.iter_mut().zip(&shared_output[row * d..]).for_each(|(sum, value)| *sum += value);
            }),
            Join::Normed { output: shared_norm, routed: routed_norm } => {
                let shared_output = kernels.upload(shared_output.into_owned(), d);
                let sum = kernels.upload(sum, d);
                let shared_output = shared_norm.apply(kernels, &shared_output);
                let sum = routed_norm.apply(kernels, &sum);
                // Devices have no plain addition, so use the fused add and norm, and discard the normalized rows.
                let [joined, _] = routed_norm.of_sum(kernels, &shared_output, sum);
                return joined;
            }
        }
        kernels.upload(sum, d)
    }
}

impl FeedForward {
    pub(super) fn load(loader: &Loader<'_>) -> Option<Self> {
        let (block, input_norm) = match loader.spec.experts() {
            None => {
                let block = loader.feed_forward();
                let shared = loader.catalog.map(|catalog| Box::new(block.map(|weight| catalog.add(weight.clone()))));
                (Block::Dense(loader.kernels.expert(block), shared), Role::FeedForwardNorm)
            }
            Some(experts) => {
                let input_norm =
                    if experts.shared == Shared::Normed { Role::RoutedNorm } else { Role::FeedForwardNorm };
                (Block::Sparse(Box::new(Sparse::load(loader, experts))), input_norm)
            }
        };
        Some(Self {
            input: Connection::load(loader, StreamRoles { norm: input_norm, ..StreamRoles::FEED_FORWARD }),
            block,
            output_norm: loader.output_norm(Role::FeedForwardOutputNorm),
            per_layer: loader.spec.per_layer.map(|spec| Box::new(InputBlock::load(loader, spec))),
            scale: loader.spec.scaled.then(|| loader.values(Role::LayerScale)[0]),
        })
    }

    fn sparse(&self) -> Option<&Sparse> {
        match &self.block {
            Block::Sparse(sparse) => Some(sparse),
            Block::Dense(..) => None,
        }
    }

    /// Projects the stream's input into the routed experts' latent space, if they have one.
    pub(super) fn narrow(&self, kernels: &mut dyn DynKernels, stream: Stream, adapted: &[AdaptedRows<'_>]) -> Stream {
        match self.sparse().and_then(|sparse| sparse.latent.as_ref()) {
            Some([down, _]) => Stream { input: down.apply(kernels, &stream.input, adapted), ..stream },
            None => stream,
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
            Block::Dense(block, shared) => {
                let is_adapted = adapted.iter().any(|(_, pairs)| pairs.block.is_some());
                let shared = shared.as_ref().filter(|_| !is_adapted);
                let output = shared.and_then(|shared| shared_block(kernels, &stream.input, shared));
                output.unwrap_or_else(|| every_row(kernels, &stream.input, block, adapted))
            }
            Block::Sparse(sparse) => {
                sparse.joined(kernels, stream, experts.expect("a sparse layer is given its expert outputs"), adapted)
            }
        };
        if let Some(norm) = &self.output_norm {
            output = norm.apply(kernels, &output);
        }
        self.end(kernels, stream, output, next)
    }

    /// Adds the block's final `output` to the residual stream, and then the output for the layer's own input, if any.
    fn end(&self, kernels: &mut dyn DynKernels, stream: &Stream, output: DeviceRows, next: &Connection) -> Stream {
        let mut sum = next.add_and_read(kernels, stream, output);
        if let Some(block) = &self.per_layer {
            let inputs = stream.per_layer.as_ref().expect("the first layer computes the per-layer inputs");
            let output = block.apply(kernels, &sum.residual, inputs);
            sum = next.add_and_read(kernels, &sum, output);
        }
        let Some(scale) = self.scale else { return sum };
        let scaled = kernels.elementwise(sum.residual, Elementwise::Scale(scale));
        Stream { per_layer: sum.per_layer, ..next.read(kernels, scaled) }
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
