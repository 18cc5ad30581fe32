//! DeepSeek-V4: compressed attention on Sinkhorn-mixed residual streams. Its first layers choose experts by token id.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::{
    Activation, CacheKind, Common, CompressedAttention, ConfigError, Defaults, Definition, Description, Dialect,
    Experts, FeedForward, Fields, Indexer, LayerSpec, Mixer, Mixing, Pool, Pooling, Rotary, RotaryKeys, Scoring,
    Setting, Shared, Spelling, Streams, deepseek_v3, invalid, positive, product, refuse_if, rotated, routed, size,
    within,
};

pub(super) const FAMILY: Definition = Definition {
    name: "DeepseekV4ForCausalLM",
    model_type: "deepseek_v4",
    defaults: Defaults {
        hidden_size: 4096,
        num_hidden_layers: 43,
        num_attention_heads: 64,
        num_key_value_heads: Some(1),
        head_dim: Some(512),
        max_position_embeddings: 1 << 20,
        ..deepseek_v3::FAMILY.defaults
    },
    dialect: Dialect { rotary: RotaryKeys::ByLayerType, ..Dialect::USUAL },
    spelling: Spelling {
        expert: ["w1", "w3", "w2"],
        rename: Some(rename),
        export: Some(export),
        ..deepseek_v3::FAMILY.spelling
    },
    describe,
};

const SLIDING: &str = "sliding_attention";
const SPARSE: &str = "compressed_sparse_attention";
const HEAVY: &str = "heavily_compressed_attention";

#[derive(Deserialize)]
struct Keys {
    compress_rate_csa: Option<usize>,
    compress_rate_hca: Option<usize>,
    compress_rates: Option<BTreeMap<String, usize>>,
    compress_ratios: Option<Vec<usize>>,
    compress_rope_theta: Option<f64>,
    index_head_dim: Option<usize>,
    index_n_heads: Option<usize>,
    index_topk: Option<usize>,
    layer_types: Option<Vec<String>>,
    mlp_layer_types: Option<Vec<String>>,
    moe_intermediate_size: Option<usize>,
    n_routed_experts: Option<usize>,
    n_shared_experts: Option<usize>,
    norm_topk_prob: Option<bool>,
    num_experts_per_tok: Option<usize>,
    num_hash_layers: Option<usize>,
    o_groups: Option<usize>,
    o_lora_rank: Option<usize>,
    partial_rotary_factor: Option<f64>,
    q_lora_rank: Option<usize>,
    qk_rope_head_dim: Option<usize>,
    rope_parameters: Option<Fields>,
    rope_scaling: Option<Fields>,
    routed_scaling_factor: Option<f32>,
    scoring_func: Option<String>,
    sliding_window: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let (streams, activation) = streams_and_activation(common)?;
    let unpooled_rotary = keys.rotary(common, false)?;
    let pooled_rotary = keys.rotary(common, true)?;
    let layer = |index| {
        let pool = keys.pool(index, common.attention.head_dim)?;
        let (rotary, rope_dim) = if pool.is_some() { pooled_rotary.clone() } else { unpooled_rotary.clone() };
        let attention = keys.attention(common, pool, rotary, rope_dim)?;
        let cache = CacheKind::Window(attention.window);
        let experts = FeedForward::Sparse(keys.experts(index)?);
        let plain = LayerSpec::new(common.rms_norm_eps, Mixer::Compressed(attention), experts, cache);
        Ok(LayerSpec { activation, streams: Some(streams), ..plain })
    };
    (0..common.num_hidden_layers).map(layer).collect::<Result<Vec<_>, _>>().map(Description::from)
}

/// Sinkhorn-mixed streams, and the clamped activation.
pub(super) fn streams_and_activation(common: &Common) -> Result<(Streams, Activation), ConfigError> {
    #[derive(Deserialize)]
    struct Keys {
        hc_eps: Option<f32>,
        hc_mult: Option<usize>,
        hc_sinkhorn_iters: Option<usize>,
        swiglu_limit: Option<f32>,
    }
    let keys: Keys = common.keys()?;
    let iterations = keys.hc_sinkhorn_iters.unwrap_or(20);
    let iterations = within("hc_sinkhorn_iters", iterations, 1..=1000, "it must be between 1 and 1000")?;
    let mixing = Mixing::Sinkhorn { iterations, eps: positive("hc_eps", keys.hc_eps.unwrap_or(1e-6))? };
    let streams = common.streams("hc_mult", keys.hc_mult.unwrap_or(4), mixing)?;
    let activation = Activation::ClampedSilu { limit: positive("swiglu_limit", keys.swiglu_limit.unwrap_or(10.0))? };
    Ok((streams, activation))
}

