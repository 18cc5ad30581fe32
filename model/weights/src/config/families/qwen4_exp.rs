//! Qwen3.8-Flash-Next: the layers of Qwen3.5-MoE on gated residual streams, with an indexer and n-gram embeddings.

use serde::Deserialize;

use super::{
    Common, ConfigError, Definition, Description, Dialect, FeedForward, Indexer, Mixer, Mixing, Pool, Pooling,
    RotaryKeys, invalid, product, qwen3_5_moe, qwen3_next, refuse_if, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen4ExpForCausalLM",
    model_type: "qwen4_exp_text",
    dialect: Dialect {
        multimodal: Some(["Qwen4ExpForConditionalGeneration", "qwen4_exp"]),
        rotary: RotaryKeys::Partial(1.0),
        full_attention: &["full_attention", "indexed_attention", "qwen_sparse_attention"],
        ..Dialect::USUAL
    },
    describe,
    ..qwen3_5_moe::FAMILY
};

#[derive(Deserialize)]
struct Keys {
    hc_count: Option<usize>,
    hc_lowrank: Option<usize>,
    indexer_n_heads: Option<usize>,
    indexer_kv_heads: Option<usize>,
    indexer_head_dim: Option<usize>,
    indexer_budget: Option<usize>,
    indexer_compress_ratio: Option<usize>,
    output_gate_type: Option<String>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    on_streams(common, qwen3_next::experts(common)?, None)
}

/// Qwen3.5's mixers and `feed_forward` on gated streams. With `indexer_heads`, the indexer's keys have Qwen4's defaults.
/// Only a model with experts can have n-gram embeddings.
pub(super) fn on_streams(
    common: &Common,
    feed_forward: FeedForward,
    indexer_heads: Option<usize>,
) -> Result<Description, ConfigError> {
    let mut keys = common.keys::<Keys>()?;
    let is_sparse = matches!(feed_forward, FeedForward::Sparse(_));
    if let Some(heads) = indexer_heads {
        keys.indexer_n_heads.get_or_insert(heads);
        keys.indexer_head_dim.get_or_insert(256);
        keys.indexer_budget.get_or_insert(2048);
        keys.indexer_compress_ratio.get_or_insert(4);
    }
    let non_silu_gate = keys.output_gate_type.as_deref().filter(|name| *name != "silu");
    refuse_if("output_gate_type", non_silu_gate.filter(|name| *name != "sigmoid"), "it computes silu and sigmoid")?;
    let mixing = Mixing::Gated { rank: size("hc_lowrank", keys.hc_lowrank.unwrap_or(320))? };
    let streams = common.streams("hc_count", keys.hc_count.unwrap_or(4), mixing)?;
    let mut description = qwen3_5_moe::hybrid(common, feed_forward)?;
    for layer in &mut description.layers {
        layer.streams = Some(streams);
        match &mut layer.mixer {
            Mixer::Attention(attention) if keys.indexer_n_heads.is_some() => {
                attention.indexer = Some(indexer(&keys, attention.rotary_dim)?);
            }
            Mixer::DeltaNet(net) => net.sigmoid_gate = non_silu_gate.is_some(),
            _ => {}
        }
    }
    if is_sparse {
        common.add_ngrams(&mut description.layers, streams.count * common.hidden_size)?;
    }
    description.storage.fused_indexer = !common.source.is_gguf();
    description.storage.prediction_layers = 0;
    Ok(description)
}

fn indexer(keys: &Keys, rotary_dim: usize) -> Result<Indexer, ConfigError> {
    let required = |field, value: Option<usize>| size(field, value.ok_or(ConfigError::Missing(field))?);
    refuse_if("indexer_kv_heads", keys.indexer_kv_heads.filter(|heads| *heads != 1), "an indexer has one key head")?;
    let heads = required("indexer_n_heads", keys.indexer_n_heads)?;
    let width = required("indexer_head_dim", keys.indexer_head_dim)?;
    let block = required("indexer_compress_ratio", keys.indexer_compress_ratio)?;
    let budget = required("indexer_budget", keys.indexer_budget)?;
    if !budget.is_multiple_of(block) {
        return Err(invalid("indexer_budget", budget, "it must be a multiple of indexer_compress_ratio"));
    }
    if width < rotary_dim || !width.is_multiple_of(2) {
        return Err(invalid("indexer_head_dim", width, "it must be even, and hold the rotated values of a head"));
    }
    product("indexer_head_dim", width, block.max(heads + 1))?;
    Ok(Indexer { heads, keys: Pool { block, width, pooling: Pooling::Mean, token_norm: false }, top_k: budget / block })
}
