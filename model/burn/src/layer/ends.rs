//! Embedding scaling before the first layer, and the output head after the last.

use burn::tensor::backend::Backend;
use coel_weights::{
    config::ModelSpec,
    layout::{Role, StreamRoles},
};

use super::{IN_LAYOUT, Operations, streams::Connection};
use crate::array::Array;

/// The residual stream for rows of the embedding table.
pub fn embed<B: Backend>(spec: &ModelSpec, rows: Array<B>) -> Array<B> {
    let rows = rows * spec.multipliers().map_or(1.0, |m| m.embedding_multiplier);
    if let Some(inputs) = spec.per_layer_inputs() {
        let shape = [rows.dims::<2>()[0], inputs.total_width()];
        let placeholder = Array::<B>::new(vec![0.0; shape[0] * shape[1]], shape, &rows.device());
        return Array::cat(vec![rows, placeholder], 1);
    }
    Array::cat(vec![rows; spec.streams().map_or(1, |streams| streams.count)], 1)
}

/// Logits from the residual stream after the last layer. `ops` has the [head's tensors](super::Parameters::of_head).
pub fn logits<B: Backend>(spec: &ModelSpec, ops: &dyn Operations<B>, residual: Array<B>) -> Array<B> {
    let norm_eps = spec.rms_norm_eps();
    let residual = if spec.per_layer_inputs().is_some() { residual.slice(1, 0..spec.hidden_size()) } else { residual };
    let x = match spec.streams() {
        Some(streams) => Connection { ops, streams, roles: StreamRoles::MIXER, norm_eps }.read(residual),
        None => ops.rms_norm(residual, &ops.vector(Role::InputNorm).expect(IN_LAYOUT), norm_eps),
    };
    let logits = ops.linear(&x, Role::Output) / spec.multipliers().map_or(1.0, |m| m.logits_scaling);
    match spec.logit_softcap() {
        // `logits * 0.0` turns an infinite logit into NaN, which `tanh` alone would hide.
        Some(cap) => (logits.clone() / cap).tanh() * cap + logits * 0.0,
        None => logits,
    }
}
