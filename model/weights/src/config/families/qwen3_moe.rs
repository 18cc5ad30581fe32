//! Qwen3-MoE: routed experts, and a norm on each head's query and key.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, FeedForward, QkNorm,
    Spelling, qwen2::Window, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen3MoeForCausalLM",
    model_type: "qwen3_moe",
    defaults: Defaults {
        vocab_size: 151_936,
        hidden_size: 2048,
        intermediate_size: 6144,
        num_hidden_layers: 24,
        num_attention_heads: 32,
        num_key_value_heads: Some(4),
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

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 128, top_k: 8 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    moe_intermediate_size: Option<usize>,
    norm_topk_prob: Option<bool>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let bias = keys.attention_bias.unwrap_or(false);
    let attention = Attention { qkv_bias: bias, o_bias: bias, qk_norm: Some(QkNorm::Head), ..common.attention.clone() };
    let width = size("moe_intermediate_size", keys.moe_intermediate_size.unwrap_or(768))?;
    let experts = common.experts(EXPERTS, width, keys.norm_topk_prob.unwrap_or(false))?;
    let caches = common.uniform_window(common.keys::<Window>()?.width())?;
    common.with_dense_layers(common.layers(attention, FeedForward::Sparse(experts), caches))
}
