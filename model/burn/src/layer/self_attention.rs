//! Grouped-query attention, latent attention and compressed attention.

use std::ops::Range;

use burn::tensor::backend::Backend;
use coel_kernels::internal::Side;
use coel_weights::{
    config::{Attention, CompressedAttention, LatentAttention},
    internal::PoolRoles,
    layout::Role,
};

use super::{Attend, GroupKeys, Groups, Layer, Sequences};
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    /// Grouped-query attention for the normed rows `x`.
    pub(super) fn attend(&self, spec: &Attention, x: &Array<B>, sequences: &mut dyn Sequences<B>) -> Array<B> {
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
        let ([q, k, v], angles) = (qkv, self.angles(sequences.coordinates(1)));
        let [q, k] = [q, k].map(|x| self.rotate(x, spec.head_dim, &angles));

        let scale = self.multipliers.map_or((spec.head_dim as f32).sqrt().recip(), |m| m.attention_multiplier);
        let (window, sinks) = (self.spec.cache.window(), self.ops.vector(Role::Sinks));
        let groups = spec.indexer.map(|indexer| Groups {
            ratio: indexer.keys.block,
            chosen: Some(self.index(&indexer, x, x, sequences)),
            keys: GroupKeys::Positions,
        });
        let mut attended =
            sequences.attend(q, k, Some(v), Attend { window, sinks, groups, ..Attend::new(spec.head_dim, scale) });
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
        let rotate = |x| self.ops.rotate(x, spec.rope_dim, &angles);

        let down = self.linear(x, Role::KeyValueDown);
        let latent = norm(down.clone().slice(1, 0..spec.kv_rank), Role::LatentNorm);
        let row = Array::cat(vec![latent, rotate(down.slice(1, spec.kv_rank..spec.row_width()))], 1);

        let q = match spec.query_rank {
            Some(_) => self.linear(&norm(self.linear(x, Role::QueryDown), Role::QueryNorm), Role::Query),
            None => self.linear(x, Role::Query),
        };
        let of_heads = |part: Range<usize>| {
            q.clone().rows_of(spec.head_dim()).slice(1, part.clone()).rows_of(spec.heads * part.len())
        };
        let absorbed = self.ops.head_linear(&of_heads(0..spec.nope_dim), Role::KeyUp).rows_of(spec.kv_rank);
        let rotated = rotate(of_heads(spec.nope_dim..spec.head_dim())).rows_of(spec.rope_dim);
        let q = Array::cat(vec![absorbed, rotated], 1).rows_of(spec.heads * spec.row_width());

        let how = Attend { value_dim: spec.kv_rank, ..Attend::new(spec.row_width(), spec.score_scale) };
        self.linear(&self.ops.head_linear(&sequences.attend(q, row, None, how), Role::ValueUp), Role::Output)
    }

    /// Attention over a window and over pooled groups, in which one row is the key and the value of all heads.
    pub(super) fn attend_compressed(
        &self,
        spec: &CompressedAttention,
        x: &Array<B>,
        sequences: &mut dyn Sequences<B>,
    ) -> Array<B> {
        let (head_dim, angles) = (spec.head_dim, self.angles(sequences.coordinates(1)));
        let query_input = self.norm(self.linear(x, Role::QueryDown), Role::QueryNorm);
        let groups = spec.pool.map(|pool| Groups {
            ratio: pool.block,
            chosen: spec.indexer.map(|indexer| self.index(&indexer, x, &query_input, sequences)),
            keys: GroupKeys::Pooled(self.pool(pool, (PoolRoles::ATTENDED, Side::CompressorInputs), x, sequences)),
        });
        let q = ops::rms(self.linear(&query_input, Role::Query), head_dim, self.spec.norm.eps);
        let row = self.norm(self.linear(x, Role::KeyValueDown), Role::LatentNorm);
        let [q, row] = [q, row].map(|x| self.rotate(x, head_dim, &angles));

        let (window, sinks) = (Some(spec.window), self.ops.vector(Role::Sinks));
        let how = Attend { window, sinks, groups, ..Attend::new(head_dim, (head_dim as f32).sqrt().recip()) };
        let mixed = self.unrotate(sequences.attend(q, row, None, how), head_dim, &angles);
        self.linear(&self.ops.head_linear(&mixed, Role::OutputDown), Role::Output)
    }
}
