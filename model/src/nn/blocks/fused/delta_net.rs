//! Gated DeltaNet, composed from the tuned kernels.

use coel_kernels::{
    DeviceCache, DeviceRows, DeviceVector, DynKernels,
    recurrent::{self, StateSpan},
};
use coel_weights::{config, layout::Role};

use super::{
    Sequences,
    loader::{Loader, Projection, project},
};
use crate::nn::journal::{self, Extended, Inputs};

pub(crate) struct DeltaNet {
    /// These projections and the vectors below are in the kernel's argument order.
    inputs: [Projection; 4],
    vectors: [DeviceVector; 4],
    output: Projection,
    eps: f32,
    tiled: bool,
    sigmoid_gate: bool,
}

impl DeltaNet {
    pub(super) fn load(loader: &Loader<'_>, spec: &config::DeltaNet) -> Self {
        let by_tap = loader.convolution(Role::Convolution, spec.conv_kernel);
        let [decay, bias, norm] = [Role::DecayRate, Role::DecayBias, Role::DeltaNorm].map(|role| loader.values(role));
        let inputs = [Role::DeltaInput, Role::DeltaGate, Role::DeltaBeta, Role::DeltaAlpha];
        Self {
            inputs: inputs.map(|role| loader.projection(role, None)),
            vectors: [by_tap, decay, bias, norm].map(|values| loader.kernels.vector(values)),
            output: loader.projection(Role::Output, None),
            eps: loader.spec.norm.eps,
            tiled: spec.tiled_values,
            sigmoid_gate: spec.sigmoid_gate,
        }
    }

    pub(super) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        layer: usize,
        x: &DeviceRows,
        of: Sequences<'_>,
    ) -> DeviceRows {
        let mut projected = project(kernels, x, &self.inputs, of.adapted);
        let rows = std::array::from_fn(|_| projected.take());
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
        kernels.delta_net(cache, slot, spans, inputs, weights)
    }
}
