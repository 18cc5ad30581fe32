//! DeepSeek-V3 and R1: latent attention, a few dense layers, then experts with a grouped sigmoid router and a shared
//! expert. GLM's families use its experts and its attention with other defaults.

use serde::Deserialize;

use super::{
    CacheKind, Common, ConfigError, Defaults, Definition, Description, Dialect, Experts, FeedForward, Groups,
    LatentAttention, LayerSpec, Mixer, Scoring, Setting, Shared, Source, Spelling, Storage, given, invalid, positive,
    product, refuse_if, routed, size, within,
};

pub(super) const FAMILY: Definition = Definition {
    name: "DeepseekV3ForCausalLM",
    model_type: "deepseek_v3",
    defaults: Defaults {
        vocab_size: 129_280,
        hidden_size: 7168,
        intermediate_size: 18_432,
        num_hidden_layers: 61,
        num_attention_heads: 128,
        num_key_value_heads: None,
        // A placeholder: latent attention reads its head sizes from other keys.
        head_dim: Some(64),
        max_position_embeddings: 4096,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: Some(1),
    },
    dialect: Dialect::USUAL,
    spelling: Spelling { shared_expert: "mlp.shared_experts", ..Spelling::USUAL },
    describe,
};

pub(super) const LATENT: LatentDefaults =
    LatentDefaults { query_rank: 1536, kv_rank: 512, nope_dim: 128, rope_dim: 64, value_dim: 128 };
pub(super) const SPARSE: SparseDefaults =
    SparseDefaults { dense_layers: 3, count: 256, top_k: 8, width: 2048, groups: 8, kept_groups: 4, scale: 2.5 };

fn describe(common: &Common) -> Result<Description, ConfigError> {
    with_latent_attention(common, LATENT, feed_forwards(common, SPARSE, None)?)
}

/// A family's defaults for latent attention.
pub(super) struct LatentDefaults {
    pub query_rank: usize,
    pub kv_rank: usize,
    pub nope_dim: usize,
    /// 0 in a family without rotary embeddings.
    pub rope_dim: usize,
    pub value_dim: usize,
}

#[derive(Deserialize)]
struct LatentKeys {
    attention_bias: Option<bool>,
    #[serde(default, deserialize_with = "given")]
    q_lora_rank: Option<Option<usize>>,
    kv_lora_rank: Option<usize>,
    qk_nope_head_dim: Option<usize>,
    qk_rope_head_dim: Option<usize>,
    v_head_dim: Option<usize>,
    rope_interleave: Option<bool>,
}

/// A model with one layer for each of `feed_forwards`, all with latent attention.
pub(super) fn with_latent_attention(
    common: &Common,
    default: LatentDefaults,
    feed_forwards: Vec<FeedForward>,
) -> Result<Description, ConfigError> {
    common.full_attention(None)?;
    latent_layers(common, default, feed_forwards)
}

