//! Kimi K2 and the text model of Kimi K2.5: DeepSeek-V3 under other names.
//!
//! The published Kimi K2 names DeepSeek-V3 as its architecture, and is read as that family.

use super::{Definition, Dialect, Spelling, deepseek_v3};

pub(super) const FAMILY: Definition = Definition {
    name: "KimiK25ForConditionalGeneration",
    model_type: "kimi_k2",
    dialect: Dialect { multimodal: Some(["Kimi_K25ForConditionalGeneration", "kimi_k25"]), ..Dialect::USUAL },
    spelling: Spelling {
        rename: Some(rename),
        export: Some(|name| format!("language_model.{name}")),
        ..deepseek_v3::FAMILY.spelling
    },
    ..deepseek_v3::FAMILY
};

/// Strips the `language_model` prefix, which the output head has too. transformers saves the layers as `blocks`.
fn rename(stored: &str) -> Option<String> {
    Some(stored.strip_prefix("language_model.").unwrap_or(stored).replacen("model.blocks.", "model.layers.", 1))
}
