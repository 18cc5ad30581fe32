//! Qwen's architectures that alternate between gated delta nets and attention.

use serde_json::{Value, json};

use super::{Config, SettingError, Source, layer_types};
use crate::gguf::{metadata::KeyError, names::NGRAM_TABLE};

/// Tokens per index key in Qwen3.8-Flash-Next.
const PUBLISHED_RATIO: usize = 4;
/// The n-gram table is cut into parts of at most this many values, whatever its type: 1 GiB in BF16.
const SHARD_VALUES: usize = 1 << 29;

pub(super) fn qwen3_5(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("Qwen3_5ForCausalLM", "qwen3_5_text");
    config.set(source.attention_with_factor()?);
    config.set(mixers(source)?);
    Ok(())
}

pub(super) fn qwen3_5_moe(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    config.family("Qwen3_5MoeForCausalLM", "qwen3_5_moe_text");
    config.set(source.attention_with_factor()?);
    config.set(source.experts("num_experts")?);
    config.set(mixers(source)?);
    config.set(json!({
        "moe_intermediate_size": source.expert_width()?,
        "shared_expert_intermediate_size": source.shared_width()?,
    }));
    Ok(())
}

pub(super) fn qwen3_next(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    qwen3_5_moe(source, config)?;
    config.family("Qwen3NextForCausalLM", "qwen3_next");
    config.set(json!({"norm_topk_prob": source.normalizes(true)?, "mlp_only_layers": source.dense_layers()}));
    config.0["gguf"]["fused_qkvz"] = source.table.any_layer_has("ssm_in.weight").into();
    Ok(())
}

pub(super) fn qwen4_exp(source: &Source, config: &mut Config) -> Result<(), SettingError> {
    const RATIOS: &str = "attention.compress_ratios";
    let keys = &source.keys;
    qwen3_5_moe(source, config)?;
    let ratios = keys.per_layer(RATIOS, source.layers)?.ok_or_else(|| keys.missing(RATIOS))?;
    let attending = ratios.into_iter().zip(recurrent(source)?).filter(|(_, is_recurrent)| !is_recurrent);
    // llama.cpp's converter writes all ratios as zero if transformers has renamed these layers to `indexed_attention`.
    let ratio = keys.common(RATIOS, attending.map(|(ratio, _)| ratio))?.filter(|ratio| *ratio > 0);
    config.family("Qwen4ExpForCausalLM", "qwen4_exp_text");
    config.set(json!({
        "norm_topk_prob": source.normalizes(true)?,
        "output_gate_type": "sigmoid",
        "hc_count": keys.size("hyper_connection.count")?,
        "hc_lowrank": keys.size("hyper_connection.low_rank")?,
        "indexer_n_heads": keys.size("attention.indexer.head_count")?,
        "indexer_kv_heads": 1,
        "indexer_head_dim": keys.size("attention.indexer.key_length")?,
        "indexer_budget": keys.size("attention.indexer.top_k")?,
        "indexer_compress_ratio": ratio.unwrap_or(PUBLISHED_RATIO),
    }));
    config.set(ngrams(source)?);
    Ok(())
}

fn recurrent(source: &Source) -> Result<Vec<bool>, KeyError> {
    source.pattern("attention.recurrent_layers", source.keys.count("full_attention_interval")?.unwrap_or(4))
}

fn mixers(source: &Source) -> Result<Value, KeyError> {
    let keys = &source.keys;
    let value_heads = keys.size("ssm.time_step_rank")?;
    Ok(json!({
        "attention_bias": source.has_qkv_bias(),
        "layer_types": layer_types(&recurrent(source)?, "linear_attention"),
        "linear_conv_kernel_dim": keys.size("ssm.conv_kernel")?,
        "linear_key_head_dim": keys.size("ssm.state_size")?,
        "linear_value_head_dim": keys.size("ssm.inner_size")? / value_heads,
        "linear_num_key_heads": keys.size("ssm.group_count")?,
        "linear_num_value_heads": value_heads,
    }))
}

/// The config of the n-gram embeddings. GGUF stores the hash constants, whereas transformers derives them from a seed.
fn ngrams(source: &Source) -> Result<Value, SettingError> {
    let Source { keys, table, .. } = source;
    if !table.has(NGRAM_TABLE) && !keys.is_array("ple.layers") {
        return Ok(json!({}));
    }
    let size = keys.size("ple.ngram_size")?;
    let heads_per_ngram = keys.size("ple.heads_per_ngram")?;
    let rows = table.side(NGRAM_TABLE, 1)?;
    let cols = table.side(NGRAM_TABLE, 0)?;
    let heads = (size - 1) * heads_per_ngram;
    Ok(json!({
        "ple_layer_ids": [keys.list("ple.layers", 1)?[0] + 1],
        "ple_embed_dim": heads.saturating_mul(cols),
        "ple_conv_kernel_size": keys.size("ple.conv_kernel")?,
        "ngram_size": size,
        "heads_per_ngram": heads_per_ngram,
        "split_ngram_parts": rows.saturating_mul(cols).div_ceil(SHARD_VALUES),
        "ngram_hash": {
            "multipliers": keys.list("ple.layer_multipliers", size)?,
            "sizes": keys.list("ple.head_vocab_sizes", heads)?,
            "offsets": keys.list("ple.head_offsets", heads)?,
            "rows": rows,
            "separator": keys.count("ple.eos_token_id")?.ok_or_else(|| keys.missing("ple.eos_token_id"))?,
        },
    }))
}
