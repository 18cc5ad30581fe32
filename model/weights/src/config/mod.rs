//! Parses and validates `config.json`.
//!
//! [`ModelSpec`] is the full description of a model, with a [`LayerSpec`] per layer; each file in `families` builds one
//! from its family's keys.
//!
//! Unsupported features are rejected with an error that names them, because a wrongly computed model would just look
//! like a bad model. Invariant: the decoder can run every parsed `ModelSpec`, all sizes in its layer specs but
//! the rotary widths are positive, and the product of two sizes does not overflow.

mod common;
mod compressed;
mod families;
mod layer;
mod ngram_keys;
mod ngrams;
mod per_layer;
mod rope;
mod rotary;
mod sizes;
mod sparse;
mod spec;
mod storage;
mod streams;
#[cfg(test)]
mod tests;
mod windows;

pub use compressed::{CompressedAttention, Indexer, Pool, Pooling};
pub use families::Family;
pub(crate) use families::{FusedNames, Spelling};
pub use layer::{
    Attention, CacheKind, DeltaNet, Experts, FeedForward, Groups, LatentAttention, LayerSpec, Mixer, Recurrence,
    Router, Scoring, Shared,
};
pub use ngrams::Ngrams;
pub use per_layer::PerLayerInputs;
pub(crate) use rope::RopeScaling;
use rope::Yarn;
use rotary::Llama3;
pub(crate) use rotary::RotaryScaling;
pub use rotary::{QueryScale, Rotary};
pub use spec::{ModelSpec, Multipliers};
pub(crate) use storage::{ExpertForm, Storage};
pub use streams::{Mixing, Streams};

pub(crate) use crate::matrix::Activation;

/// Largest value accepted for a size in `config.json`. It exceeds every known model, and a product of two fits in u64.
const SIZE_MAX: usize = 1 << 24;

/// The scope of the norm applied to queries and keys before RoPE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QkNorm {
    /// Per head, with weights `[head_dim]`.
    Head,
    /// Across all heads, with weights as wide as the projection.
    Projection,
}

/// An invalid or unsupported `config.json`.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("config.json is not valid: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("config.json lacks `{0}`")]
    Missing(&'static str),
    #[error("{}", families::unsupported(found))]
    Architecture { found: String },
    #[error("config.json sets {field} = {value}, which coel does not compute ({supported})")]
    Unsupported { field: &'static str, value: String, supported: &'static str },
    #[error(
        "the checkpoint is FP8 with one scale per tensor, and coel reads FP8 only with one scale per block; use a GGUF \
         file of the model, or make one with llama.cpp's `convert_hf_to_gguf.py --outtype q8_0 FOLDER`"
    )]
    PerTensorFp8,
    #[error("config.json sets {field} = {value}: {why}")]
    Invalid { field: &'static str, value: String, why: &'static str },
}

fn invalid(field: &'static str, value: impl ToString, why: &'static str) -> ConfigError {
    ConfigError::Invalid { field, value: value.to_string(), why }
}

/// Rejects `field` as unsupported if `value` is set. Callers filter out the supported values first.
fn refuse_if(field: &'static str, value: Option<impl ToString>, supported: &'static str) -> Result<(), ConfigError> {
    value.map_or(Ok(()), |value| Err(ConfigError::Unsupported { field, value: value.to_string(), supported }))
}
