//! Recurrent mixers (gated DeltaNet, Kimi delta attention and Mamba-2), composed from the tuned kernels.

use coel_kernels::{
    DeviceCache, DeviceRows, DeviceVector, DynKernels,
    low_rank::AdaptedRows,
    recurrent::{self, Rule, StateSpan},
};
use coel_weights::{
    config::{self, Recurrence},
    layout::Role,
};

use super::{
    Sequences,
    loader::{Loader, Projection, project},
};
use crate::nn::journal::{self, Extended, Inputs};

/// The weights that differ by recurrence. Projections are in the kernel's argument order.
#[expect(clippy::large_enum_variant, reason = "the mixer is boxed")]
enum Kind {
    Delta([Projection; 4]),
    ChannelDelta {
        /// Query, key, value, gate, beta and decay. The gate and the decay have a low rank, so these are only their
        /// down projections.
        inputs: [Projection; 6],
        gate_up: Projection,
        decay_up: Projection,
        lower_bound: Option<f32>,
    },
    Mamba {
        inputs: [Projection; 3],
        convolution_bias: DeviceVector,
        skip: DeviceVector,
    },
}

impl Kind {
    fn load(loader: &Loader<'_>, recurrence: Recurrence) -> Option<Self> {
        let projection = |role| loader.projection(role, None);
        Some(match recurrence {
            Recurrence::Delta => {
                Self::Delta([Role::DeltaInput, Role::DeltaGate, Role::DeltaBeta, Role::DeltaAlpha].map(projection))
            }
            Recurrence::ChannelDelta { lower_bound, .. } => Self::ChannelDelta {
                inputs: [
                    Role::Query,
                    Role::Key,
                    Role::Value,
                    Role::DeltaGateDown,
                    Role::DeltaBeta,
                    Role::DeltaAlphaDown,
                ]
                .map(projection),
                gate_up: projection(Role::DeltaGate),
                decay_up: projection(Role::DeltaAlpha),
                lower_bound,
            },
            Recurrence::Mamba2 => Self::Mamba {
                inputs: [Role::DeltaInput, Role::DeltaGate, Role::DeltaAlpha].map(projection),
                convolution_bias: loader.vector(Role::ConvolutionBias)?,
                skip: loader.vector(Role::Skip)?,
            },
        })
    }

    fn project(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, adapted: &[AdaptedRows<'_>]) -> Inputs {
        match self {
            Self::Delta(inputs) => project(kernels, x, inputs, adapted).all(),
            Self::ChannelDelta { inputs, gate_up, decay_up, .. } => {
                let [q, k, v, gate_down, beta, alpha_down] = project(kernels, x, inputs, adapted).all();
                let gate = gate_up.apply(kernels, &gate_down, adapted);
                let alpha = decay_up.apply(kernels, &alpha_down, adapted);
                [kernels.join_columns([q, k, v]), gate, beta, alpha]
            }
            Self::Mamba { inputs, .. } => {
                let [qkv, gate, alpha] = project(kernels, x, inputs, adapted).all();
                // Mamba-2 has no projection for beta, so alpha takes its place too.
                [qkv, gate, alpha.clone(), alpha]
            }
        }
    }

    fn rule(&self) -> Rule<'_, DeviceVector> {
        match self {
            Self::Delta(_) => Rule::Delta,
            Self::ChannelDelta { lower_bound, .. } => Rule::ChannelDelta { lower_bound: *lower_bound },
            Self::Mamba { convolution_bias, skip, .. } => Rule::StateSpace { convolution_bias, skip },
        }
    }
}

pub(crate) struct DeltaNet {
    kind: Kind,
    /// In the kernel's argument order: the convolution, the decay rate, the decay bias and the norm.
    vectors: [DeviceVector; 4],
    output: Projection,
    eps: f32,
    tiled: bool,
    sigmoid_gate: bool,
}

impl DeltaNet {
    /// `None` if the layer lacks a vector that its recurrence needs.
    pub(super) fn load(loader: &Loader<'_>, spec: &config::DeltaNet) -> Option<Self> {
        let by_tap = loader.convolution(Role::Convolution, spec.conv_kernel);
        let [decay, bias, norm] = [Role::DecayRate, Role::DecayBias, Role::DeltaNorm].map(|role| loader.values(role));
        Some(Self {
            kind: Kind::load(loader, spec.recurrence)?,
            vectors: [by_tap, decay, bias, norm].map(|values| loader.kernels.vector(values)),
            output: loader.projection(Role::Output, None),
            eps: loader.spec.norm.eps,
            tiled: spec.tiled_values,
            sigmoid_gate: spec.sigmoid_gate,
        })
    }

    pub(super) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        x: &DeviceRows,
        of: Sequences<'_>,
    ) -> DeviceRows {
        let rows = self.kind.project(kernels, x, of.adapted);
        let Extended { inputs, spans, own_rows } = journal::extend(kernels, layer, rows, of.spans, of.journals);
        let mut mixed = self.recur(kernels, of.cache, of.slot, &spans, inputs);
        if let Some(own_rows) = own_rows {
            mixed = kernels.select(&mixed, &own_rows);
        }
        self.output.apply(kernels, &mixed, of.adapted)
    }

    /// Runs only the recurrence, without the input and output projections.
    pub(crate) fn recur(
        &self,
        kernels: &mut dyn DynKernels,
        cache: &mut DeviceCache,
        slot: usize,
        spans: &[StateSpan],
        inputs: Inputs,
    ) -> DeviceRows {
        let mut weights = recurrent::DeltaNet::new(self.vectors.each_ref(), self.eps, self.tiled);
        weights.sigmoid_gate = self.sigmoid_gate;
        weights.rule = self.kind.rule();
        kernels.delta_net(cache, slot, spans, inputs, weights)
    }
}
