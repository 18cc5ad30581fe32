//! The text model of Qwen3-VL-MoE: the layers of Qwen3-MoE. For text, its multimodal RoPE reduces to ordinary RoPE.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, ExpertForm,
    FeedForward, QkNorm, Source, Spelling, qwen3_moe, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen3VLMoeForConditionalGeneration",
    model_type: "qwen3_vl_moe_text",
    defaults: Defaults {
        intermediate_size: 5632,
        num_attention_heads: 16,
        num_key_value_heads: Some(16),
        max_position_embeddings: 128_000,
        rope_theta: 5e5,
        ..qwen3_moe::FAMILY.defaults
    },
    dialect: Dialect { multimodal: Some(["Qwen3VLMoeForConditionalGeneration", "qwen3_vl_moe"]), ..Dialect::USUAL },
    spelling: Spelling {
        published: Some(Spelling::FUSED),
        fused: &[],
        export: Some(|name| name.replacen("model.", "model.language_model.", 1)),
        ..Spelling::USUAL
    },
    describe,
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 60, top_k: 4 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    moe_intermediate_size: Option<usize>,
    transformers_version: Option<String>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let bias = keys.attention_bias.unwrap_or(false);
    let attention = Attention { qkv_bias: bias, o_bias: bias, qk_norm: Some(QkNorm::Head), ..common.attention.clone() };
    let width = size("moe_intermediate_size", keys.moe_intermediate_size.unwrap_or(1408))?;
    let experts = FeedForward::Sparse(common.experts(EXPERTS, width, true)?);
    let mut description = common.with_dense_layers(common.layers(attention, experts, common.full_attention(None)?))?;
    // transformers 4, which wrote the published checkpoints, stores these experts transposed. The layout cannot be
    // inferred from tensor shapes, because a peer derives it from the configuration alone. A mismatch is always
    // detected, since the two tensors cannot both be square.
    let is_fused = matches!(common.source, Source::Plain | Source::Fp8 { .. });
    if is_fused && keys.transformers_version.is_none_or(|version| version.starts_with("4.")) {
        description.storage.experts = ExpertForm::TransposedHalves;
    }
    Ok(description)
}
