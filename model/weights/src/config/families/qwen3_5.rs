//! Dense Qwen3.5 and Qwen3.6: the mixers of Qwen3.5-MoE, each followed by a dense block.

use super::{Common, ConfigError, Defaults, Definition, Description, Dialect, FeedForward, qwen3_5_moe};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen3_5ForCausalLM",
    model_type: "qwen3_5_text",
    defaults: Defaults {
        hidden_size: 4096,
        intermediate_size: 12_288,
        num_hidden_layers: 32,
        num_key_value_heads: Some(4),
        ..qwen3_5_moe::FAMILY.defaults
    },
    dialect: Dialect {
        multimodal: Some(["Qwen3_5ForConditionalGeneration", "qwen3_5"]),
        ..qwen3_5_moe::FAMILY.dialect
    },
    describe,
    ..qwen3_5_moe::FAMILY
};

fn describe(common: &Common) -> Result<Description, ConfigError> {
    qwen3_5_moe::hybrid(common, FeedForward::Dense { width: common.intermediate_size()? })
}
