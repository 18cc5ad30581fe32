//! Granite MoE: Mixtral's layers with four scalar multipliers, published with the experts of a layer fused.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, FeedForward,
    Multipliers, Spelling, mixtral, positive,
};

pub(super) const FAMILY: Definition = Definition {
    name: "GraniteMoeForCausalLM",
    model_type: "granitemoe",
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
    dialect: Dialect { gguf_interleaves_rotary: true, ..Dialect::USUAL },
    spelling: Spelling {
        published: Some([
            "block_sparse_moe.input_linear.weight",
            "block_sparse_moe.output_linear.weight",
            "block_sparse_moe.router.layer.weight",
        ]),
        fused: &[
            [
                "block_sparse_moe.experts.gate_up_proj",
                "block_sparse_moe.experts.down_proj",
                "block_sparse_moe.router.weight",
            ],
            Spelling::FUSED,
        ],
        // Granite stores only fused experts, so the per-expert pieces get Mixtral's names.
        ..mixtral::FAMILY.spelling
    },
    describe,
};

pub(super) const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_local_experts", count: 8, top_k: 2 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    embedding_multiplier: Option<f32>,
    attention_multiplier: Option<f32>,
    residual_multiplier: Option<f32>,
    logits_scaling: Option<f32>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let bias = keys.attention_bias.unwrap_or(false);
    let attention = Attention { qkv_bias: bias, o_bias: bias, ..common.attention.clone() };
    let experts = common.experts(EXPERTS, common.intermediate_size()?, true)?;
    let layers = common.layers(attention, FeedForward::Sparse(experts), common.full_attention(None)?);
    Ok(Description { multipliers: Some(multipliers(common)?), ..layers.into() })
}

pub(super) fn multipliers(common: &Common) -> Result<Multipliers, ConfigError> {
    let keys: Keys = common.keys()?;
    Ok(Multipliers {
        embedding_multiplier: positive("embedding_multiplier", keys.embedding_multiplier.unwrap_or(1.0))?,
        attention_multiplier: positive("attention_multiplier", keys.attention_multiplier.unwrap_or(1.0))?,
        residual_multiplier: positive("residual_multiplier", keys.residual_multiplier.unwrap_or(1.0))?,
        logits_scaling: positive("logits_scaling", keys.logits_scaling.unwrap_or(1.0))?,
    })
}
