//! [Per-layer inputs](PerLayerInputs), which follow the residual in each row.

use std::f32::consts::FRAC_1_SQRT_2;

use burn::tensor::backend::Backend;
use coel_weights::{config::PerLayerInputs, layout::Role, matrix::Activation};

use super::Layer;
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    /// Splits rows into the residual and the per-layer inputs, if the model has them.
    pub(super) fn split_inputs(&self, rows: Array<B>) -> (Array<B>, Option<Array<B>>) {
        let Some(spec) = self.spec.per_layer else { return (rows, None) };
        let [_, width] = rows.dims();
        let hidden = width - spec.total_width();
        (rows.clone().slice(1, 0..hidden), Some(rows.slice(1, hidden..width)))
    }

    /// The inputs of all layers, from the tokens' scaled `embeddings` and their rows of the `table`.
    pub(super) fn compute_inputs(&self, spec: PerLayerInputs, embeddings: &Array<B>, table: Array<B>) -> Array<B> {
        let [_, hidden] = embeddings.dims();
        let projected = self.linear(embeddings, Role::PerLayerModelProjection) / (hidden as f32).sqrt();
        (self.norm(projected, Role::PerLayerInputNorm) + table * (spec.width as f32).sqrt()) * FRAC_1_SQRT_2
    }

    /// Adds the output for this layer's own part of `inputs` to the residual.
    pub(super) fn add_input(&self, spec: PerLayerInputs, residual: Array<B>, inputs: Array<B>) -> Array<B> {
        let own = inputs.slice(1, spec.index * spec.width..(spec.index + 1) * spec.width);
        let gated = ops::activate(Activation::GeluTanh, self.linear(&residual, Role::PerLayerGate), own);
        self.norm(self.linear(&gated, Role::PerLayerOutput), Role::PerLayerOutputNorm) + residual
    }
}

/// The inverse of [`Layer::split_inputs`].
pub(super) fn join_inputs<B: Backend>(residual: Array<B>, inputs: Option<Array<B>>) -> Array<B> {
    match inputs {
        Some(inputs) => Array::cat(vec![residual, inputs], 1),
        None => residual,
    }
}
