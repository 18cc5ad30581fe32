//! Groups of consecutive tokens: a [`Pool`] reduces each to one row, and an [`Indexer`] selects those to attend to.

use burn::tensor::backend::Backend;
use coel_kernels::side::Side;
use coel_weights::{
    config::{Indexer, Pool, Pooling},
    layout::{PoolRoles, Role},
};

use super::{Layer, Sequences};
use crate::{
    array::Array,
    ops::{self, HIDDEN},
};

impl<B: Backend> Layer<'_, B> {
    /// The groups that each of the normed rows `x` attends to. Queries are projected from `query_input`.
    pub(super) fn index(
        &self,
        spec: &Indexer,
        x: &Array<B>,
        query_input: &Array<B>,
        sequences: &mut dyn Sequences<B>,
    ) -> Vec<Vec<usize>> {
        let keys = self.pool(spec.keys, PoolRoles::INDEX, Side::IndexInputs, x, sequences);
        let q = self.norm(self.linear(query_input, Role::IndexQuery), Role::IndexQueryNorm);
        let q = self.rotate(q, spec.keys.width, &self.angles(sequences.coordinates(1)));
        // The constant factors of the score are omitted, since they do not change the ranking.
        let weights = self.has(Role::IndexWeights).then(|| self.linear(x, Role::IndexWeights));
        sequences.top_groups(q, weights, keys, spec.keys.block, spec.top_k)
    }

    /// A normed and rotated row for each group that one of the rows `x` completes, or `None` if none does.
    pub(super) fn pool(
        &self,
        spec: Pool,
        roles: PoolRoles,
        side: Side,
        x: &Array<B>,
        sequences: &mut dyn Sequences<B>,
    ) -> Option<Array<B>> {
        let count = if spec.pooling == Pooling::Mean { 1 } else { 2 };
        let mut inputs = self.ops.linears(x, &[roles.value, roles.gate][..count]);
        if spec.token_norm {
            let normed =
                self.ops.rms_norm(ops::centered(inputs[0].clone()), &self.vector(roles.norm), Pool::TOKEN_NORM_EPS);
            inputs[0] = normed + self.vector(Role::IndexPoolNormBias);
        }
        let mut pooled = match spec.span() {
            1 => inputs.swap_remove(0),
            _ => {
                let (inputs, groups) = sequences.group_rows(side, Array::cat(inputs, 1), spec.block, spec.span())?;
                self.reduce(spec, roles, inputs, &groups)
            }
        };
        if !spec.token_norm {
            pooled = self.norm(pooled, roles.norm);
        }
        Some(self.rotate(pooled, spec.width, &self.angles(sequences.coordinates(spec.block))))
    }

    /// Reduces the `inputs` of each of `groups` to one row.
    fn reduce(&self, spec: Pool, roles: PoolRoles, inputs: Array<B>, groups: &[usize]) -> Array<B> {
        let by_channel = |x: Array<B>| x.transpose_each(spec.span(), spec.width);
        let pooled = if spec.pooling == Pooling::Mean {
            by_channel(inputs).row_sums() / spec.block as f32
        } else {
            let width = spec.projected_width();
            let [mut values, mut logits] = [0..width, width..2 * width].map(|part| inputs.clone().slice(1, part));
            logits = logits.rows_of(spec.block * width) + self.vector(roles.bias);
            if spec.pooling == Pooling::Overlapping {
                // The first group has no previous one.
                let mask = groups.iter().flat_map(|group| [if *group == 0 { HIDDEN } else { 0.0 }, 0.0]).collect();
                logits = logits + Array::new(mask, [2 * groups.len(), 1], &inputs.device());
                [values, logits] = [values, logits].map(|x| overlapping_halves(spec, x, groups.len()));
            }
            (by_channel(values) * self.ops.softmax(by_channel(logits))).row_sums()
        };
        pooled.rows_of(spec.width)
    }
}

/// For each group, the first halves of the previous group's rows and then the second halves of its own.
fn overlapping_halves<B: Backend>(Pool { block, width, .. }: Pool, x: Array<B>, groups: usize) -> Array<B> {
    let x = x.reshape([groups, 2 * block, 2 * width]);
    let previous = x.clone().slice(1, 0..block).slice(2, 0..width);
    Array::cat(vec![previous, x.slice(1, block..2 * block).slice(2, width..2 * width)], 1)
}