impl Keys {
    fn attention(
        &self,
        common: &Common,
        pool: Option<Pool>,
        rotary: Rotary,
        rope_dim: usize,
    ) -> Result<CompressedAttention, ConfigError> {
        let heads = common.attention.heads;
        let output_groups = size("o_groups", self.o_groups.unwrap_or(8))?;
        if !heads.is_multiple_of(output_groups) {
            return Err(invalid("o_groups", output_groups, "it must divide num_attention_heads"));
        }
        let output_rank = size("o_lora_rank", self.o_lora_rank.unwrap_or(1024))?;
        product("o_lora_rank", output_rank, output_groups)?;
        // Only sparse layers, whose pooling overlaps, have an indexer.
        let indexed = pool.filter(|pool| pool.pooling == Pooling::Overlapping);
        Ok(CompressedAttention {
            heads,
            head_dim: common.attention.head_dim,
            rope_dim,
            query_rank: size("q_lora_rank", self.q_lora_rank.unwrap_or(1024))?,
            output_groups,
            output_rank,
            window: size("sliding_window", self.sliding_window.unwrap_or(128))?,
            pool,
            indexer: indexed.map(|pool| self.indexer(pool, rope_dim)).transpose()?,
            rotary,
        })
    }

    fn pool(&self, layer: usize, width: usize) -> Result<Option<Pool>, ConfigError> {
        let named = entry("layer_types", &self.layer_types, layer)?;
        let kind = match (named, entry("compress_ratios", &self.compress_ratios, layer)?) {
            (Some(kind), _) => kind.as_str(),
            (_, Some(0)) => SLIDING,
            (_, Some(4)) => SPARSE,
            // Without either list, the odd layers from 3 on are sparse and all others are heavily compressed.
            (_, None) if layer > 2 && layer % 2 == 1 => SPARSE,
            (_, Some(128) | None) => HEAVY,
            (_, Some(other)) => return Err(invalid("compress_ratios", other, "each must be 0, 4 or 128")),
        };
        let (pooling, given_block, default_block) = match kind {
            SLIDING => return Ok(None),
            SPARSE => (Pooling::Overlapping, self.compress_rate_csa, 4),
            HEAVY => (Pooling::Softmax, self.compress_rate_hca, 128),
            _ => return Err(invalid("layer_types", kind, "this family has sliding and compressed attention")),
        };
        let block = given_block.or_else(|| self.compress_rates.as_ref()?.get(kind).copied()).unwrap_or(default_block);
        product("compress_rates", size("compress_rates", block)?, 4 * width)?;
        Ok(Some(Pool { block, width, pooling, token_norm: false }))
    }

    fn indexer(&self, pool: Pool, rope_dim: usize) -> Result<Indexer, ConfigError> {
        let heads = size("index_n_heads", self.index_n_heads.unwrap_or(64))?;
        let width = self.index_head_dim.unwrap_or(128);
        if width < rope_dim || !width.is_multiple_of(2) {
            return Err(invalid("index_head_dim", width, "it must be even, and hold the rotated values of a head"));
        }
        product("index_head_dim", width, heads.max(4 * pool.block))?;
        Ok(Indexer { heads, keys: Pool { width, ..pool }, top_k: size("index_topk", self.index_topk.unwrap_or(512))? })
    }

    /// A layer's rotary embedding and its width. RoPE parameters that are not nested by layer type apply only to layers
    /// with a pool.
    fn rotary(&self, common: &Common, is_pooled: bool) -> Result<(Rotary, usize), ConfigError> {
        let mut fields = self.rope_scaling.clone().or(self.rope_parameters.clone()).unwrap_or_default();
        match fields.remove(if is_pooled { "compress" } else { "main" }) {
            Some(nested) => fields = serde_json::from_value(nested)?,
            None if is_pooled => {
                fields.insert("rope_theta".into(), self.compress_rope_theta.unwrap_or(160_000.0).into());
                fields.entry("attention_factor".into()).or_insert(1.into());
                fields.remove("partial_rotary_factor");
            }
            None => fields.clear(),
        }
        let head_dim = common.attention.head_dim;
        let share =
            fields.remove("partial_rotary_factor").as_ref().and_then(Value::as_f64).or(self.partial_rotary_factor);
        let width = share.map(|share| (head_dim as f64 * share) as usize).or(self.qk_rope_head_dim);
        let rotary = common.rotary_of(&fields)?;
        let magnitude = Some(rotary.magnitude()).filter(|magnitude| *magnitude != 1.0);
        refuse_if("attention_factor", magnitude, "it is 1 in this family")?;
        Ok((rotary, rotated("qk_rope_head_dim", width.unwrap_or(head_dim / 8), head_dim)?))
    }

