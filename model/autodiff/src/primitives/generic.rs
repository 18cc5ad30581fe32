//! The primitives in burn's own operations, for any backend. burn differentiates them, apart from four custom
//! operations.

use std::{ops::Range, sync::Arc};

use burn::tensor::backend::Backend;
use coel_autodiff_cpu::attention::{Attention, heads::Mask};
use coel_burn::{
    array::Array,
    matrix::Matrix,
    ops,
    ops::{activate, rotate_heads},
    platform::Platform,
};
use coel_kernels::angles::Angles;
use coel_weights::{matrix::Activation, slices::Weight};

use super::{Direction, Lookup, Primitives, Product};
use crate::{
    frozen::{Frozen, Site},
    graph::{Updates, Var, constant, operation, unary, value},
    masking::Masking,
    routes::Routes,
};

/// Queries in a block of attention.
pub(crate) const QUERIES: usize = 256;
/// Added to masked attention scores.
const MASKED: f32 = -1e38;

pub(crate) struct Generic<B: Backend>(pub(crate) Arc<dyn Platform<B>>);

/// A matrix on the device, with an expert's bias and activation.
pub(crate) struct Uploaded<B: Backend> {
    matrix: Matrix<B>,
    bias: Option<Vec<f32>>,
    activation: Activation,
}

/// The softmax of each row. As a custom operation, it keeps only its result.
pub(crate) fn softmax<B: Backend>(x: Var<B>) -> Var<B> {
    let p = ops::softmax(value(&x));
    unary(&x, p.clone(), |d| (d.clone() - (d * p.clone()).row_sums()) * p)
}

/// Row `i` is row `rows[i]` of `x`, or zeros for `None`.
pub(crate) fn gather<B: Backend>(mut x: Array<B>, rows: &[Option<usize>]) -> Array<B> {
    let [count, width] = x.dims();
    if rows.contains(&None) {
        let zeros = Array::row(vec![0.0; width], &x.device());
        x = Array::cat(vec![x, zeros], 0);
    }
    x.rows(rows.iter().map(|row| row.unwrap_or(count)))
}

/// [`gather`] in a graph. No row is taken twice, so the gradient is another gather, not a scatter.
fn take<B: Backend>(x: &Var<B>, rows: impl IntoIterator<Item = Option<usize>>) -> Var<B> {
    let rows: Vec<_> = rows.into_iter().collect();
    let [count, _] = x.dims();
    unary(x, gather(value(x), &rows), move |d| gather(d, &inverse(rows, count)))
}

/// The inverse mapping: for each of `count` source rows, its index in `rows`.
fn inverse(rows: impl IntoIterator<Item = Option<usize>>, count: usize) -> Vec<Option<usize>> {
    let mut places = vec![None; count];
    for (place, row) in rows.into_iter().enumerate() {
        if let Some(row) = row {
            places[row] = Some(place);
        }
    }
    places
}

/// Reorders a matrix whose rows are `[outer, inner]` to `[inner, outer]`.
fn regroup<B: Backend>(x: Var<B>, outer: usize, inner: usize) -> Var<B> {
    take(&x, (0..outer * inner).map(|row| Some(row % outer * inner + row / outer)))
}

/// The platform's matmul over the last two of `D` dimensions. burn's own would round to TF32 on CUDA.
pub(crate) fn matmul<B: Backend, const D: usize>(
    platform: &Arc<dyn Platform<B>>,
    left: Var<B>,
    right: Var<B>,
) -> Var<B> {
    let platform = platform.clone();
    let a = value(&left);
    let b = value(&right);
    operation([&left, &right], platform.matmul(a.clone(), b.clone()), move |d, [for_left, for_right]| {
        let d_left = for_left.then(|| platform.matmul(d.clone(), b.swap(D - 2, D - 1)));
        let d_right = for_right.then(|| platform.matmul(a.swap(D - 2, D - 1), d));
        [d_left, d_right]
    })
}

impl<B: Backend> Generic<B> {
    fn constant<const D: usize>(&self, values: Vec<f32>, shape: [usize; D]) -> Var<B> {
        constant(Array::<B>::new(values, shape, self.0.device()))
    }

    /// Multiplies by one packed matrix of `site`, which is widened a tile at a time in both directions.
    fn frozen_matmul(&self, x: &Var<B>, frozen: &Frozen<Uploaded<B>>, site: Site, index: usize) -> Var<B> {
        let product = self.product();
        let matrices = frozen.get();
        let matrix = &matrices[&site][index];
        let mut y = product(matrix, value(x), Direction::Forward);
        if let Some(bias) = &matrix.bias {
            y = y + Array::row(bias.clone(), self.0.device());
        }
        let frozen = frozen.clone();
        unary(x, y, move |d| product(&frozen.get()[&site][index], d, Direction::Backward))
    }

