//! DeepSeek's architectures, and those that share their router.

use serde_json::{Map, Value, json};

use super::{Config, SettingError, Source, layer_types};

/// DeepSeek-V3, Kimi K2 and GLM-4.7-Flash, which share one architecture.
pub(super) fn deepseek2(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    let keys = &source.keys;
    if keys.nonzero("attention.temperature_scale")?.is_some() {
        return Err(SettingError::UnsupportedKey { key: keys.name("attention.temperature_scale") });
    }
    // Older files lack the keys for expert groups, so recognize DeepSeek-V3 by its sizes.
    let is_v3 = (source.layers, source.hidden, keys.count("expert_count")?) == (61, 7168, Some(256));
    match keys.metadata.get_string("tokenizer.ggml.pre")? {
        Some("glm4") => config.family("Glm4MoeLiteForCausalLM", "glm4_moe_lite"),
        _ => config.family("DeepseekV3ForCausalLM", "deepseek_v3"),
    }
    config.set(grouped_experts(source, if is_v3 { [8, 4] } else { [1, 1] })?);
    config.set(latent_attention(source)?);
    Ok(())
}

/// Mistral Small 4. llama.cpp's converter drops `llama_4_scaling_beta`, so a file without
/// `attention.temperature_scale` gets transformers' default, which goes with YaRN.
pub(super) fn mistral4(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    const LENGTH: &str = "attention.temperature_length";
    const SOFTMAX: usize = 1;
    const DEFAULT_BETA: f64 = 0.1;
    let keys = &source.keys;
    if keys.count("expert_gating_func")?.is_some_and(|function| function > SOFTMAX) {
        return Err(SettingError::UnsupportedKey { key: keys.name("expert_gating_func") });
    }
    let mut attention = latent_attention(source)?;
    let rope = &mut attention["rope_parameters"];
    let default_beta = if rope["rope_type"] == "yarn" { DEFAULT_BETA } else { 0.0 };
    let beta = keys.float("attention.temperature_scale")?.unwrap_or(default_beta);
    if beta != 0.0 {
        // `config.json` has one key for this length and for the original context.
        let original = rope["original_max_position_embeddings"].as_u64();
        if keys.count(LENGTH)?.is_some_and(|length| Some(length as u64) != original) {
            return Err(SettingError::UnsupportedKey { key: keys.name(LENGTH) });
        }
        rope["llama_4_scaling_beta"] = json!(beta);
    }
    config.family("Mistral4ForCausalLM", "mistral4");
    config.set(experts_with_any_router(source, [1, 1])?);
    config.set(attention);
    Ok(())
}

fn latent_attention(source: &Source) -> Result<Value, SettingError> {
    let keys = &source.keys;
    // In files with a split `kv_b`, the plain keys hold the cached row's sizes, and the `_mla` keys the head sizes.
    let of_head = |key: &str| keys.count(&format!("{key}_mla"))?.map_or_else(|| keys.size(key), Ok);
    let rope_dim = keys.count("rope.dimension_count")?.ok_or_else(|| keys.missing("rope.dimension_count"))?;
    Ok(json!({
        "num_key_value_heads": source.heads,
        "q_lora_rank": keys.count("attention.q_lora_rank")?.filter(|rank| *rank > 0),
        "kv_lora_rank": keys.size("attention.kv_lora_rank")?,
        "qk_nope_head_dim": of_head("attention.key_length")?.saturating_sub(rope_dim),
        "qk_rope_head_dim": rope_dim,
        "v_head_dim": of_head("attention.value_length")?,
        "rope_interleave": true,
        "rope_parameters": source.rope(rope_dim)?,
    }))
}

pub(super) fn deepseek32(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    let keys = &source.keys;
    deepseek2(source, config)?;
    config.family("DeepseekV32ForCausalLM", "deepseek_v32");
    config.set(json!({
        "index_n_heads": keys.size("attention.indexer.head_count")?,
        "index_head_dim": keys.size("attention.indexer.key_length")?,
        "index_topk": keys.size("attention.indexer.top_k")?,
    }));
    Ok(())
}

pub(super) fn glm_dsa(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    let Source { keys, table, layers, .. } = source;
    deepseek32(source, config)?;
    config.family("GlmMoeDsaForCausalLM", "glm_moe_dsa");
    let stated = keys.per_layer("attention.indexer.types", *layers)?;
    // Early GLM-5.2 files lack the key and may store an indexer in every layer. Like llama.cpp, recognize them by their
    // context length.
    let is_5_2 = keys.architecture == "glm-dsa" && keys.size("context_length")? >= 1 << 20;
    // A "full" layer has its own indexer, and a "shared" one reuses an earlier layer's selection.
    let is_full = |layer: usize| match &stated {
        Some(types) => types[layer] != 0,
        None if is_5_2 => layer < 2 || layer % 4 == 2,
        None => table.has(&format!("blk.{layer}.indexer.proj.weight")),
    };
    let types: Vec<_> = (0..*layers).map(|layer| if is_full(layer) { "full" } else { "shared" }).collect();
    config.set(json!({"indexer_types": types}));
    Ok(())
}

