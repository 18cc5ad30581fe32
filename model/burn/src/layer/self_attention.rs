//! The mixers that keep pages: grouped-query attention and latent attention.

use burn::tensor::backend::Backend;
use coel_kernels::{
    angles::{Angles, Rotary},
    kv::Span,
    low_rank::{AdaptedRows, Term},
};
use coel_weights::{
    config::{self, LatentAttention},
    layout::Role,
};

use super::{IN_LAYOUT, Layer};
use crate::{array::Array, attention::Attention, ops, pages::Pages};

impl<B: Backend> Layer<'_, B> {
    /// Grouped-query attention for the normed rows `x` of `spans`. Keys and values are layer `slot` of `cache`.
    pub(crate) fn attend(
        &self,
        spec: &config::Attention,
        x: &Array<B>,
        (cache, slot): (&mut Pages<B>, usize),
        spans: &[Span<'_>],
        adapted: &[AdaptedRows<'_>],
    ) -> Array<B> {
        const ROLES: [[Role; 2]; 3] =
            [[Role::Query, Role::QueryBias], [Role::Key, Role::KeyBias], [Role::Value, Role::ValueBias]];
        let (platform, eps) = (self.platform, self.spec.norm.eps);
        let terms = Term::all(adapted, |pairs| pairs.qkv.each_ref().map(Option::as_ref));
        let count = if spec.value_from_key { 2 } else { 3 };
        let projected = platform.map(count, &|index| self.affine(x, ROLES[index], &terms, index));
        let [q, k, mut v] = [0, 1, count - 1].map(|index| projected[index].clone());
        drop(projected);
        if spec.value_norm {
            v = ops::rms(v, spec.head_dim, eps);
        }
        let vector = |role| self.weights.vectors.get(&role);
        let norms = vector(Role::QueryNorm).zip(vector(Role::KeyNorm)).map(Into::into);
        let rotary = Rotary { norms, eps, clip: spec.clip_qkv, angles: &self.angles(&spec.rotary, spans) };
        let [q, k, v] = ops::position([q, k, v], spec.head_dim, &rotary);

        cache.write(platform, slot, spans, vec![k, v]);
        let scale = self.multipliers.map_or((spec.head_dim as f32).sqrt().recip(), |m| m.attention_multiplier);
        let (window, sinks) = (self.spec.cache.window(), vector(Role::Sinks));
        let mut attended = Attention { window, sinks, ..Attention::new(platform, cache, slot, scale) }.apply(q, spans);
        if spec.output_gate {
            attended = attended * self.linear(x, Role::AttentionGate).sigmoid();
        }
        let terms = Term::all(adapted, |pairs| [pairs.output.as_ref()]);
        self.affine(&attended, [Role::Output, Role::OutputBias], &terms, 0)
    }

    /// Like [`attend`](Self::attend), for latent attention in its absorbed form.
    pub(crate) fn attend_latent(
        &self,
        spec: &LatentAttention,
        x: &Array<B>,
        (cache, slot): (&mut Pages<B>, usize),
        spans: &[Span<'_>],
    ) -> Array<B> {
        let (platform, angles) = (self.platform, self.angles(&spec.rotary, spans));
        let norm = |x, role| ops::rms_norm(x, &self.vector(role), spec.norm_eps);
        let rotate = |x| ops::rotate_heads(x, spec.rope_dim, &angles);

        let down = self.linear(x, Role::KeyValueDown);
        let latent = norm(down.clone().slice(1, 0..spec.kv_rank), Role::LatentNorm);
        let row = Array::cat(vec![latent, rotate(down.slice(1, spec.kv_rank..spec.row_width()))], 1);
        cache.write(platform, slot, spans, vec![row]);

        let q = match spec.query_rank {
            Some(_) => self.linear(&norm(self.linear(x, Role::QueryDown), Role::QueryNorm), Role::Query),
            None => self.linear(x, Role::Query),
        };
        let [key_up, value_up] =
            [Role::KeyUp, Role::ValueUp].map(|role| self.weights.heads.get(&role).expect(IN_LAYOUT));
        let absorb = |head: usize| {
            let (start, end) = (head * spec.head_dim(), (head + 1) * spec.head_dim());
            let [nope, rope] =
                [start..start + spec.nope_dim, start + spec.nope_dim..end].map(|x| q.clone().slice(1, x));
            Array::cat(vec![ops::linear(platform, &nope, &key_up[head], None), rotate(rope)], 1)
        };
        let q = Array::cat(platform.map(spec.heads, &absorb), 1);
        let attention =
            Attention { value_dim: spec.kv_rank, ..Attention::new(platform, cache, slot, spec.score_scale) };
        let mixed = attention.apply(q, spans);
        let expand = |head: usize| {
            let mixed = mixed.clone().slice(1, head * spec.kv_rank..(head + 1) * spec.kv_rank);
            ops::linear(platform, &mixed, &value_up[head], None)
        };
        self.linear(&Array::cat(platform.map(spec.heads, &expand), 1), Role::Output)
    }

    fn angles(&self, rotary: &config::Rotary, spans: &[Span<'_>]) -> Angles {
        let positions = spans.iter().flat_map(|span| span.past..span.past + span.rows);
        ops::angles(&self.weights.frequencies, rotary, positions)
    }
}
