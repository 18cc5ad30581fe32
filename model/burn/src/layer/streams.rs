//! Reads and writes of a residual with several streams (hyper-connections). [`Mixing`] has the formulas.

use std::ops::Range;

use burn::tensor::backend::Backend;
use coel_weights::{
    config::{Mixing, Streams},
    layout::{Role, StreamRoles},
};

use super::{IN_LAYOUT, Operations};
use crate::{array::Array, ops};

/// The parts of the projection in Sinkhorn mixing: the logits for reading, for writing, and for mixing the streams.
const READ_PART: usize = 0;
const WRITE_PART: usize = 1;
const CARRY_PART: usize = 2;

/// The connection between one block, or the head, and a residual of `[n, streams * hidden_size]`.
pub(super) struct Connection<'a, B: Backend> {
    pub(super) ops: &'a dyn Operations<B>,
    pub(super) streams: Streams,
    pub(super) roles: StreamRoles,
    pub(super) norm_eps: f32,
}

impl<B: Backend> Connection<'_, B> {
    /// The block's normed input, `[n, hidden_size]`.
    pub(super) fn read(&self, residual: Array<B>) -> Array<B> {
        let shape = self.shape(&residual);
        let [rows, count, hidden] = shape;
        match self.streams.mixing {
            Mixing::Gated { .. } => {
                let normed = self.norm_each(residual, self.roles.norm);
                let low_rank = ops::silu(self.ops.linear(&normed, self.roles.down) / count as f32);
                let gated = self.ops.linear(&low_rank, self.roles.up).sigmoid() * normed;
                let stream = |index: usize| gated.clone().slice(1, index * hidden..(index + 1) * hidden);
                (1..count).map(stream).fold(stream(0), |sum, term| sum + term) / count as f32
            }
            Mixing::Sinkhorn { eps, .. } => {
                let pre = self.logits(&self.project(&residual), READ_PART, 0..count).sigmoid() + eps;
                let sum = self.ops.matmul(pre.reshape([rows, 1, count]), residual.reshape(shape));
                self.ops.rms_norm(sum.rows_of(hidden), &self.vector(self.roles.norm), self.norm_eps)
            }
        }
    }

    /// Adds the block's `output` to the streams.
    pub(super) fn write(&self, residual: Array<B>, output: Array<B>) -> Array<B> {
        let shape = self.shape(&residual);
        let [rows, count, hidden] = shape;
        let (post, carried) = match self.streams.mixing {
            Mixing::Gated { .. } => {
                let normed = self.norm_each(residual.clone(), self.roles.norm);
                (self.ops.linear(&normed, self.roles.mix) / count as f32, residual.reshape(shape))
            }
            Mixing::Sinkhorn { iterations, eps } => {
                let projected = self.project(&residual);
                let logits = self.logits(&projected, CARRY_PART, 2 * count..(2 + count) * count);
                let mut carry = self.ops.softmax(logits.rows_of(count)) + eps;
                // Each step transposes, so columns and rows are normalized alternately. The result has a row for each
                // output stream.
                for _ in 1..2 * iterations {
                    carry = carry.transpose_each(count, count);
                    carry = carry.clone() / (carry.row_sums() + eps);
                }
                let carried = self.ops.matmul(carry.reshape([rows, count, count]), residual.reshape(shape));
                (self.logits(&projected, WRITE_PART, count..2 * count), carried)
            }
        };
        let post = (post.sigmoid() * 2.0).reshape([rows, count, 1]);
        (post * output.reshape([rows, 1, hidden]) + carried).rows_of(count * hidden)
    }

    /// The RMS norm of each stream, with a weight for every value of the row.
    pub(super) fn norm_each(&self, x: Array<B>, weight: Role) -> Array<B> {
        let [_, _, hidden] = self.shape(&x);
        ops::rms(x, hidden, self.norm_eps) * self.vector(weight)
    }

    /// `[n, streams, hidden_size]`
    pub(super) fn shape(&self, residual: &Array<B>) -> [usize; 3] {
        let [rows, width] = residual.dims();
        [rows, self.streams.count, width / self.streams.count]
    }

    /// `[a | b | c]` of Sinkhorn mixing.
    fn project(&self, residual: &Array<B>) -> Array<B> {
        let [_, width] = residual.dims();
        self.ops.linear(&ops::rms(residual.clone(), width, self.norm_eps), self.roles.mix)
    }

    /// One `part` of that projection, with its scale and bias.
    fn logits(&self, projected: &Array<B>, part: usize, columns: Range<usize>) -> Array<B> {
        let scale = self.vector(self.roles.scale).slice(1, part..part + 1);
        projected.clone().slice(1, columns.clone()) * scale + self.vector(self.roles.bias).slice(1, columns)
    }

    fn vector(&self, role: Role) -> Array<B> {
        self.ops.vector(role).expect(IN_LAYOUT)
    }
}
