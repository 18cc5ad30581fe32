//! Llama 2 and 3, and the models that share their layout, such as SmolLM2, TinyLlama and SmolVLM's text model.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, FeedForward, Spelling, refuse_if,
};

pub(super) const FAMILY: Definition = Definition {
    name: "LlamaForCausalLM",
    model_type: "llama",
    defaults: Defaults {
        vocab_size: 32_000,
        hidden_size: 4096,
        intermediate_size: 11_008,
        num_hidden_layers: 32,
        num_attention_heads: 32,
        num_key_value_heads: None,
        head_dim: None,
        max_position_embeddings: 2048,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: Some(2),
    },
    dialect: Dialect {
        multimodal: Some(["Idefics3ForConditionalGeneration", "idefics3"]),
        gguf_interleaves_rotary: true,
        ..Dialect::USUAL
    },
    spelling: Spelling { export: Some(|name| name.replacen("model.", "model.text_model.", 1)), ..Spelling::USUAL },
    describe,
};

#[derive(Deserialize)]
struct Keys {
    model_type: Option<String>,
    attention_bias: Option<bool>,
    mlp_bias: Option<bool>,
    sliding_window: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let other = keys.model_type.filter(|name| common.is_wrapped() && name != FAMILY.model_type);
    refuse_if("text_config.model_type", other, "it computes Idefics3 with a llama text model")?;
    if keys.mlp_bias == Some(true) {
        let supported = "it computes feed-forward blocks without biases";
        return Err(ConfigError::Unsupported { field: "mlp_bias", value: "true".into(), supported });
    }
    let bias = keys.attention_bias.unwrap_or(false);
    let attention = Attention { qkv_bias: bias, o_bias: bias, ..common.attention.clone() };
    let feed_forward = FeedForward::Dense { width: common.intermediate_size()? };
    Ok(common.layers(attention, feed_forward, common.full_attention(keys.sliding_window)?).into())
}
