//! Conversions between layer specs and the flat [`ModelConfig`].
//!
//! A `ModelConfig` has one set of attention sizes for all layers. They are taken from the first layer with
//! grouped-query attention, so they do not describe other mixers or layers with other head sizes.

use super::{
    Attention, CacheKind, Experts, FeedForward, LayerSpec, Mixer, ModelConfig, RopeScaling, Rotary, RotaryScaling,
    Router, common::Common, families::Description, sparse::SparsePattern,
};

/// Flattens a family's description of a model into a [`ModelConfig`].
pub(super) fn config(common: &Common, Description { layers, pattern, storage, .. }: &Description) -> ModelConfig {
    let attention = layers.iter().find_map(LayerSpec::attention).unwrap_or(&common.attention);
    let experts = layers.iter().find_map(LayerSpec::experts);
    let indices = |is: fn(&LayerSpec) -> bool| (0..layers.len()).filter(|index| is(&layers[*index])).collect();
    let (mlp_only_layers, decoder_sparse_step) = match pattern {
        Some(SparsePattern { mlp_only_layers, decoder_sparse_step }) => (mlp_only_layers.clone(), *decoder_sparse_step),
        None => (indices(|layer| layer.experts().is_none()), 1),
    };
    let is_complete = common.family.is_architecture() && !storage.interleaved_rotary;
    ModelConfig {
        architecture: common.family.definition().view,
        vocab_size: common.vocab_size,
        hidden_size: common.hidden_size,
        num_hidden_layers: layers.len(),
        num_attention_heads: attention.heads,
        num_key_value_heads: attention.kv_heads,
        head_dim: attention.head_dim,
        max_position_embeddings: common.context,
        // NaN marks a view that omits part of its model.
        rms_norm_eps: if is_complete { common.rms_norm_eps } else { f32::NAN },
        rope_theta: attention.rotary.theta,
        rope_scaling: match attention.rotary.scaling {
            RotaryScaling::Standard(scaling) => scaling,
            _ => RopeScaling::None,
        },
        sliding_window: layers.iter().find_map(|layer| layer.cache.window()),
        sliding_layers: indices(|layer| layer.cache.window().is_some()),
        qkv_bias: attention.qkv_bias,
        o_bias: attention.o_bias,
        qk_norm: attention.qk_norm,
        clip_qkv: attention.clip_qkv,
        tie_word_embeddings: common.tie_word_embeddings,
        num_experts: experts.map_or(0, |experts| experts.count),
        num_experts_per_tok: experts.map_or(0, |experts| experts.router.top_k),
        moe_intermediate_size: experts.map_or(0, |experts| experts.width),
        shared_expert_intermediate_size: experts.and_then(|experts| experts.shared_width),
        norm_topk_prob: experts.is_some_and(|experts| experts.router.normalize),
        intermediate_size: layers.iter().find_map(|layer| match layer.feed_forward {
            FeedForward::Dense { width } => Some(width),
            FeedForward::Sparse(_) | FeedForward::None => None,
        }),
        mlp_only_layers,
        decoder_sparse_step,
        eos_token_id: common.eos_token_id.clone(),
        dtype: common.dtype,
    }
}

impl ModelConfig {
    /// The spec of `layer`, as far as a flat config can describe it.
    pub(crate) fn layer_spec(&self, layer: usize) -> LayerSpec {
        let attention = Attention {
            qkv_bias: self.qkv_bias,
            o_bias: self.o_bias,
            qk_norm: self.qk_norm,
            clip_qkv: self.clip_qkv,
            ..Attention::new(self.num_attention_heads, self.num_key_value_heads, self.head_dim, self.rotary())
        };
        let router = Router::softmax(self.num_experts_per_tok, self.norm_topk_prob);
        let feed_forward = match self.intermediate_size.filter(|_| !self.is_sparse(layer)) {
            Some(width) => FeedForward::Dense { width },
            None => FeedForward::Sparse(Experts {
                shared_width: self.shared_expert_intermediate_size,
                ..Experts::new(self.num_experts, self.moe_intermediate_size, router)
            }),
        };
        let cache = self.window(layer).map_or(CacheKind::Full, CacheKind::Window);
        LayerSpec::new(self.rms_norm_eps, Mixer::Attention(attention), feed_forward, cache)
    }

    /// The rotary embedding, as far as a flat config can describe it.
    pub fn rotary(&self) -> Rotary {
        Rotary { theta: self.rope_theta, scaling: RotaryScaling::Standard(self.rope_scaling) }
    }
}
