//! Operations on the heads of rows: rotary embedding, and a product with one matrix per head.

use coel_weights::{matrix::Matrix, slices::Weight};

use super::{
    activations::Quantized,
    isa::Isa,
    product::linears,
    threads::{Pool, Shares},
};
use crate::angles::Angles;

/// Rotary embedding of rows of `width` values. In each head of `head_dim` values, those from `first` on are rotated, two for each angle.
pub(super) fn rotate(values: &mut [f32], width: usize, head_dim: usize, first: usize, angles: &Angles) {
    for (row, values) in values.chunks_exact_mut(width).enumerate() {
        let (cos, sin) = angles.row(row);
        for head in values.chunks_exact_mut(head_dim) {
            let (low, high) = head[first..].split_at_mut(cos.len());
            for (((a, b), cos), sin) in low.iter_mut().zip(high).zip(cos).zip(sin) {
                (*a, *b) = (*a * cos - *b * sin, *b * cos + *a * sin);
            }
        }
    }
}

/// `x [n, heads * in] -> [n, heads * out]` with the stacked `matrix [heads * out, in]`. Each head is one worker's.
pub(super) fn head_linear(pool: &mut Pool, isa: Isa, x: &[f32], matrix: &Matrix, heads: usize) -> Vec<f32> {
    let (inputs, outputs) = (matrix.cols(), matrix.rows() / heads);
    let n = x.len() / (heads * inputs);
    assert!(x.len() == n * heads * inputs && matrix.rows() == heads * outputs);
    let mut out = vec![0.0; n * matrix.rows()];
    let shares = Shares::of(&mut out);
    pool.each(heads, 1, |_, head| {
        let weight = Weight::Exact(matrix.row_range(head * outputs..(head + 1) * outputs).expect("inside"));
        let x = x.chunks_exact(inputs).skip(head).step_by(heads).collect::<Vec<_>>().concat();
        let products = linears(&mut Pool::new(1), isa, &mut Quantized::default(), &x, &[(&weight, None)], &[]);
        for (row, values) in products[0].chunks_exact(outputs).enumerate() {
            // SAFETY: only this piece writes the head's columns.
            unsafe { shares.part((row * heads + head) * outputs, outputs) }.copy_from_slice(values);
        }
    });
    out
}
