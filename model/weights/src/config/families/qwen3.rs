//! Qwen3 and the text model of Qwen3-VL: dense layers that norm each head's query and key, with Qwen2's windows.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, FeedForward, QkNorm, Spelling,
    qwen2::Window,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen3ForCausalLM",
    model_type: "qwen3",
    defaults: Defaults {
        vocab_size: 151_936,
        hidden_size: 4096,
        intermediate_size: 22_016,
        num_hidden_layers: 32,
        num_attention_heads: 32,
        num_key_value_heads: Some(32),
        head_dim: Some(128),
        max_position_embeddings: 32_768,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: None,
    },
    dialect: Dialect {
        multimodal: Some(["Qwen3VLForConditionalGeneration", "qwen3_vl"]),
        multimodal_defaults: &[("rope_theta", 500_000), ("max_position_embeddings", 128_000)],
        ..Dialect::USUAL
    },
    spelling: Spelling { export: Some(|name| name.replacen("model.", "model.language_model.", 1)), ..Spelling::USUAL },
    describe,
};

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let window: Window = common.keys()?;
    let bias = keys.attention_bias.unwrap_or(false);
    let attention = Attention { qkv_bias: bias, o_bias: bias, qk_norm: Some(QkNorm::Head), ..common.attention.clone() };
    let feed_forward = FeedForward::Dense { width: common.intermediate_size()? };
    let caches = common.windows(window.width(), |layer| layer >= window.max_window_layers())?;
    Ok(common.layers(attention, feed_forward, caches).into())
}
