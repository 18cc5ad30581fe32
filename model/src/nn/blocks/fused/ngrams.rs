//! Adds n-gram embeddings to the residual streams, composed from the tuned kernels.

use coel_kernels::{DeviceRows, DeviceVector, DynKernels, side::Side};
use coel_weights::{config, layout::Role};

use super::{
    Sequences,
    loader::{Loader, Norm, Projection, project},
};

pub(super) struct Ngrams {
    /// The key and value projections.
    inputs: [Projection; 2],
    /// The norms of the keys, the streams and the convolution's input.
    norms: [Norm; 3],
    convolution: DeviceVector,
    dilation: usize,
}

impl Ngrams {
    pub(super) fn load(loader: &Loader<'_>, spec: &config::Ngrams) -> Self {
        let norms = [Role::NgramKeyNorm, Role::NgramQueryNorm, Role::NgramConvolutionNorm];
        Self {
            inputs: [Role::NgramKey, Role::NgramValue].map(|role| loader.projection(role, None)),
            norms: norms.map(|role| loader.norm(role, loader.spec.norm.eps)),
            convolution: loader.kernels.vector(loader.convolution(Role::NgramConvolution, spec.conv_kernel)),
            dilation: spec.order,
        }
    }

    /// Returns the new residual.
    pub(super) fn apply(
        &self,
        kernels: &mut dyn DynKernels,
        residual: &DeviceRows,
        of: &mut Sequences<'_>,
    ) -> DeviceRows {
        let [key_norm, query_norm, convolution_norm] = &self.norms;
        let mut projected = project(kernels, of.ngrams.expect("the layer's table has been read"), &self.inputs, &[]);
        let keys = projected.take();
        let value = projected.take();
        let d = value.dims()[1];
        let keys = key_norm.of_runs(kernels, &keys, d);
        let queries = query_norm.of_runs(kernels, residual, d);
        let gated = kernels.ngram_gate(&keys, &queries, &value);
        let normed = convolution_norm.of_runs(kernels, &gated, d);
        let side = of.sides.take(Side::NgramInputs);
        kernels.store_rows(side.cache, side.slot, &side.spans, &normed, None);
        kernels.add_convolution(residual, &gated, side.cache, side.slot, &side.spans, &self.convolution, self.dilation)
    }
}
