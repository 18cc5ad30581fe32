//! Qwen1.5-MoE and Qwen2-MoE: biased queries, keys and values, and a gated shared expert beside the routed ones.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, FeedForward, Spelling,
    qwen2::Window, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen2MoeForCausalLM",
    model_type: "qwen2_moe",
    defaults: Defaults {
        vocab_size: 151_936,
        hidden_size: 2048,
        intermediate_size: 5632,
        num_hidden_layers: 24,
        num_attention_heads: 16,
        num_key_value_heads: Some(16),
        head_dim: None,
        max_position_embeddings: 32_768,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: None,
    },
    dialect: Dialect::USUAL,
    spelling: Spelling::USUAL,
    describe,
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 60, top_k: 4 };

#[derive(Deserialize)]
struct Keys {
    qkv_bias: Option<bool>,
    moe_intermediate_size: Option<usize>,
    shared_expert_intermediate_size: Option<usize>,
    norm_topk_prob: Option<bool>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let window: Window = common.keys()?;
    let attention = Attention { qkv_bias: keys.qkv_bias.unwrap_or(true), ..common.attention.clone() };
    let width = size("moe_intermediate_size", keys.moe_intermediate_size.unwrap_or(1408))?;
    let mut experts = common.experts(EXPERTS, width, keys.norm_topk_prob.unwrap_or(false))?;
    let shared_width = keys.shared_expert_intermediate_size.unwrap_or(5632);
    experts.shared_width = Some(size("shared_expert_intermediate_size", shared_width)?);
    let caches =
        common.windows(window.width(), |layer| layer.is_multiple_of(2) && layer < window.max_window_layers())?;
    common.with_dense_layers(common.layers(attention, FeedForward::Sparse(experts), caches))
}
