//! Grouped-query attention, latent attention and compressed attention.

use std::ops::Range;

use burn::tensor::backend::Backend;
use coel_kernels::side::Side;
use coel_weights::{
    config::{Attention, CompressedAttention, LatentAttention},
    layout::{PoolRoles, Role},
};

use super::{Attend, GroupKeys, Groups, Layer, Sequences};
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    /// Grouped-query attention for the normed rows `x`.
    pub(super) fn attend(&self, spec: &Attention, x: &Array<B>, sequences: &mut dyn Sequences<B>) -> Array<B> {
        let scale = self.multipliers.map_or((spec.head_dim as f32).sqrt().recip(), |m| m.attention_multiplier);
        let window = self.spec.cache.window();
        let sinks = self.ops.vector(Role::Sinks);
        let how = Attend { window, sinks, ..Attend::new(spec.head_dim, scale) };
        let angles = self.angles(sequences.coordinates(1));
        if spec.kv_from.is_some() {
            let q = self.rotate(self.norm(self.linear(x, Role::Query), Role::QueryNorm), spec.head_dim, &angles);
            return self.linear(&sequences.attend_cached(q, how), Role::Output);
        }

        let count = if spec.value_from_key { 2 } else { 3 };
        let projected = self.ops.linears(x, &[Role::Query, Role::Key, Role::Value][..count]);
        let [q, k, mut v] = [0, 1, count - 1].map(|index| projected[index].clone());
        drop(projected);
        if spec.value_norm {
            v = ops::rms(v, spec.head_dim, self.spec.norm.eps);
        }
        let mut qkv = [self.norm(q, Role::QueryNorm), self.norm(k, Role::KeyNorm), v];
        if let Some(limit) = spec.clip_qkv {
            qkv = qkv.map(|x| x.clamp(-limit, limit));
        }
        let [q, k, v] = qkv;
        let [q, k] = [q, k].map(|x| self.rotate(x, spec.head_dim, &angles));

        let groups = spec.indexer.map(|indexer| Groups {
            ratio: indexer.keys.block,
            chosen: Some(self.index(&indexer, x, x, sequences)),
            keys: GroupKeys::Positions,
        });
        let mut attended = sequences.attend(q, k, Some(v), Attend { groups, ..how });
        if spec.output_gate {
            attended = attended * self.linear(x, Role::AttentionGate).sigmoid();
        }
        self.linear(&attended, Role::Output)
    }

    /// Latent attention in its absorbed form.
    pub(super) fn attend_latent(
        &self,
        spec: &LatentAttention,
        x: &Array<B>,
        sequences: &mut dyn Sequences<B>,
    ) -> Array<B> {
        let angles = self.angles(sequences.coordinates(1));
        let norm = |x, role| self.ops.rms_norm(x, &self.vector(role), spec.norm_eps);
        // Appends the rotated `part` of each head of `source` to that head's row of `latent`.
        let with_rotated = |latent: Array<B>, source: Array<B>, part: Range<usize>| {
            if part.is_empty() {
                return latent;
            }
            let rotated = self.rotate(of_heads(source, part.end, part), spec.rope_dim, &angles);
            Array::cat(vec![latent, rotated.rows_of(spec.rope_dim)], 1)
        };

        let down = self.linear(x, Role::KeyValueDown);
        let latent = norm(down.clone().slice(1, 0..spec.kv_rank), Role::LatentNorm);
        let row = with_rotated(latent, down, spec.kv_rank..spec.row_width());

        let query_input = match spec.query_rank {
            Some(_) => norm(self.linear(x, Role::QueryDown), Role::QueryNorm),
            None => x.clone(),
        };
        if let Some(indexer) = &spec.indexer {
            *sequences.selection() = self.index(indexer, x, &query_input, sequences);
        }
        let groups = self.selector.map(|indexer| Groups {
            ratio: indexer.keys.block,
            chosen: Some(sequences.selection().clone()),
            keys: GroupKeys::Positions,
        });

        let q = self.linear(&query_input, Role::Query);
        let absorbed = self.ops.head_linear(&of_heads(q.clone(), spec.head_dim(), 0..spec.nope_dim), Role::KeyUp);
        let q = with_rotated(absorbed.rows_of(spec.kv_rank), q, spec.nope_dim..spec.head_dim());
        let mut q = q.rows_of(spec.heads * spec.row_width());
        if let Some(scale) = spec.query_scale {
            let factors: Vec<f32> = sequences.coordinates(1).into_iter().map(|at| scale.at(at.time())).collect();
            let shape = [factors.len(), 1];
            q = q * Array::<B>::new(factors, shape, &x.device());
        }

        let how = Attend { value_dim: spec.kv_rank, groups, ..Attend::new(spec.row_width(), spec.score_scale) };
        let attended = sequences.attend(q, row, None, how);
        self.linear(&self.ops.head_linear(&attended, Role::ValueUp), Role::Output)
    }

    /// Attention over a window and over pooled groups, in which one row is the key and the value of all heads.
    pub(super) fn attend_compressed(
        &self,
        spec: &CompressedAttention,
        x: &Array<B>,
        sequences: &mut dyn Sequences<B>,
    ) -> Array<B> {
        let head_dim = spec.head_dim;
        let angles = self.angles(sequences.coordinates(1));
        let query_input = self.norm(self.linear(x, Role::QueryDown), Role::QueryNorm);
        let groups = spec.pool.map(|pool| Groups {
            ratio: pool.block,
            chosen: spec.indexer.map(|indexer| self.index(&indexer, x, &query_input, sequences)),
            keys: GroupKeys::Pooled(self.pool(pool, PoolRoles::ATTENDED, Side::CompressorInputs, x, sequences)),
        });
        let q = ops::rms(self.linear(&query_input, Role::Query), head_dim, self.spec.norm.eps);
        let row = self.norm(self.linear(x, Role::KeyValueDown), Role::LatentNorm);
        let [q, row] = [q, row].map(|x| self.rotate(x, head_dim, &angles));

        let window = Some(spec.window);
        let sinks = self.ops.vector(Role::Sinks);
        let how = Attend { window, sinks, groups, ..Attend::new(head_dim, (head_dim as f32).sqrt().recip()) };
        let mixed = self.unrotate(sequences.attend(q, row, None, how), head_dim, &angles);
        self.linear(&self.ops.head_linear(&mixed, Role::OutputDown), Role::Output)
    }
}

/// Keeps `part` of each head of a row.
fn of_heads<B: Backend>(x: Array<B>, head_dim: usize, part: Range<usize>) -> Array<B> {
    let width = x.dims::<2>()[1] / head_dim * part.len();
    x.rows_of(head_dim).slice(1, part).rows_of(width)
}