    fn experts(&self, layer: usize) -> Result<Experts, ConfigError> {
        let scoring = self.scoring_func.as_ref().filter(|name| *name != "sqrtsoftplus");
        refuse_if("scoring_func", scoring, "it computes sqrtsoftplus in this family")?;
        refuse_if("n_shared_experts", self.n_shared_experts.filter(|count| *count != 1), "this family has one")?;
        refuse_if("norm_topk_prob", self.norm_topk_prob.filter(|norm| !norm), "this family normalizes the weights")?;
        let width = size("moe_intermediate_size", self.moe_intermediate_size.unwrap_or(2048))?;
        let count = Setting { key: "n_routed_experts", value: self.n_routed_experts.unwrap_or(256) };
        let top_k = Setting { key: "num_experts_per_tok", value: self.num_experts_per_tok.unwrap_or(6) };
        let mut experts = routed(count, top_k, width, true)?;
        let router = &mut experts.router;
        router.hashed = match entry("mlp_layer_types", &self.mlp_layer_types, layer)?.map(String::as_str) {
            None => layer < self.num_hash_layers.unwrap_or(3),
            Some(kind @ ("hash_moe" | "moe")) => kind == "hash_moe",
            Some(other) => return Err(invalid("mlp_layer_types", other, "each must be hash_moe or moe")),
        };
        router.scoring = Scoring::SqrtSoftplus;
        router.selection_bias = !router.hashed;
        router.scale = positive("routed_scaling_factor", self.routed_scaling_factor.unwrap_or(1.5))?;
        Ok(Experts { shared_width: Some(width), shared: Shared::Added, ..experts })
    }
}

/// A layer's entry in a list. The list may have extra entries for multi-token prediction layers.
fn entry<'a, T>(field: &'static str, list: &'a Option<Vec<T>>, layer: usize) -> Result<Option<&'a T>, ConfigError> {
    let short = |list: &[T]| invalid(field, format!("{} entries", list.len()), "it must name every layer");
    list.as_ref().map(|list| list.get(layer).ok_or_else(|| short(list))).transpose()
}

/// Substrings of published tensor names, with their equivalents in transformers. Replaced in this order.
const NAMES: &[[&str; 2]] = &[
    [".embed.", ".embed_tokens."],
    [".head.", ".lm_head."],
    [".hc_head_", ".hc_head.hc_"],
    [".hc_attn_", ".attn_hc."],
    [".hc_ffn_", ".ffn_hc."],
    [".attn_norm.", ".input_layernorm."],
    [".ffn_norm.", ".post_attention_layernorm."],
    [".attn_sink", ".sinks"],
    [".q_norm.", ".q_a_norm."],
    [".compressor.norm.", ".compressor.kv_norm."],
    [".compressor.wgate.", ".compressor.gate_proj."],
    [".ape", ".position_bias"],
    [".attn.indexer.compressor.", ".attn.compressor.indexer."],
    [".attn.indexer.wq_b.", ".attn.compressor.indexer.wq_b."],
    [".attn.indexer.weights_proj.", ".attn.compressor.indexer.scorer.weights_proj."],
    [".wq_a.", ".q_a_proj."],
    [".wq_b.", ".q_b_proj."],
    [".wkv.", ".kv_proj."],
    [".wo_a.", ".o_a_proj."],
    [".wo_b.", ".o_b_proj."],
    [".gate.bias", ".gate.e_score_correction_bias"],
    [".shared_experts.w1.", ".shared_experts.gate_proj."],
    [".shared_experts.w2.", ".shared_experts.down_proj."],
    [".shared_experts.w3.", ".shared_experts.up_proj."],
    [".attn.", ".self_attn."],
    [".ffn.", ".mlp."],
];

fn rename(stored: &str) -> Option<String> {
    let inner = stored.strip_prefix("model.").unwrap_or(stored);
    if inner.starts_with("mtp.") {
        return None;
    }
    // transformers saves `kv_norm` as `norm`, which is neither the published name nor its in-memory one.
    let mut name = format!("model.{inner}").replace(".attn.norm.", ".attn.kv_norm.");
    // `.scale` names quantization scales, except in the `*_hc` modules that mix the streams.
    if let Some(module) = name.strip_suffix(".scale").filter(|module| !module.ends_with("_hc")) {
        name = format!("{module}.weight_scale_inv");
    }
    Some(replaced(name, NAMES.iter().copied().chain([["model.lm_head.", "lm_head."]])))
}

fn export(name: &str) -> String {
    // The patterns in `NAMES` start with a dot, so one is prepended here and split off at the end.
    let name = format!(".{}", name.strip_prefix("model.").unwrap_or(name)).replace(".weight_scale_inv", ".scale");
    replaced(name, NAMES.iter().rev().map(|&[published, own]| [own, published])).split_off(1)
}

pub(super) fn replaced(name: String, pairs: impl Iterator<Item = [&'static str; 2]>) -> String {
    pairs.fold(name, |name, [from, to]| if name.contains(from) { name.replace(from, to) } else { name })
}
