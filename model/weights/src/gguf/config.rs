//! Generates `config.json` from GGUF metadata.
//!
//! Missing keys take llama.cpp's built-in default for the architecture. The presence of optional tensors, such as
//! biases and the output head, sets the corresponding keys. The result is hashed into the model id, so changing the
//! keys or their order gives every GGUF model a new id.

mod deepseek;
pub(crate) mod error;
mod granite;
mod hybrid;
mod nemotron;
mod plain;
mod rope;
mod sliding;
mod source;

use serde_json::{Map, Value, json};

use self::{
    error::{ArchitectureError, SettingError},
    source::Source,
};
use super::{Metadata, keys::Keys, metadata::KeyError, table::Table};

type Describe = fn(&Source, &mut Config) -> Result<(), SettingError>;

/// The values of `general.architecture` that coel runs.
const ARCHITECTURES: [(&str, Describe); 28] = [
    ("llama", plain::llama),
    ("qwen2", plain::qwen2),
    ("qwen3", plain::qwen3),
    ("qwen2moe", plain::qwen2_moe),
    ("qwen3moe", plain::qwen3_moe),
    ("qwen3vl", plain::qwen3),
    ("qwen3vlmoe", plain::qwen3_vl_moe),
    ("olmoe", plain::olmoe),
    ("granitemoe", plain::granite_moe),
    ("granitehybrid", granite::granite_hybrid),
    ("minimax-m2", plain::minimax_m2),
    ("hy_v3", plain::hy_v3),
    ("qwen3next", hybrid::qwen3_next),
    ("qwen35", hybrid::qwen3_5),
    ("qwen35moe", hybrid::qwen3_5_moe),
    ("qwen4exp", hybrid::qwen4_exp),
    ("gpt-oss", sliding::gpt_oss),
    ("flint", sliding::flint),
    ("gemma4", sliding::gemma4),
    ("deepseek2", deepseek::deepseek2),
    ("mistral4", deepseek::mistral4),
    ("deepseek4", deepseek::deepseek4),
    ("glm4moe", deepseek::glm4_moe),
    ("deepseek32", deepseek::deepseek32),
    ("glm-dsa", deepseek::glm_dsa),
    ("glm5-next", deepseek::glm5_next),
    ("nemotron_h", nemotron::nemotron_h),
    ("nemotron_h_moe", nemotron::nemotron_h),
];

/// The file's architecture. Fails unless it is a supported language model.
pub(super) fn architecture(metadata: &Metadata) -> Result<&'static str, ArchitectureError> {
    let found = metadata.get_string("general.architecture")?;
    match (metadata.get_string("general.type")?, found) {
        (Some("mmproj"), _) | (_, Some("clip")) => return Err(ArchitectureError::Projector),
        (Some(kind), _) if kind != "model" => return Err(ArchitectureError::NotAModel { kind: kind.to_owned() }),
        _ => {}
    }
    // Tensors in a Hadamard-rotated basis have the usual names and shapes, but work only on rotated activations.
    if let Some((key, _)) = metadata.iter().find(|(key, _)| key.starts_with("prism.hadamard.")) {
        return Err(ArchitectureError::RotatedBasis { key: key.to_owned() });
    }
    let found = found.ok_or_else(|| KeyError::Missing { key: "general.architecture".to_owned() })?;
    let known = ARCHITECTURES.iter().map(|(name, _)| *name).find(|name| *name == found);
    known.ok_or_else(|| ArchitectureError::Unsupported { found: found.to_owned() })
}

/// The text of `config.json`, for a file of the given [`architecture`].
pub(super) fn generate(metadata: &Metadata, architecture: &str, table: &Table) -> Result<Vec<u8>, SettingError> {
    let source = Source::new(Keys { metadata, architecture }, table)?;
    let mut config = source.common()?;
    for (_, describe) in ARCHITECTURES.iter().filter(|(name, _)| *name == architecture) {
        describe(&source, &mut config)?;
    }
    let mut text = serde_json::to_vec_pretty(&config.0).expect("a JSON value");
    text.push(b'\n');
    Ok(text)
}

struct Config(Map<String, Value>);

impl Config {
    /// Sets the keys of the JSON object `keys`.
    fn set(&mut self, keys: Value) {
        self.0.extend(keys.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())));
    }

    fn family(&mut self, name: &str, model_type: &str) {
        self.set(json!({"architectures": [name], "model_type": model_type}));
    }
}

/// Builds `layer_types`: `marked` where `marks` is true, otherwise `full_attention`.
fn layer_types(marks: &[bool], marked: &str) -> Value {
    marks.iter().map(|mark| if *mark { marked } else { "full_attention" }).collect()
}
