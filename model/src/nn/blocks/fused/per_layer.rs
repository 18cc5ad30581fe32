//! [Per-layer inputs](PerLayerInputs), composed from the tuned kernels.

use std::f32::consts::FRAC_1_SQRT_2;

use coel_kernels::{DeviceRows, DynKernels, elementwise::Elementwise};
use coel_weights::{config::PerLayerInputs, layout::Role};

use super::loader::{Loader, Norm, Projection};

/// Computes the inputs of all layers. The constant factors are folded into its norm and into `table_scale`.
pub(super) struct InputSource {
    projection: Projection,
    norm: Norm,
    table_scale: f32,
    /// Devices have no plain addition, so the sum is taken from this norm, whose own result is discarded.
    adder: Norm,
}

impl InputSource {
    pub(super) fn load(loader: &Loader<'_>, spec: PerLayerInputs) -> Self {
        let weight = loader.values(Role::PerLayerInputNorm).iter().map(|weight| weight * FRAC_1_SQRT_2).collect();
        // Dividing a norm's input by `sqrt(hidden_size)` is the same as multiplying its epsilon by `hidden_size`.
        let eps = loader.spec.norm.eps * loader.model.hidden_size() as f32;
        Self {
            projection: loader.projection(Role::PerLayerModelProjection, None),
            norm: Norm { weight: loader.kernels.vector(weight), eps },
            table_scale: (spec.width as f32 / 2.0).sqrt(),
            adder: loader.unit_norm(spec.total_width()),
        }
    }

    /// `[n, total_width]`, from the tokens' scaled `embeddings` and their rows of the table.
    pub(super) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        embeddings: &DeviceRows,
        table: &DeviceRows,
    ) -> DeviceRows {
        let projected = self.projection.apply(kernels, embeddings, &[]);
        let normed = self.norm.apply(kernels, &projected);
        let scaled = kernels.elementwise(table.clone(), Elementwise::Scale(self.table_scale));
        let [sum, _] = self.adder.of_sum(kernels, &normed, scaled);
        sum
    }
}

/// The block with which a layer reads its own input.
pub(super) struct InputBlock {
    spec: PerLayerInputs,
    gate: Projection,
    output: Projection,
    norm: Norm,
}

impl InputBlock {
    pub(super) fn load(loader: &Loader<'_>, spec: PerLayerInputs) -> Self {
        Self {
            spec,
            gate: loader.projection(Role::PerLayerGate, None),
            output: loader.projection(Role::PerLayerOutput, None),
            norm: loader.norm(Role::PerLayerOutputNorm, loader.spec.norm.eps),
        }
    }

    /// The rows to add to `residual`. `inputs` has those of all layers.
    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, residual: &DeviceRows, inputs: &DeviceRows) -> DeviceRows {
        let PerLayerInputs { width, index, .. } = self.spec;
        let own = kernels.columns(inputs, self.spec.total_width(), index * width, width);
        let gate = self.gate.apply(kernels, residual, &[]);
        let gated = kernels.gelu_gate(own, &gate);
        let output = self.output.apply(kernels, &gated, &[]);
        self.norm.apply(kernels, &output)
    }
}
