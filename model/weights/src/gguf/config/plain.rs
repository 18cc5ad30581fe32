//! Architectures with the same grouped-query attention in every layer.

use serde_json::{Value, json};

use super::{Config, SettingError, Source};

/// Llama and Mistral, or Mixtral if the file has experts.
pub(super) fn llama(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.set(source.attention()?);
    if source.keys.count("expert_count")?.unwrap_or(0) == 0 {
        config.family("LlamaForCausalLM", "llama");
        config.set(json!({"attention_bias": source.has_qkv_bias()}));
    } else {
        config.family("MixtralForCausalLM", "mixtral");
        config.set(source.experts("num_local_experts")?);
    }
    Ok(())
}

pub(super) fn qwen2(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("Qwen2ForCausalLM", "qwen2");
    config.set(source.attention()?);
    Ok(())
}

pub(super) fn qwen3(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("Qwen3ForCausalLM", "qwen3");
    config.set(source.attention()?);
    config.set(json!({"attention_bias": source.has_qkv_bias()}));
    Ok(())
}

pub(super) fn qwen2_moe(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("Qwen2MoeForCausalLM", "qwen2_moe");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "qkv_bias": source.has_qkv_bias(),
        "moe_intermediate_size": source.expert_width()?,
        "shared_expert_intermediate_size": source.shared_width()?,
        "norm_topk_prob": source.normalizes(false)?,
        "mlp_only_layers": source.dense_layers(),
    }));
    Ok(())
}

pub(super) fn qwen3_moe(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("Qwen3MoeForCausalLM", "qwen3_moe");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "moe_intermediate_size": source.expert_width()?,
        "norm_topk_prob": source.normalizes(true)?,
        "mlp_only_layers": source.dense_layers(),
    }));
    Ok(())
}

/// Text has the same position on all three rotary axes, so `rope.dimension_sections` has no effect.
pub(super) fn qwen3_vl_moe(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    qwen3_moe(source, config)?;
    config.family("Qwen3VLMoeForConditionalGeneration", "qwen3_vl_moe_text");
    Ok(())
}

pub(super) fn olmoe(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("OlmoeForCausalLM", "olmoe");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "clip_qkv": source.keys.nonzero("attention.clamp_kqv")?,
        "norm_topk_prob": source.normalizes(false)?,
    }));
    Ok(())
}

pub(super) fn granite_moe(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("GraniteMoeForCausalLM", "granitemoe");
    config.set(source.attention()?);
    config.set(source.experts("num_local_experts")?);
    config.set(granite_multipliers(source)?);
    Ok(())
}

/// The keys that all Granite models have: their multipliers and `attention_bias`.
pub(super) fn granite_multipliers(source: &Source) -> Result<Value, SettingError> {
    let keys = &source.keys;
    Ok(json!({
        "attention_bias": source.has_qkv_bias(),
        "embedding_multiplier": keys.nonzero("embedding_scale")?.unwrap_or(1.0),
        "attention_multiplier": keys.nonzero("attention.scale")?.unwrap_or(1.0 / (source.head_dim as f64).sqrt()),
        "residual_multiplier": keys.nonzero("residual_scale")?.unwrap_or(1.0),
        "logits_scaling": keys.nonzero("logit_scale")?.unwrap_or(1.0),
    }))
}

pub(super) fn hy_v3(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    let keys = &source.keys;
    if keys.count("expert_gating_func")?.is_some_and(|function| function != 0) && !source.has_sigmoid_router()? {
        return Err(SettingError::RouterNotSigmoid { key: keys.name("expert_gating_func") });
    }
    let dense = source.dense_layers();
    let kind = |layer: usize| if dense.contains(&layer) { "dense" } else { "sparse" };
    let types: Vec<_> = (0..source.layers).map(kind).collect();
    let width = source.expert_width()?;
    config.family("HYV3ForCausalLM", "hy_v3");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "mlp_layer_types": types,
        "moe_intermediate_size": width,
        "num_shared_experts": source.shared_width()? / width.max(1),
        "route_norm": source.normalizes(false)?,
        "router_scaling_factor": keys.nonzero("expert_weights_scale")?.unwrap_or(1.0),
    }));
    Ok(())
}

pub(super) fn minimax_m2(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    if !source.has_sigmoid_router()? {
        return Err(SettingError::RouterNotSigmoid { key: source.keys.name("expert_gating_func") });
    }
    config.family("MiniMaxM2ForCausalLM", "minimax_m2");
    config.set(source.attention_with_factor()?);
    config.set(source.experts("num_local_experts")?);
    config.set(json!({"intermediate_size": source.expert_width()?}));
    Ok(())
}
