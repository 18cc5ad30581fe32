//! Mixtral: plain attention with an optional window, and routed experts whose weights always sum to 1.

use serde::Deserialize;

use super::{Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, FeedForward, Spelling};

pub(super) const FAMILY: Definition = Definition {
    name: "MixtralForCausalLM",
    model_type: "mixtral",
    defaults: Defaults {
        vocab_size: 32_000,
        hidden_size: 4096,
        intermediate_size: 14_336,
        num_hidden_layers: 32,
        num_attention_heads: 32,
        num_key_value_heads: Some(8),
        head_dim: None,
        max_position_embeddings: 131_072,
        rms_norm_eps: 1e-5,
        rope_theta: 1e6,
        eos_token_id: Some(2),
    },
    dialect: Dialect { gguf_interleaves_rotary: true, ..Dialect::USUAL },
    spelling: Spelling { sparse_block: "block_sparse_moe", expert: ["w1", "w3", "w2"], ..Spelling::USUAL },
    describe,
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_local_experts", count: 8, top_k: 2 };

#[derive(Deserialize)]
struct Keys {
    sliding_window: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let experts = common.experts(EXPERTS, common.intermediate_size()?, true)?;
    let caches = common.uniform_window(keys.sliding_window)?;
    Ok(common.layers(common.attention.clone(), FeedForward::Sparse(experts), caches).into())
}
