//! Recognizes models that an earlier release registered although they compute wrong replies.
//!
//! Such a model stays registered, with its files and adapters, so that an import can replace it. Requests and training
//! are refused.

use std::collections::BTreeMap;

use coel_store::Blobs;

use super::registry::ModelMeta;
use super::truncated::lacks_layers;

/// The first pattern of llama.cpp's fallback pre-tokenizer, as a JSON string. No supported family was trained with it.
const FALLBACK_PATTERN: &str = r#""[\\p{P}$+<=>^~|]+""#;

/// Why a registered model is refused. The message continues the model's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Flaw {
    #[error("lacks its last layer, which an earlier release left out; import or pull it again")]
    NoLastLayer,
    #[error("is from a GGUF file that names no pre-tokenizer; import or pull a newer conversion")]
    NoPreTokenizer,
}

#[derive(Debug, thiserror::Error)]
#[error("model '{name}' is not served, because it {flaw}")]
pub(crate) struct FlawedModel {
    pub name: String,
    pub flaw: Flaw,
}

impl Flaw {
    /// The flaw of the model that was built from `files`. Blocks.
    pub(super) fn of(meta: &ModelMeta, files: &BTreeMap<String, Vec<u8>>, blobs: &Blobs) -> Option<Self> {
        if lacks_layers(meta.spec(), &meta.manifest, blobs) {
            return Some(Self::NoLastLayer);
        }
        (meta.spec().is_gguf() && has_fallback_pattern(files.get("tokenizer.json")?)).then_some(Self::NoPreTokenizer)
    }
}

fn has_fallback_pattern(tokenizer: &[u8]) -> bool {
    str::from_utf8(tokenizer).is_ok_and(|json| json.contains(FALLBACK_PATTERN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fallback_pre_tokenizer_is_a_flaw() {
        for (pattern, is_flaw) in [(r"[\p{P}$+<=>^~|]+", true), (r"\s?\p{P}+", false)] {
            let split = serde_json::json!({"type": "Split", "pattern": {"Regex": pattern}});
            assert_eq!(has_fallback_pattern(split.to_string().as_bytes()), is_flaw, "{pattern}");
        }
    }
}
