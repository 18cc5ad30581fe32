//! Predicts the shapes and types of an expert that is converted on load, without reading it.

use std::sync::Arc;

use crate::{
    config::{ExpertForm, ModelSpec},
    layout::{ExpertId, TensorSpec, expert_tensors},
    matrix::Matrix,
    memory::{Buffer, WeightBytes},
    packed::Encoding,
    slices::Weight,
    tensors::{Packing, Tensors},
};

/// Zero matrices with the shapes and types that [`expert`](super::expert) would return. Their pages are allocated
/// lazily. `None` unless `tensors` are exactly one valid expert in FP4, in int4 or in transposed floats without biases.
pub fn blank_expert(spec: &ModelSpec, id: ExpertId, tensors: &Tensors) -> Option<[Weight; 3]> {
    let list = expert_tensors(spec, id);
    let form = spec.storage().experts;
    let [gate, up, down] = match (form, &list[..]) {
        _ if tensors.iter().count() != list.len() => return None,
        (ExpertForm::Separate, [gate, up, down]) => [gate, up, down],
        (ExpertForm::TransposedHalves, [both, down]) => [both, both, down],
        _ => return None,
    };
    let blank = |TensorSpec { name, shape }: &TensorSpec, rows: usize, cols: usize| {
        let dtype = tensors.check(name, tensors.get(name)?, shape).ok()?;
        tensors.check_scales(name, None).ok()?;
        let packed =
            |encoding: Encoding| Matrix::packed(zeros(rows * encoding.row_bytes(cols)?)?, encoding, rows, cols);
        let matrix = match (form, tensors.packing(name)) {
            (ExpertForm::Separate, Some(packing @ (Packing::Fp4 | Packing::Int4))) => packed(packing.encoding()?),
            (ExpertForm::TransposedHalves, None) => Matrix::new(zeros(rows * cols * dtype.size())?, dtype, rows, cols),
            _ => None,
        };
        matrix.map(Weight::from)
    };
    let d = spec.hidden_size();
    let width = spec.moe_intermediate_size();
    Some([blank(gate, width, d)?, blank(up, width, d)?, blank(down, d, width)?])
}

fn zeros(bytes: usize) -> Option<WeightBytes> {
    WeightBytes::from(Arc::new(Buffer::new(bytes).ok()?)).slice(0..bytes)
}
