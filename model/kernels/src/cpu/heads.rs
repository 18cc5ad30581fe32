//! Per-head operations: rotary embedding, and matmul with one matrix per head.

use std::ops::Range;

use coel_weights::{isa::Isa, matrix::Matrix, slices::Weight};

use super::{
    activations::Quantized,
    primitives::rms_norm,
    product::{band_rows, linears},
    threads::{Pool, Shares},
};
use crate::{angles::Angles, rotation::Rotation};

/// A head with at least this many weights is split across all threads. Smaller heads are numerous, so each goes to one
/// worker.
const LARGE_HEAD: usize = 1 << 20;

/// Applies rotary embedding to row `row`. In each head of `head_dim` values, the rotated part starts at index `first`.
pub(super) fn rotate(row: usize, values: &mut [f32], head_dim: usize, first: usize, angles: &Angles) {
    for head in values.chunks_exact_mut(head_dim) {
        let (low, high) = head[first..].split_at_mut(angles.half());
        turn(low.iter_mut().zip(high), angles.row(row), 1.0);
    }
}

/// Applies `how` to the heads of row `row`.
pub(super) fn rotate_row(isa: Isa, row: usize, values: &mut [f32], how: &Rotation<'_, Vec<f32>>) {
    let angles = how.angles.row(row);
    let sign = if how.inverse { -1.0 } else { 1.0 };
    let mut copy = Vec::new();
    for head in values.chunks_exact_mut(how.head_dim) {
        if let Some(weight) = how.norm {
            head.clone_into(&mut copy);
            rms_norm(isa, &copy, weight, how.eps, head);
        }
        let rotated = &mut head[how.first..][..2 * how.angles.half()];
        if how.interleaved {
            turn(rotated.as_chunks_mut().0.iter_mut().map(|[a, b]| (a, b)), angles, sign);
        } else {
            let (low, high) = rotated.split_at_mut(how.angles.half());
            turn(low.iter_mut().zip(high), angles, sign);
        }
    }
}

/// Rotates each pair by its angle. A `sign` of -1 rotates backwards.
#[inline(always)]
fn turn<'a>(pairs: impl Iterator<Item = (&'a mut f32, &'a mut f32)>, (cos, sin): (&[f32], &[f32]), sign: f32) {
    for (((a, b), cos), sin) in pairs.zip(cos).zip(sin) {
        let sin = sign * sin;
        let rotated_a = *a * cos - *b * sin;
        *b = *b * cos + *a * sin;
        *a = rotated_a;
    }
}

/// `x [n, heads * in] -> [n, heads * out]` with the stacked `matrix [heads * out, in]`.
pub(super) fn head_linear(pool: &mut Pool, isa: Isa, x: &[f32], matrix: &Matrix, heads: usize) -> Vec<f32> {
    let inputs = matrix.cols();
    let outputs = matrix.rows() / heads;
    let n = x.len() / (heads * inputs);
    assert!(x.len() == n * heads * inputs && matrix.rows() == heads * outputs);
    let mut out = Box::<[f32]>::new_uninit_slice(n * matrix.rows());
    // SAFETY: the pieces only write.
    let shares = unsafe { Shares::uninit(&mut out[..]) };
    let product = |pool: &mut Pool, head: usize, rows: Range<usize>| {
        let weight =
            Weight::Exact(matrix.row_range(head * outputs..(head + 1) * outputs).expect("a head's rows are in range"));
        let x = Vec::from_iter(rows.clone().map(|row| &x[(row * heads + head) * inputs..][..inputs])).concat();
        let products = linears(pool, isa, &mut Quantized::default(), &x, &[(&weight, None)], &[]);
        for (row, values) in rows.zip(products[0].chunks_exact(outputs)) {
            // SAFETY: only this piece writes the head's columns of these rows.
            unsafe { shares.write((row * heads + head) * outputs, values) };
        }
    };
    if inputs * outputs >= LARGE_HEAD {
        (0..heads).for_each(|head| product(pool, head, 0..n));
    } else {
        // A piece is one head for a band of rows, and runs on a single thread.
        let band = band_rows(n, heads, pool.threads());
        let bands = n.div_ceil(band);
        pool.each(heads * bands, 1, |_, piece| {
            let head = piece / bands;
            let first = piece % bands * band;
            product(&mut Pool::new(1), head, first..n.min(first + band));
        });
    }
    // SAFETY: the pieces have written every head of every row.
    unsafe { out.assume_init() }.into_vec()
}
