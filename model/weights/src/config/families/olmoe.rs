//! OLMoE: routed experts, and queries and keys that are normed over all heads together and optionally clipped.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, FeedForward, QkNorm,
    Spelling, positive,
};

pub(super) const FAMILY: Definition = Definition {
    name: "OlmoeForCausalLM",
    model_type: "olmoe",
    defaults: Defaults {
        vocab_size: 50_304,
        hidden_size: 2048,
        intermediate_size: 2048,
        num_hidden_layers: 16,
        num_attention_heads: 16,
        num_key_value_heads: None,
        head_dim: None,
        max_position_embeddings: 4096,
        rms_norm_eps: 1e-5,
        rope_theta: 1e4,
        eos_token_id: Some(50_279),
    },
    dialect: Dialect::USUAL,
    spelling: Spelling::USUAL,
    describe,
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 64, top_k: 8 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    clip_qkv: Option<f32>,
    norm_topk_prob: Option<bool>,
    sliding_window: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let bias = keys.attention_bias.unwrap_or(false);
    let attention = Attention {
        qkv_bias: bias,
        o_bias: bias,
        qk_norm: Some(QkNorm::Projection),
        clip_qkv: keys.clip_qkv.map(|clip| positive("clip_qkv", clip)).transpose()?,
        ..common.attention.clone()
    };
    let experts = common.experts(EXPERTS, common.intermediate_size()?, keys.norm_topk_prob.unwrap_or(false))?;
    Ok(common.layers(attention, FeedForward::Sparse(experts), common.full_attention(keys.sliding_window)?).into())
}
