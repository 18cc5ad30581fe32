//! A layer's matrices in transformers' layout, whatever the checkpoint stores. Adapters target these, so that one
//! adapter fits both the safetensors and the GGUF files of a model.

use super::arrangement::arrangement;
use crate::{
    config::{DeltaNet, ModelSpec, Storage},
    layout::{Role, TensorSpec, layer_tensors, layer_tensors_as},
};

/// The rows and columns of the transformers matrix `module` that make up the executor's matrix `role`.
pub struct Cut {
    pub module: Role,
    pub role: Role,
    /// In the executor's order; `None` for all.
    pub rows: Option<Vec<usize>>,
    pub columns: Option<Vec<usize>>,
}

/// The storage conventions of transformers for the layer's projections.
fn storage(spec: &ModelSpec, layer: usize) -> Storage {
    let stored = spec.storage();
    // Only GGUF files interleave the rows of ordinary attention, or fuse a delta net's rates without its input.
    let interleaved_rotary = stored.interleaved_rotary && spec.layers()[layer].latent().is_some();
    Storage { interleaved_rotary, fused_delta_input: stored.fused_delta_rates, ..stored }
}

/// The matrices of a layer, except those of its routed experts. Panics if the model has no such layer.
pub fn modules(spec: &ModelSpec, layer: usize) -> Vec<(Role, TensorSpec)> {
    let mut tensors = layer_tensors_as(spec, layer, storage(spec, layer));
    tensors.retain(|(_, tensor)| tensor.shape.len() == 2);
    tensors
}

/// Maps each of the [`modules`] to the executor's matrices.
pub fn cuts(spec: &ModelSpec, layer: usize) -> Vec<Cut> {
    let layer_spec = &spec.layers()[layer];
    let arranged = arrangement(layer_spec, storage(spec, layer)).into_iter();
    let mut cuts: Vec<_> =
        arranged.map(|(module, role, rows)| Cut { module, role, rows: Some(rows), columns: None }).collect();
    for (role, _) in modules(spec, layer) {
        if cuts.iter().all(|cut| cut.module != role) {
            cuts.push(Cut { module: role, role, rows: None, columns: None });
        }
    }
    if let Some(net) = layer_spec.delta_net().filter(|net| net.tiled_values) {
        cuts.iter_mut().for_each(|cut| cut.tile(net));
    }
    cuts
}

impl Cut {
    /// Puts the value heads in the order of [`DeltaNet::tiled_values`].
    fn tile(&mut self, net: &DeltaNet) {
        // The axis that has the value heads, the index at which they start, and the width of one.
        let (side, first, width) = match self.role {
            Role::DeltaInput => (&mut self.rows, 2 * net.key_width(), net.value_dim),
            Role::DeltaGate => (&mut self.rows, 0, net.value_dim),
            Role::DeltaBeta | Role::DeltaAlpha => (&mut self.rows, 0, 1),
            Role::Output => (&mut self.columns, 0, net.value_dim),
            _ => return,
        };
        let values_per_key = net.value_heads / net.key_heads;
        let heads = (0..net.value_heads).map(|head| net.key_head(head) * values_per_key + head / net.key_heads);
        let order = (0..first).chain(heads.flat_map(|head| first + head * width..first + (head + 1) * width));
        *side = Some(order.map(|at| side.as_ref().map_or(at, |side| side[at])).collect());
    }
}

/// An upper bound on the weights in the rearranged copies that [`LayerWeights::read`](super::LayerWeights::read) makes.
pub fn rearranged_weights(spec: &ModelSpec, layer: usize) -> u64 {
    let arranged = arrangement(&spec.layers()[layer], spec.storage());
    // `KeyValueUp` takes three copies, because its key rows are selected, widened and transposed.
    let copies =
        |role| if role == Role::KeyValueUp { 3 } else { u64::from(arranged.iter().any(|(from, ..)| *from == role)) };
    let weights = |tensor: TensorSpec| tensor.shape.iter().map(|size| *size as u64).product::<u64>();
    layer_tensors(spec, layer).into_iter().map(|(role, tensor)| copies(role) * weights(tensor)).sum()
}