pub(super) fn glm5_next(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    let Source { keys, table, layers, .. } = source;
    glm_dsa(source, config)?;
    let linear: Vec<_> = (0..*layers).map(|layer| table.has(&format!("blk.{layer}.ssm_a"))).collect();
    config.family("Glm5NextForConditionalGeneration", "glm5_next_text");
    config.set(json!({
        "layer_types": layer_types(&linear, "linear_attention"),
        "linear_num_heads": source.heads,
        "linear_head_dim": keys.size("kda.head_dim")?,
        "linear_conv_kernel_dim": keys.size("ssm.conv_kernel")?,
        "linear_lower_bound": keys.float("kda.gate_lower_bound")?,
        "index_kpool": keys.size("attention.indexer.kpool")?,
        "index_kpool_always_select_tail": keys.boolean("attention.indexer.kpool_select_tail")?.unwrap_or(true),
        "hc_mult": keys.size("hyper_connection.count")?,
        "hc_sinkhorn_iters": keys.size("hyper_connection.sinkhorn_iterations")?,
        "hc_eps": keys.required_float("hyper_connection.epsilon")?,
        "swiglu_limit": swiglu_limit(source)?,
    }));
    Ok(())
}

pub(super) fn glm4_moe(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("Glm4MoeForCausalLM", "glm4_moe");
    config.set(source.attention_with_factor()?);
    config.set(grouped_experts(source, [1, 1])?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "use_qk_norm": source.table.any_layer_has("attn_q_norm.weight"),
    }));
    Ok(())
}

/// The keys of DeepSeek-V3's experts and router, which GLM shares. `groups` has the defaults for the number of expert
/// groups, and for the number that a token uses.
pub(super) fn grouped_experts(source: &Source, groups: [usize; 2]) -> Result<Value, SettingError> {
    if !source.has_sigmoid_router()? {
        return Err(SettingError::DeepSeekV2Router { key: source.keys.name("expert_gating_func") });
    }
    experts_with_any_router(source, groups)
}

/// Like [`grouped_experts`], but leaves the router's scoring function to the caller.
fn experts_with_any_router(source: &Source, groups: [usize; 2]) -> Result<Value, SettingError> {
    let keys = &source.keys;
    let [default_groups, default_used_groups] = groups;
    let mut config = Config(Map::new());
    config.set(source.experts("n_routed_experts")?);
    config.set(json!({
        "moe_intermediate_size": source.expert_width()?,
        "n_shared_experts": keys.count("expert_shared_count")?.unwrap_or(0),
        "first_k_dense_replace": keys.count("leading_dense_block_count")?.unwrap_or(0),
        "routed_scaling_factor": keys.nonzero("expert_weights_scale")?.unwrap_or(1.0),
        "norm_topk_prob": source.normalizes(false)?,
        "n_group": keys.count("expert_group_count")?.unwrap_or(default_groups).max(1),
        "topk_group": keys.count("expert_group_used_count")?.unwrap_or(default_used_groups).max(1),
    }));
    Ok(config.0.into())
}

fn swiglu_limit(Source { keys, .. }: &Source) -> Result<f64, SettingError> {
    let limit = keys.uniform_float("swiglu_clamp_exp")?.ok_or_else(|| keys.missing("swiglu_clamp_exp"))?;
    if keys.uniform_float("swiglu_clamp_shexp")?.is_some_and(|shared| shared != limit) {
        return Err(SettingError::SharedExpertLimit { key: keys.name("swiglu_clamp_shexp") });
    }
    Ok(limit)
}

pub(super) fn deepseek4(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    const SQRT_SOFTPLUS: usize = 4;
    const RATIOS: &str = "attention.compress_ratios";
    let Source { keys, layers, .. } = source;
    if keys.size("expert_gating_func")? != SQRT_SOFTPLUS {
        return Err(SettingError::RouterNotSqrtSoftplus { key: keys.name("expert_gating_func") });
    }
    let limit = swiglu_limit(source)?;
    let rope_dim = keys.size("rope.dimension_count")?;
    config.family("DeepseekV4ForCausalLM", "deepseek_v4");
    config.set(source.experts("n_routed_experts")?);
    config.set(json!({
        "num_key_value_heads": keys.uniform("attention.head_count_kv", *layers)?.unwrap_or(1),
        "head_dim": source.head_dim,
        "q_lora_rank": keys.size("attention.q_lora_rank")?,
        "o_groups": keys.size("attention.output_group_count")?,
        "o_lora_rank": keys.size("attention.output_lora_rank")?,
        "sliding_window": keys.size("attention.sliding_window")?,
        "qk_rope_head_dim": rope_dim,
        "rope_theta": source.theta()?,
        "rope_scaling": source.rope(rope_dim)?,
        "compress_rope_theta": keys.required_float("attention.compress_rope_freq_base")?,
        "compress_ratios": keys.per_layer(RATIOS, *layers)?.ok_or_else(|| keys.missing(RATIOS))?,
        "index_n_heads": keys.size("attention.indexer.head_count")?,
        "index_head_dim": keys.size("attention.indexer.key_length")?,
        "index_topk": keys.size("attention.indexer.top_k")?,
        "hc_mult": keys.size("hyper_connection.count")?,
        "hc_sinkhorn_iters": keys.size("hyper_connection.sinkhorn_iterations")?,
        "hc_eps": keys.required_float("hyper_connection.epsilon")?,
        "num_hash_layers": keys.count("hash_layer_count")?.unwrap_or(0),
        "moe_intermediate_size": source.expert_width()?,
        "n_shared_experts": keys.size("expert_shared_count")?,
        "routed_scaling_factor": keys.nonzero("expert_weights_scale")?.unwrap_or(1.0),
        "norm_topk_prob": source.normalizes(true)?,
        "swiglu_limit": limit,
    }));
    Ok(())
}
