//! Parses and validates `config.json`.
//!
//! [`ModelSpec`] is the full description of a model, with a [`LayerSpec`] per layer; each file in `families` builds one
//! from its family's keys. [`ModelConfig`] is a flat view of it with the checkpoint's field names.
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
mod rope;
mod rotary;
mod sparse;
mod spec;
mod storage;
mod streams;
#[cfg(test)]
mod tests;
mod view;
mod windows;

use std::collections::BTreeSet;

pub use compressed::{CompressedAttention, Indexer, Pool, Pooling};
pub use families::Family;
pub(crate) use families::{FusedNames, Spelling};
pub use layer::{
    Attention, CacheKind, DeltaNet, Experts, FeedForward, Groups, LatentAttention, LayerSpec, Mixer, Norm, Recurrence,
    Router, Scoring, Shared,
};
pub use ngrams::Ngrams;
pub use rope::{RopeScaling, Yarn};
pub use rotary::{Llama3, Rotary, RotaryScaling};
pub use spec::{ModelSpec, Multipliers};
pub(crate) use storage::{ExpertForm, Storage};
pub use streams::{Mixing, Streams};

pub use crate::matrix::Activation;
use crate::matrix::DType;

/// Largest value accepted for a size in `config.json`. It exceeds every known model, and a product of two fits in u64.
const SIZE_MAX: usize = 1 << 24;

/// The families that a [`ModelConfig`] fully describes. This list is closed: new families are added to [`Family`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// Qwen1.5-MoE and Qwen2-MoE: biased projections, a gated shared expert.
    Qwen2Moe,
    /// Qwen3-MoE: per-head QK norm.
    Qwen3Moe,
    /// Mixtral: plain attention, weights of the chosen experts always normalised.
    Mixtral,
    /// OLMoE: QK norm across all heads, with optional clipping.
    Olmoe,
}

impl Architecture {
    /// The architectures' names in `config.json`.
    pub const NAMES: [&str; 4] =
        [Self::Qwen2Moe.name(), Self::Qwen3Moe.name(), Self::Mixtral.name(), Self::Olmoe.name()];

    pub const fn name(self) -> &'static str {
        Family::of(self).name()
    }
}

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
    #[error("config.json sets {field} = {value}: {why}")]
    Invalid { field: &'static str, value: String, why: &'static str },
}

/// Shape and constants of a model. Fields are named as in `config.json`, following Qwen where families differ.
///
/// This fully describes the [`Architecture`]s. For any other [`Family`] it is a [view](ModelSpec::config) of the
/// shapes.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelConfig {
    pub architecture: Architecture,
    pub vocab_size: usize,
    pub hidden_size: usize,
    pub num_hidden_layers: usize,
    pub num_attention_heads: usize,
    pub num_key_value_heads: usize,
    pub head_dim: usize,
    /// Context length in tokens, after any YaRN extension.
    pub max_position_embeddings: usize,
    pub rms_norm_eps: f32,
    pub rope_theta: f32,
    pub rope_scaling: RopeScaling,
    /// The attention window of the [`sliding_layers`](Self::sliding_layers) in tokens, including the current one.
    pub sliding_window: Option<usize>,
    pub sliding_layers: BTreeSet<usize>,
    /// Whether the projections to queries, keys and values have biases.
    pub qkv_bias: bool,
    /// Whether the output projection has a bias (`attention_bias` enables all four).
    pub o_bias: bool,
    pub qk_norm: Option<QkNorm>,
    /// Queries, keys and values are clamped to `-clip_qkv..=clip_qkv`, after the norm.
    pub clip_qkv: Option<f32>,
    pub tie_word_embeddings: bool,
    /// Experts of a sparse layer. In a dense model this and the next two fields are 0.
    pub num_experts: usize,
    pub num_experts_per_tok: usize,
    pub moe_intermediate_size: usize,
    /// Width of the shared expert; `None` for families without one.
    pub shared_expert_intermediate_size: Option<usize>,
    pub norm_topk_prob: bool,
    /// Width of the feed-forward block in dense layers; `None` if every layer has experts.
    pub intermediate_size: Option<usize>,
    /// Dense layers, regardless of `decoder_sparse_step`.
    pub mlp_only_layers: BTreeSet<usize>,
    /// Every `decoder_sparse_step`-th layer has experts, counting from 1.
    pub decoder_sparse_step: usize,
    /// EOS tokens from `config.json`.
    pub eos_token_id: Vec<u32>,
    /// The element type according to the checkpoint.
    pub dtype: DType,
}

impl ModelConfig {
    /// Reads and validates the text of a `config.json` of one of the [`Architecture`]s. [`ModelSpec::parse`] reads
    /// every family.
    pub fn parse(json: &str) -> Result<Self, ConfigError> {
        let spec = ModelSpec::parse(json)?;
        if !spec.family().is_architecture() {
            return Err(ConfigError::Architecture { found: spec.family().name().into() });
        }
        // A view that omits part of its model is marked by a NaN epsilon.
        let is_view_incomplete = spec.config().rms_norm_eps.is_nan();
        if is_view_incomplete {
            return Err(ConfigError::Unsupported {
                field: "gguf",
                value: "{...}".into(),
                supported: "a ModelConfig cannot describe this file's row order; use ModelSpec::parse",
            });
        }
        Ok(Self::clone(spec.config()))
    }

    /// Width of all query heads together.
    pub fn q_width(&self) -> usize {
        self.num_attention_heads * self.head_dim
    }

    /// Width of all key (or value) heads together.
    pub fn kv_width(&self) -> usize {
        self.num_key_value_heads * self.head_dim
    }

    /// Whether layer `layer` exists and has routed experts; a layer without them has one feed-forward block instead.
    pub fn is_sparse(&self, layer: usize) -> bool {
        layer < self.num_hidden_layers
            && !self.mlp_only_layers.contains(&layer)
            && (layer + 1).is_multiple_of(self.decoder_sparse_step)
    }

    /// The layers with routed experts, ascending; none in a dense model.
    pub fn sparse_layers(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..self.num_hidden_layers).filter(|layer| self.is_sparse(*layer))
    }

    /// The attention window of `layer` in tokens, including the current one; `None` for full attention.
    pub fn window(&self, layer: usize) -> Option<usize> {
        self.sliding_window.filter(|_| self.sliding_layers.contains(&layer))
    }

    /// The number of routed experts in the model.
    pub fn experts_total(&self) -> usize {
        self.sparse_layers().count() * self.num_experts
    }
}

fn invalid(field: &'static str, value: impl ToString, why: &'static str) -> ConfigError {
    ConfigError::Invalid { field, value: value.to_string(), why }
}

/// Rejects `field` as unsupported if `value` is set. Callers filter out the supported values first.
fn refuse_if(field: &'static str, value: Option<impl ToString>, supported: &'static str) -> Result<(), ConfigError> {
    value.map_or(Ok(()), |value| Err(ConfigError::Unsupported { field, value: value.to_string(), supported }))
}
