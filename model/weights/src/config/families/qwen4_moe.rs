//! Qwen4-MoE: Qwen3.8-Flash-Next with an indexer by default.

use super::{Common, ConfigError, Definition, Description, Dialect, qwen3_next, qwen4_exp};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen4MoeForCausalLM",
    model_type: "qwen4_moe_text",
    dialect: Dialect {
        multimodal: Some(["Qwen4MoeForConditionalGeneration", "qwen4_moe"]),
        ..qwen4_exp::FAMILY.dialect
    },
    describe,
    ..qwen4_exp::FAMILY
};

const INDEXER_HEADS: usize = 4;

fn describe(common: &Common) -> Result<Description, ConfigError> {
    qwen4_exp::on_streams(common, qwen3_next::experts(common)?, Some(INDEXER_HEADS))
}
