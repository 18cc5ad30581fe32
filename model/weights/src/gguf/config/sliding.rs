//! Architectures that alternate between sliding-window and full attention.

use serde_json::json;

use super::{Config, SettingError, Source, layer_types};
use crate::gguf::{header::ROPE_FREQS, keys::rotary_factor, table::TensorError};

pub(super) fn flint(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    const ROPE_PATTERN: &str = "attention.rope_pattern";
    let Source { keys, table, layers, .. } = source;
    if !source.has_sigmoid_router()? {
        return Err(SettingError::RouterNotSigmoid { key: keys.name("expert_gating_func") });
    }
    if keys.nonzero("expert_weights_scale")?.is_some_and(|scale| scale != 1.0) {
        return Err(SettingError::UnsupportedKey { key: keys.name("expert_weights_scale") });
    }
    let has_rope = keys.per_layer(ROPE_PATTERN, *layers)?.ok_or_else(|| keys.missing(ROPE_PATTERN))?;
    let without_rope: Vec<_> = (0..*layers).filter(|layer| has_rope[*layer] == 0).collect();
    config.family("FlintForCausalLM", "flint");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "sliding_window": keys.size("attention.sliding_window")?,
        "layer_types": layer_types(&source.sliding(4)?, "sliding_attention"),
        "no_rope_layer_indices": without_rope,
        "moe_intermediate_size": source.expert_width()?,
        "shared_expert_intermediate_size": source.shared_width()?,
        "norm_topk_prob": source.normalizes(true)?,
        "router_expert_bias": table.any_layer_has("exp_probs_b.bias"),
        "mlp_only_layers": source.dense_layers(),
    }));
    Ok(())
}

pub(super) fn gpt_oss(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("GptOssForCausalLM", "gpt_oss");
    config.set(source.attention()?);
    config.set(source.experts("num_local_experts")?);
    config.set(json!({
        "intermediate_size": source.expert_width()?,
        "attention_bias": source.has_qkv_bias(),
        "sliding_window": source.keys.size("attention.sliding_window")?,
        "layer_types": layer_types(&source.sliding(2)?, "sliding_attention"),
        "swiglu_limit": source.keys.nonzero("swiglu_clamp")?.unwrap_or(7.0),
    }));
    Ok(())
}

pub(super) fn gemma4(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    const KV_HEADS: &str = "attention.head_count_kv";
    let Source { keys, table, layers, .. } = source;
    let sliding = source.sliding(6)?;
    let kv_heads = keys.per_layer(KV_HEADS, *layers)?.unwrap_or_else(|| vec![source.heads; *layers]);
    let common_kv_heads = |slides: bool| {
        let of_kind = kv_heads.iter().zip(&sliding).filter(|(_, sliding)| **sliding == slides);
        keys.common(KV_HEADS, of_kind.map(|(heads, _)| *heads))
    };
    let sliding_kv_heads = common_kv_heads(true)?;
    let full_kv_heads = common_kv_heads(false)?;
    let has = |layer: usize, tensor: &str| table.has(&format!("blk.{layer}.{tensor}.weight"));
    let lacks_values = |layer: usize| !sliding[layer] && has(layer, "attn_k") && !has(layer, "attn_v");
    // The divisors are 1 for the rotated pairs, and huge for the rest.
    let divisors = table.rope_freqs(source.head_dim / 2)?;
    let divisors = divisors.ok_or_else(|| TensorError::Missing { name: ROPE_FREQS.to_owned() })?;
    let rotated_pairs = divisors.iter().take_while(|divisor| **divisor == 1.0).count();
    if divisors[rotated_pairs..].iter().any(|divisor| *divisor < 1e20) {
        return Err(SettingError::RopeNotProportional);
    }
    config.family("Gemma4ForCausalLM", "gemma4_text");
    config.set(json!({
        "hidden_activation": "gelu_pytorch_tanh",
        "attention_bias": source.has_qkv_bias(),
        "head_dim": keys.size("attention.key_length_swa")?,
        "global_head_dim": source.head_dim,
        "num_key_value_heads": sliding_kv_heads.or(full_kv_heads),
        "num_global_key_value_heads": full_kv_heads.or(sliding_kv_heads),
        "attention_k_eq_v": (0..*layers).any(lacks_values),
        "sliding_window": keys.size("attention.sliding_window")?,
        "layer_types": layer_types(&sliding, "sliding_attention"),
        "rope_parameters": {
            "full_attention": {
                "rope_type": "proportional",
                "partial_rotary_factor": rotary_factor(2 * rotated_pairs, source.head_dim),
                "rope_theta": source.theta()?,
            },
            "sliding_attention": {"rope_type": "default", "rope_theta": keys.float("rope.freq_base_swa")?.unwrap_or(10_000.0)},
        },
        "final_logit_softcapping": keys.nonzero("final_logit_softcapping")?,
        "num_kv_shared_layers": keys.count("attention.shared_kv_layers")?.unwrap_or(0),
        "hidden_size_per_layer_input": keys.count("embedding_length_per_layer_input")?.unwrap_or(0),
        "enable_moe_block": false,
    }));
    let widths = keys.per_layer("feed_forward_length", *layers)?.unwrap_or_default();
    if widths.first() != widths.last() {
        config.set(json!({"use_double_wide_mlp": true}));
    }
    if keys.count("expert_count")?.unwrap_or(0) > 0 {
        config.set(json!({
            "enable_moe_block": true,
            "num_experts": keys.size("expert_count")?,
            "top_k_experts": keys.size("expert_used_count")?,
            "moe_intermediate_size": source.expert_width()?,
        }));
    }
    Ok(())
}
