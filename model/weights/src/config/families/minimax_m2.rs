//! MiniMax-M2: queries and keys that are normed over all heads and partly rotated, and experts with a sigmoid router.

use serde::Deserialize;
use serde_json::Value;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, FeedForward, QkNorm,
    RotaryKeys, Scoring, Spelling, mixtral, refuse_if, rotated,
};

pub(super) const FAMILY: Definition = Definition {
    name: "MiniMaxM2ForCausalLM",
    model_type: "minimax_m2",
    defaults: Defaults {
        vocab_size: 200_064,
        hidden_size: 3072,
        intermediate_size: 1536,
        num_hidden_layers: 62,
        num_attention_heads: 48,
        num_key_value_heads: Some(8),
        head_dim: Some(128),
        max_position_embeddings: 196_608,
        rms_norm_eps: 1e-6,
        rope_theta: 5e6,
        eos_token_id: Some(200_020),
    },
    dialect: Dialect { rotary: RotaryKeys::Partial(1.0), ..Dialect::USUAL },
    spelling: Spelling {
        selection_bias: Some("block_sparse_moe"),
        rename: Some(|stored| Some(stored.replace(".mlp.e_score", ".block_sparse_moe.e_score"))),
        ..mixtral::FAMILY.spelling
    },
    describe,
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_local_experts", count: 256, top_k: 8 };

#[derive(Deserialize)]
struct Keys {
    partial_rotary_factor: Option<f64>,
    #[serde(default)]
    rope_parameters: Value,
    rotary_dim: Option<usize>,
    scoring_func: Option<String>,
    sliding_window: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    refuse_if(
        "scoring_func",
        keys.scoring_func.filter(|name| name != "sigmoid"),
        "it computes sigmoid in this family",
    )?;
    let mut attention = Attention { qk_norm: Some(QkNorm::Projection), ..common.attention.clone() };
    let share = keys.partial_rotary_factor.or(keys.rope_parameters["partial_rotary_factor"].as_f64());
    if let (Some(width), None) = (keys.rotary_dim, share) {
        attention.rotary_dim = rotated("rotary_dim", width, attention.head_dim)?;
    }
    let mut experts = common.experts(EXPERTS, common.intermediate_size()?, true)?;
    (experts.router.scoring, experts.router.selection_bias) = (Scoring::Sigmoid, true);
    Ok(common.layers(attention, FeedForward::Sparse(experts), common.full_attention(keys.sliding_window)?).into())
}