/// Like [`with_latent_attention`], but leaves `layer_types` to the caller.
pub(super) fn latent_layers(
    common: &Common,
    default: LatentDefaults,
    feed_forwards: Vec<FeedForward>,
) -> Result<Description, ConfigError> {
    let keys: LatentKeys = common.keys()?;
    let supported = "it computes latent attention without biases";
    refuse_if("attention_bias", keys.attention_bias.filter(|bias| *bias), supported)?;
    let heads = common.attention.heads;
    let nope_dim = size("qk_nope_head_dim", keys.qk_nope_head_dim.unwrap_or(default.nope_dim))?;
    let rope_dim = match keys.qk_rope_head_dim.unwrap_or(default.rope_dim) {
        width if default.rope_dim == 0 => within("qk_rope_head_dim", width, 0..=0, "it must be 0 in this family")?,
        width => size("qk_rope_head_dim", width)?,
    };
    if !rope_dim.is_multiple_of(2) {
        return Err(invalid("qk_rope_head_dim", rope_dim, "rotary embeddings need an even one"));
    }
    // A missing key takes the default, while `null` means that queries are not compressed.
    let query_rank = keys.q_lora_rank.unwrap_or(Some(default.query_rank));
    let latent = LatentAttention {
        heads,
        query_rank: query_rank.map(|rank| size("q_lora_rank", rank)).transpose()?,
        kv_rank: size("kv_lora_rank", keys.kv_lora_rank.unwrap_or(default.kv_rank))?,
        nope_dim,
        rope_dim,
        value_dim: size("v_head_dim", keys.v_head_dim.unwrap_or(default.value_dim))?,
        // transformers does not pass `rms_norm_eps` to these norms.
        norm_eps: 1e-6,
        score_scale: (((nope_dim + rope_dim) as f64).powf(-0.5) * common.score_magnitude()?.powi(2)) as f32,
        rotary: common.attention.rotary.clone(),
        indexer: None,
        selection_from: None,
        query_scale: None,
    };
    // Only check that the widths of all heads together are not too large.
    for width in [latent.head_dim(), latent.row_width(), nope_dim + latent.value_dim] {
        product("num_attention_heads", heads, width)?;
    }
    let layer = |feed_forward| {
        LayerSpec::new(common.rms_norm_eps, Mixer::Latent(latent.clone()), feed_forward, CacheKind::Latent)
    };
    let storage = Storage {
        interleaved_rotary: keys.rope_interleave.unwrap_or(true) && rope_dim > 0,
        split_key_value_up: matches!(common.source, Source::Gguf { split_kv_b: true, .. }),
        ..storage(common)?
    };
    Ok(Description { storage, ..feed_forwards.into_iter().map(layer).collect::<Vec<_>>().into() })
}

/// A family's defaults for its feed-forward blocks.
pub(super) struct SparseDefaults {
    pub dense_layers: usize,
    pub count: usize,
    pub top_k: usize,
    pub width: usize,
    pub groups: usize,
    pub kept_groups: usize,
    pub scale: f32,
}

#[derive(Deserialize)]
struct SparseKeys {
    first_k_dense_replace: Option<usize>,
    moe_intermediate_size: Option<usize>,
    moe_layer_freq: Option<usize>,
    n_group: Option<usize>,
    n_routed_experts: Option<usize>,
    n_shared_experts: Option<usize>,
    norm_topk_prob: Option<bool>,
    num_experts_per_tok: Option<usize>,
    num_local_experts: Option<usize>,
    routed_scaling_factor: Option<f32>,
    scoring_func: Option<String>,
    topk_group: Option<usize>,
    topk_method: Option<String>,
}

/// The feed-forward block of each layer. If given, `dense` marks the layers without experts and overrides
/// `first_k_dense_replace`.
pub(super) fn feed_forwards(
    common: &Common,
    default: SparseDefaults,
    dense: Option<Vec<bool>>,
) -> Result<Vec<FeedForward>, ConfigError> {
    let experts = experts(common, &default)?;
    let dense_layers = common.keys::<SparseKeys>()?.first_k_dense_replace.unwrap_or(default.dense_layers);
    let dense = dense.unwrap_or_else(|| (0..common.num_hidden_layers).map(|layer| layer < dense_layers).collect());
    let block = |is_dense: bool| {
        if is_dense {
            Ok(FeedForward::Dense { width: common.intermediate_size()? })
        } else {
            Ok(FeedForward::Sparse(experts.clone()))
        }
    };
    dense.into_iter().map(block).collect()
}

/// Like [`feed_forwards`], in a family that has `mlp_layer_types`.
pub(super) fn listed_feed_forwards(common: &Common, default: SparseDefaults) -> Result<Vec<FeedForward>, ConfigError> {
    feed_forwards(common, default, listed_dense_layers(common)?)
}

