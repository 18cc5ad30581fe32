//! Copies a layer's weights to a device, by role.

use coel_kernels::{
    DeviceMatrix, DeviceRows, DeviceVector, DynKernels, Gated,
    low_rank::{AdaptedRows, Term},
};
use coel_weights::{
    config::{LayerSpec, ModelSpec},
    layer_weights::LayerWeights,
    layout::Role,
    slices::Weight,
};

use crate::nn::{
    scaling::Scaling,
    shares::product::{MatrixCatalog, SharedMatrix, shared_linears},
};

const IN_LAYOUT: &str = "the layout has every tensor that the layer's spec implies";

/// An RMS norm.
pub(super) struct Norm {
    pub(super) weight: DeviceVector,
    pub(super) eps: f32,
}

impl Norm {
    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows) -> DeviceRows {
        kernels.rms_norm(x, &self.weight, self.eps)
    }

    /// Normalizes each chunk of `run` values separately, with weights that span the whole row.
    pub(super) fn of_runs(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, run: usize) -> DeviceRows {
        kernels.group_norm(x, &self.weight, run, self.eps)
    }

    /// Returns `a + b` before and after normalization.
    pub(super) fn of_sum(&self, kernels: &mut dyn DynKernels, a: &DeviceRows, b: DeviceRows) -> [DeviceRows; 2] {
        kernels.add_norm(a, b, &self.weight, self.eps)
    }
}

pub(super) struct Projection {
    pub(super) matrix: DeviceMatrix,
    pub(super) bias: Option<DeviceVector>,
    /// Selects this projection's LoRA terms.
    role: Role,
    shared: Option<SharedMatrix>,
}

impl Projection {
    pub(super) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        x: &DeviceRows,
        adapted: &[AdaptedRows<'_>],
    ) -> DeviceRows {
        project(kernels, x, [self], adapted).take()
    }
}

/// The outputs of [`project`], to be taken in the order of the projections.
pub(super) struct Projected(std::vec::IntoIter<DeviceRows>);

impl Projected {
    pub(super) fn take(&mut self) -> DeviceRows {
        self.0.next().expect("one output for each matrix")
    }

    pub(super) fn all<const N: usize>(mut self) -> [DeviceRows; N] {
        std::array::from_fn(|_| self.take())
    }
}

/// Several projections of the same rows, in one call.
pub(super) fn project<'a>(
    kernels: &mut dyn DynKernels,
    x: &DeviceRows,
    projections: impl IntoIterator<Item = &'a Projection>,
    adapted: &[AdaptedRows<'_>],
) -> Projected {
    let projections = Vec::from_iter(projections);
    let matrices = Vec::from_iter(projections.iter().map(|each| (&each.matrix, each.bias.as_ref())));
    let outputs = match &Term::of_roles(adapted, projections.iter().map(|each| each.role))[..] {
        [] => shared_linears(kernels, x, projections.iter().map(|each| each.shared.as_ref()))
            .unwrap_or_else(|| kernels.linears(x, &matrices)),
        terms => kernels.adapted_linears(x, &matrices, terms),
    };
    Projected(outputs.into_iter())
}

pub(super) struct Loader<'a> {
    pub(super) kernels: &'a dyn DynKernels,
    pub(super) scaling: Scaling,
    pub(super) model: &'a ModelSpec,
    pub(super) spec: &'a LayerSpec,
    pub(super) weights: &'a LayerWeights,
    /// Set if helpers may share the trunk's matmuls.
    pub(super) catalog: Option<&'a MatrixCatalog>,
}

impl Loader<'_> {
    pub(super) fn weight(&self, role: Role) -> Weight {
        self.weights.matrix(role).expect(IN_LAYOUT)
    }

    /// The dense block or the shared expert.
    pub(super) fn feed_forward(&self) -> Gated<Weight> {
        let [gate, up, down] = self.weights.feed_forward().expect(IN_LAYOUT);
        Gated { gate, up, down }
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

    /// Loads a projection, with its `bias` if the layer has one.
    pub(super) fn projection(&self, matrix: Role, bias: impl Into<Option<Role>>) -> Projection {
        self.projection_of(self.weight(matrix), bias.into().and_then(|bias| self.weights.vector(bias)), matrix)
    }

    /// `None` if the layer has no such matrix.
    pub(super) fn optional_projection(&self, role: Role) -> Option<Projection> {
        self.weights.matrix(role).map(|weight| self.projection_of(weight, None, role))
    }

    fn projection_of(&self, weight: Weight, bias: Option<Vec<f32>>, role: Role) -> Projection {
        let shared = self.catalog.and_then(|catalog| {
            let with_bias = bias.clone().map_or(Some(weight.clone()), |bias| weight.clone().with_bias(bias))?;
            Some(catalog.add(with_bias))
        });
        Projection {
            matrix: self.kernels.matrix(weight),
            bias: bias.map(|bias| self.kernels.vector(bias)),
            role,
            shared,
        }
    }

    /// A depthwise convolution's weights as `[taps, channels]`.
    pub(super) fn convolution(&self, role: Role, taps: usize) -> Vec<f32> {
        // They are stored as `[channels, taps]`, so transpose them.
        let by_channel = self.values(role);
        (0..taps).flat_map(|tap| by_channel.iter().copied().skip(tap).step_by(taps)).collect()
    }

    /// A norm without weights.
    pub(super) fn unit_norm(&self, width: usize) -> Norm {
        Norm { weight: self.kernels.vector(vec![1.0; width]), eps: self.spec.norm.eps }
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