    /// Attention from some `rows` of the batch, over the keys that any of them sees.
    fn attend_block(&self, [q, k, v]: &[Var<B>; 3], masking: &Masking, rows: Range<usize>) -> Var<B> {
        let Attention { heads, kv_heads, head_dim, scale, .. } = masking.shape;
        let Mask { rows, keys, visible } = masking.mask(rows);
        // Gathers `rows` of `x` head by head, and batches them by key head.
        let by_head = |x: &Var<B>, rows: &[usize], heads: usize| {
            let order = (0..heads).flat_map(|head| rows.iter().map(move |row| Some(row * heads + head)));
            // Consecutive query heads share a key head.
            take(&x.clone().rows_of(head_dim), order).reshape([kv_heads, heads / kv_heads * rows.len(), head_dim])
        };
        let q = by_head(q, &Vec::from_iter(rows.clone()), heads) * scale;
        let [k, v] = [k, v].map(|x| by_head(x, &keys, kv_heads));
        let mask = visible.iter().map(|visible| if *visible { 0.0 } else { MASKED }).collect();
        let scores =
            matmul::<B, 3>(&self.0, q, k.swap(1, 2)).rows_of(visible.len()) + self.constant(mask, [1, visible.len()]);
        let mut scores = scores.rows_of(keys.len());
        if !masking.sinks.is_empty() {
            let sinks = (0..heads * rows.len()).map(|row| masking.sinks[row / rows.len()]).collect();
            scores = Array::cat(vec![scores, self.constant(sinks, [heads * rows.len(), 1])], 1);
        }
        // The slice drops the column of the sinks, which take part only in the softmax.
        let weights =
            softmax(scores).slice(1, 0..keys.len()).reshape([kv_heads, heads / kv_heads * rows.len(), keys.len()]);
        let output_by_head = matmul::<B, 3>(&self.0, weights, v).rows_of(head_dim);
        regroup(output_by_head, heads, rows.len()).rows_of(heads * head_dim)
    }
}

impl<B: Backend> Primitives<B> for Generic<B> {
    type Matrix = Uploaded<B>;

    fn platform(&self) -> &Arc<dyn Platform<B>> {
        &self.0
    }

    fn matrix(&self, weight: Weight) -> Uploaded<B> {
        let bias = weight.bias().map(<[f32]>::to_vec);
        let activation = weight.activation();
        Uploaded { matrix: Matrix::new(&*self.0, weight), bias, activation }
    }

    fn norm(&self, x: Var<B>, weight: &Var<B>, eps: f32) -> Var<B> {
        ops::rms_norm(x, weight, eps)
    }

    fn rotate(&self, x: Var<B>, head_dim: usize, angles: &Angles) -> Var<B> {
        rotate_heads(x, head_dim, angles)
    }

    fn product(&self) -> Product<B, Uploaded<B>> {
        let platform = self.0.clone();
        Box::new(move |Uploaded { matrix, .. }, x, direction| match direction {
            Direction::Forward => ops::linear(&*platform, &x, matrix, None),
            Direction::Backward => matrix.backward(&*platform, &x),
        })
    }

    fn activate(&self, activation: Activation, gate: Var<B>, up: Var<B>) -> Var<B> {
        activate(activation, gate, up)
    }

    fn linear(&self, x: &Var<B>, frozen: &Frozen<Uploaded<B>>, site: Site, updates: &Lookup<'_, B>) -> Var<B> {
        let parts = (0..frozen.get()[&site].len()).map(|index| self.frozen_matmul(x, frozen, site, index));
        let y = Array::cat(parts.collect(), 1);
        let Updates { values, places } = updates(&[site]);
        let Some(place) = &places[0] else { return y };
        let [a_len, b_len] = place.sizes;
        let factor = |start: usize, len: usize| values.clone().slice(0, start..start + len).rows_of(len / place.rank);
        let a = factor(0, a_len);
        let bt = factor(a_len, b_len);
        let low = matmul::<B, 2>(&self.0, x.clone(), a.swap(0, 1)) * place.scale;
        y + matmul::<B, 2>(&self.0, low, bt)
    }

    fn attend(&self, qkv: [Var<B>; 3], masking: Masking) -> Var<B> {
        let rows = masking.layout.positions.len();
        let block = |first: usize| self.attend_block(&qkv, &masking, first..rows.min(first + QUERIES));
        Array::cat((0..rows).step_by(QUERIES).map(block).collect(), 0)
    }

    fn experts(
        &self,
        x: &Var<B>,
        gates: Var<B>,
        routes: Arc<Routes>,
        frozen: &Frozen<Uploaded<B>>,
        updates: &Lookup<'_, B>,
    ) -> Var<B> {
        let [count, _] = x.dims();
        // One row for each gate weight, so that `take` can pick single weights.
        let gates = gates.rows_of(1);
        let expert = |(index, rows): (u16, &[usize])| {
            let rows = rows.iter().copied().map(Some);
            let gate_up = self.linear(&take(x, rows.clone()), frozen, Site::GateUp(index), updates);
            let [_, width] = gate_up.dims();
            let activation = frozen.get()[&Site::GateUp(index)][0].activation;
            // Without a gate, both slices are the whole output.
            let hidden_width = if activation.is_gated() { width / 2 } else { width };
            let gate = gate_up.clone().slice(1, 0..hidden_width);
            let up = gate_up.slice(1, width - hidden_width..width);
            let hidden = activate(activation, gate, up);
            let output = self.linear(&hidden, frozen, Site::Down(index), updates);
            let weighted = output * take(&gates, routes.cells(index).map(Some));
            // Back to the rows of the batch, with zeros for those that did not choose this expert.
            take(&weighted, inverse(rows, count))
        };
        routes.used().map(expert).reduce(|sum, output| sum + output).expect("every row chooses an expert")
    }
}

/// Returns pooled memory to the device, which may also be serving.
impl<B: Backend> Drop for Generic<B> {
    fn drop(&mut self) {
        // A lost device panics here, and has no memory to return.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| B::memory_cleanup(self.0.device())));
    }
}