/// For each layer, whether `mlp_layer_types` gives it a dense block. `None` without that key.
pub(super) fn listed_dense_layers(common: &Common) -> Result<Option<Vec<bool>>, ConfigError> {
    #[derive(Deserialize)]
    struct Keys {
        mlp_layer_types: Option<Vec<String>>,
    }
    let types = common.keys::<Keys>()?.mlp_layer_types;
    if let Some(types) = &types {
        let other = types.iter().find(|kind| !["dense", "sparse"].contains(&kind.as_str()));
        refuse_if("mlp_layer_types", other, "it computes dense and sparse")?;
        if types.len() != common.num_hidden_layers {
            return Err(invalid("mlp_layer_types", format!("{} entries", types.len()), "it must name every layer"));
        }
    }
    Ok(types.map(|types| types.iter().map(|kind| kind == "dense").collect()))
}

/// Routed experts with a grouped sigmoid router, and the shared expert.
pub(super) fn experts(common: &Common, default: &SparseDefaults) -> Result<Experts, ConfigError> {
    let keys: SparseKeys = common.keys()?;
    let scoring = keys.scoring_func.as_ref().filter(|name| *name != "sigmoid");
    refuse_if("scoring_func", scoring, "it computes sigmoid in this family")?;
    let method = keys.topk_method.as_ref().filter(|name| *name != "noaux_tc");
    refuse_if("topk_method", method, "it computes noaux_tc in this family")?;
    let step = keys.moe_layer_freq.filter(|step| *step != 1);
    refuse_if("moe_layer_freq", step, "every layer after the dense ones has experts")?;

    let width = size("moe_intermediate_size", keys.moe_intermediate_size.unwrap_or(default.width))?;
    let count = keys.n_routed_experts.or(keys.num_local_experts).unwrap_or(default.count);
    let count = Setting { key: "n_routed_experts", value: count };
    let top_k = Setting { key: "num_experts_per_tok", value: keys.num_experts_per_tok.unwrap_or(default.top_k) };
    let mut experts = routed(count, top_k, width, keys.norm_topk_prob.unwrap_or(true))?;
    let shared = Some(keys.n_shared_experts.unwrap_or(1)).filter(|shared| *shared > 0);
    experts.shared_width = shared.map(|shared| product("n_shared_experts", shared, width)).transpose()?;
    experts.shared = Shared::Added;
    let kept = keys.topk_group.unwrap_or(default.kept_groups);
    experts.router.groups = groups(&experts, keys.n_group.unwrap_or(default.groups), kept)?;
    experts.router.scale = positive("routed_scaling_factor", keys.routed_scaling_factor.unwrap_or(default.scale))?;
    experts.router.scoring = Scoring::Sigmoid;
    experts.router.selection_bias = true;
    Ok(experts)
}

/// Validates the router's expert groups. Returns `None` if all groups are kept.
fn groups(experts: &Experts, count: usize, kept: usize) -> Result<Option<Groups>, ConfigError> {
    let count = size("n_group", count)?;
    let kept = size("topk_group", kept)?;
    if kept > count {
        return Err(invalid("topk_group", kept, "n_group is smaller"));
    }
    if kept == count {
        return Ok(None);
    }
    if !experts.count.is_multiple_of(count) || experts.count / count < 2 {
        return Err(invalid("n_group", count, "it must divide n_routed_experts into groups of at least two"));
    }
    if experts.count / count * kept < experts.router.top_k {
        return Err(invalid("topk_group", kept, "these groups have fewer than num_experts_per_tok experts"));
    }
    Ok(Some(Groups { count, kept }))
}

/// The storage conventions, with at least one MTP layer. Published checkpoints have one even if their configuration
/// does not count it.
pub(super) fn storage(common: &Common) -> Result<Storage, ConfigError> {
    #[derive(Deserialize)]
    struct Keys {
        num_nextn_predict_layers: Option<usize>,
        num_mtp_layers: Option<usize>,
    }
    let keys: Keys = common.keys()?;
    let prediction_layers = keys.num_nextn_predict_layers.or(keys.num_mtp_layers).unwrap_or(1).max(1);
    Ok(Storage { prediction_layers, ..Storage::default() })
}
