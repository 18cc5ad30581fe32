//! Matmuls on plain values, for the parts of a matmul that several machines share.
//!
//! Their outputs have the bits of the same columns of `linears`, and of the hidden rows inside `experts`.

use coel_weights::slices::Weight;

use super::{
    CpuKernels,
    feed_forward::apply_activation,
    product::{self, linears},
};

impl CpuKernels {
    /// Whether the kernels round the input of `weight` to int8.
    pub fn reads_int8(weight: &Weight) -> bool {
        product::reads_int8(weight)
    }

    /// Multiplies `x [n, cols]` by each of `weights` and adds that weight's own bias, giving `[n, rows]` each.
    pub fn multiply_rows(&mut self, x: &[f32], weights: &[Weight]) -> Vec<Vec<f32>> {
        let matrices = Vec::from_iter(weights.iter().map(|weight| (weight, weight.bias())));
        linears(&mut self.pool, self.isa, &mut self.quantized, x, &matrices, &[])
    }

    /// The activated hidden rows of a feed-forward block, `[n, rows]`. The `gate` of an ungated block has no rows.
    pub fn hidden_rows(&mut self, x: &[f32], gate: Weight, up: Weight) -> Vec<f32> {
        let activation = gate.activation();
        let weights = if gate.rows() == 0 { vec![up] } else { vec![gate, up] };
        let mut outputs = self.multiply_rows(x, &weights);
        let ups = outputs.pop().expect("one output for each matrix");
        let mut gates = outputs.pop().unwrap_or_else(|| vec![0.0; ups.len()]);
        apply_activation(self.isa, activation, &mut gates, &ups);
        gates
    }
}
