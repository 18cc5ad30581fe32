//! Gemma 4 12B: the dense layers of Gemma 4 with other defaults. Its embedders of images and audio are skipped.

use super::{
    Common, ConfigError, Defaults, Definition, Description, Dialect, Spelling,
    gemma4::{self, LayerDefaults},
};

pub(super) const FAMILY: Definition = Definition {
    name: "Gemma4UnifiedForCausalLM",
    model_type: "gemma4_unified_text",
    defaults: Defaults { max_position_embeddings: 262_144, ..gemma4::FAMILY.defaults },
    dialect: Dialect {
        multimodal: Some(["Gemma4UnifiedForConditionalGeneration", "gemma4_unified"]),
        ..gemma4::FAMILY.dialect
    },
    spelling: Spelling {
        export: Some(|name| name.replacen("model.", "model.language_model.", 1)),
        ..gemma4::FAMILY.spelling
    },
    describe,
};

fn describe(common: &Common) -> Result<Description, ConfigError> {
    gemma4::with_defaults(common, LayerDefaults { window: 1024, per_layer_width: 0 })
}
