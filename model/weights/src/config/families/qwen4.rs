//! Dense Qwen4: the mixers and streams of Qwen3.8-Flash-Next, with dense blocks and without n-gram embeddings.

use super::{Common, ConfigError, Defaults, Definition, Description, Dialect, FeedForward, qwen4_exp};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen4ForCausalLM",
    model_type: "qwen4_text",
    defaults: Defaults { intermediate_size: 12_288, ..qwen4_exp::FAMILY.defaults },
    dialect: Dialect { multimodal: Some(["Qwen4ForConditionalGeneration", "qwen4"]), ..qwen4_exp::FAMILY.dialect },
    describe,
    ..qwen4_exp::FAMILY
};

const INDEXER_HEADS: usize = 16;

fn describe(common: &Common) -> Result<Description, ConfigError> {
    qwen4_exp::on_streams(common, FeedForward::Dense { width: common.intermediate_size()? }, Some(INDEXER_HEADS))
}
