//! GLM-4.5, GLM-4.5-Air and GLM-4.6: DeepSeek-V3's experts after grouped-query attention that rotates half of each
//! head.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, LayerSpec, Mixer, QkNorm, RotaryKeys,
    deepseek_v3::{self, SparseDefaults},
};

pub(super) const FAMILY: Definition = Definition {
    name: "Glm4MoeForCausalLM",
    model_type: "glm4_moe",
    defaults: Defaults {
        vocab_size: 151_552,
        hidden_size: 4096,
        intermediate_size: 10_944,
        num_hidden_layers: 46,
        num_attention_heads: 96,
        num_key_value_heads: Some(8),
        head_dim: None,
        max_position_embeddings: 131_072,
        rms_norm_eps: 1e-5,
        rope_theta: 1e4,
        eos_token_id: None,
    },
    dialect: Dialect { rotary: RotaryKeys::Partial(0.5), ..Dialect::USUAL },
    spelling: deepseek_v3::FAMILY.spelling,
    describe,
};

const SPARSE: SparseDefaults =
    SparseDefaults { dense_layers: 1, count: 128, top_k: 8, width: 1408, groups: 1, kept_groups: 1, scale: 1.0 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    use_qk_norm: Option<bool>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let attention = Attention {
        qkv_bias: keys.attention_bias.unwrap_or(false),
        qk_norm: (keys.use_qk_norm == Some(true)).then_some(QkNorm::Head),
        ..common.attention.clone()
    };
    let layer = |(feed_forward, cache)| {
        LayerSpec::new(common.rms_norm_eps, Mixer::Attention(attention.clone()), feed_forward, cache)
    };
    let feed_forwards = deepseek_v3::feed_forwards(common, SPARSE, None)?;
    let layers: Vec<_> = feed_forwards.into_iter().zip(common.full_attention(None)?).map(layer).collect();
    Ok(Description { storage: deepseek_v3::storage(common)?, ..layers.into() })
}
