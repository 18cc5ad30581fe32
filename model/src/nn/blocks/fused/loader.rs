//! Copies a layer's weights to a device, by role.

use coel_kernels::{DeviceMatrix, DeviceRows, DeviceVector, DynKernels, low_rank::Term};
use coel_weights::{config::LayerSpec, layer_weights::LayerWeights, layout::Role, slices::Weight};

use super::Stream;
use crate::nn::scaling::Scaling;

const IN_LAYOUT: &str = "the layout has every tensor that the layer's spec implies";

/// An RMS norm.
pub(crate) struct Norm {
    pub(crate) weight: DeviceVector,
    pub(crate) eps: f32,
}

impl Norm {
    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows) -> DeviceRows {
        kernels.rms_norm(x, &self.weight, self.eps)
    }

    /// `a + b`, and its norm.
    pub(super) fn of_sum(&self, kernels: &mut dyn DynKernels, a: &DeviceRows, b: DeviceRows) -> Stream {
        kernels.add_norm(a, b, &self.weight, self.eps)
    }
}

pub(super) struct Projection {
    pub(super) matrix: DeviceMatrix,
    pub(super) bias: Option<DeviceVector>,
}

impl Projection {
    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows) -> DeviceRows {
        kernels.linear(x, &self.matrix, self.bias.as_ref())
    }
}

/// The outputs of [`project`], to be taken in the order of the projections.
pub(super) struct Projected(std::vec::IntoIter<DeviceRows>);

impl Projected {
    pub(super) fn take(&mut self) -> DeviceRows {
        self.0.next().expect("one output for each matrix")
    }
}

/// Several projections of the same rows, in one call.
pub(super) fn project<'a>(
    kernels: &mut dyn DynKernels,
    x: &DeviceRows,
    projections: impl IntoIterator<Item = &'a Projection>,
    terms: &[Term<'_>],
) -> Projected {
    let matrices: Vec<_> = projections.into_iter().map(|each| (&each.matrix, each.bias.as_ref())).collect();
    let outputs = match terms {
        [] => kernels.linears(x, &matrices),
        _ => kernels.adapted_linears(x, &matrices, terms),
    };
    Projected(outputs.into_iter())
}

pub(super) struct Loader<'a> {
    pub(super) kernels: &'a dyn DynKernels,
    pub(super) scaling: Scaling,
    pub(super) spec: &'a LayerSpec,
    pub(super) weights: &'a LayerWeights,
}

impl Loader<'_> {
    pub(super) fn weight(&self, role: Role) -> Weight {
        self.weights.matrix(role).expect(IN_LAYOUT)
    }

    pub(super) fn values(&self, role: Role) -> Vec<f32> {
        self.weights.vector(role).expect(IN_LAYOUT)
    }

    pub(super) fn matrix(&self, role: Role) -> DeviceMatrix {
        self.kernels.matrix(self.weight(role))
    }

    /// `None` if the layer has no such vector.
    pub(super) fn vector(&self, role: Role) -> Option<DeviceVector> {
        self.weights.vector(role).map(|values| self.kernels.vector(values))
    }

    /// With the `bias`, if the layer has it.
    pub(super) fn projection(&self, matrix: Role, bias: impl Into<Option<Role>>) -> Projection {
        Projection { matrix: self.matrix(matrix), bias: bias.into().and_then(|bias| self.vector(bias)) }
    }

    pub(super) fn norm(&self, role: Role, eps: f32) -> Norm {
        Norm { weight: self.kernels.vector(self.values(role)), eps }
    }

    /// A norm over the residual stream.
    pub(super) fn stream_norm(&self, role: Role) -> Norm {
        self.norm(role, self.scaling.residual_eps(self.spec.norm.eps))
    }

    /// A norm over a block's output, if the layer has such norms.
    pub(super) fn output_norm(&self, role: Role) -> Option<Norm> {
        self.spec.norm.outputs.then(|| self.norm(role, self.spec.norm.eps))
    }
}
