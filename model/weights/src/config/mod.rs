//! `config.json`: what a checkpoint says it is.
//!
//! [`ModelSpec`] is the full description of a model, with a [`LayerSpec`] for each layer; each file in `families` builds one
//! from its family's keys. [`ModelConfig`] is a flat view of it, whose field names are the checkpoint's. A feature that the
//! decoder does not compute is refused by name, because a model computed wrongly looks like a bad model. Invariant: the
//! decoder runs every `ModelSpec` that was parsed, all sizes in its layer specs are positive, and products of two do not
//! overflow.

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
    Attention, CacheKind, DeltaNet, Experts, FeedForward, Groups, LatentAttention, LayerSpec, Mixer, Norm, Router,
    Scoring, Shared,
};
pub use ngrams::Ngrams;
pub use rope::{RopeScaling, Yarn};
pub use rotary::{Llama3, Rotary, RotaryScaling};
pub use spec::{ModelSpec, Multipliers};
pub(crate) use storage::{ExpertForm, Storage};
pub use streams::{Mixing, Streams};

pub use crate::matrix::Activation;
use crate::matrix::DType;

/// Largest value accepted for a size in `config.json`: above every known model, and products of two fit u64.
const SIZE_MAX: usize = 1 << 24;

/// The families that a [`ModelConfig`] fully describes. This list is closed: new families are added to [`Family`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// Qwen1.5-MoE and Qwen2-MoE: biased projections, a gated shared expert.
    Qwen2Moe,
    /// Qwen3-MoE: each head's query and key normed.
    Qwen3Moe,
    /// Mixtral: plain attention, weights of the chosen experts always normalised.
    Mixtral,
    /// OLMoE: queries and keys normed over all heads together, perhaps clipped.
    Olmoe,
}

impl Architecture {
    /// Their names in `config.json`.
    pub const NAMES: [&str; 4] =
        [Self::Qwen2Moe.name(), Self::Qwen3Moe.name(), Self::Mixtral.name(), Self::Olmoe.name()];

    pub const fn name(self) -> &'static str {
        Family::of(self).name()
    }
}

/// Over what queries and keys are normed before they are rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QkNorm {
    /// Each head by itself: weights `[head_dim]`.
    Head,
    /// All heads together: weights as wide as the projection.
    Projection,
}

/// Why a `config.json` is refused.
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

/// Shape and constants of a model, named as in the checkpoint (where families differ, as in Qwen's).
///
/// This fully describes the [`Architecture`]s. For any other [`Family`] it is a [view](ModelSpec::config) of the shapes.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelConfig {
    pub architecture: Architecture,
    pub vocab_size: usize,
    pub hidden_size: usize,
    pub num_hidden_layers: usize,
    pub num_attention_heads: usize,
    pub num_key_value_heads: usize,
    pub head_dim: usize,
    /// Context length, tokens; with YaRN, what that makes of it.
    pub max_position_embeddings: usize,
    pub rms_norm_eps: f32,
    pub rope_theta: f32,
    pub rope_scaling: RopeScaling,
    /// In the layers of [`sliding_layers`](Self::sliding_layers) a token attends to so many, itself the last.
    pub sliding_window: Option<usize>,
    pub sliding_layers: BTreeSet<usize>,
    /// Whether the projections to queries, keys and values have biases.
    pub qkv_bias: bool,
    /// Whether the projection after attention has a bias too (`attention_bias`, which means all four).
    pub o_bias: bool,
    pub qk_norm: Option<QkNorm>,
    /// Queries, keys and values are cut to `-clip_qkv..=clip_qkv`, after the norm.
    pub clip_qkv: Option<f32>,
    pub tie_word_embeddings: bool,
    /// Experts of a sparse layer. In a dense model this and the next two fields are 0.
    pub num_experts: usize,
    pub num_experts_per_tok: usize,
    pub moe_intermediate_size: usize,
    /// Width of the shared expert, which computes every row; `None` for families without one.
    pub shared_expert_intermediate_size: Option<usize>,
    pub norm_topk_prob: bool,
    /// Width of the feed-forward block in layers without experts; `None` where every layer has experts.
    pub intermediate_size: Option<usize>,
    /// Layers without experts, whatever `decoder_sparse_step` says.
    pub mlp_only_layers: BTreeSet<usize>,
    /// Every so many layers, the last one has experts.
    pub decoder_sparse_step: usize,
    /// Tokens that end a text, from `config.json`.
    pub eos_token_id: Vec<u32>,
    /// The element type according to the checkpoint.
    pub dtype: DType,
}

impl ModelConfig {
    /// Reads and validates the text of a `config.json` of one of the [`Architecture`]s. [`ModelSpec::parse`] reads every family.
    pub fn parse(json: &str) -> Result<Self, ConfigError> {
        let spec = ModelSpec::parse(json)?;
        match spec.family().is_architecture() {
            true if spec.config().rms_norm_eps.is_nan() => Err(ConfigError::Unsupported {
                field: "gguf",
                value: "{...}".into(),
                supported: "a ModelConfig cannot describe this file's row order; use ModelSpec::parse",
            }),
            true => Ok(Self::clone(spec.config())),
            false => Err(ConfigError::Architecture { found: spec.family().name().into() }),
        }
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

    /// How many tokens a token of layer `layer` attends to, itself the last; `None` where that is all before it.
    pub fn window(&self, layer: usize) -> Option<usize> {
        self.sliding_window.filter(|_| self.sliding_layers.contains(&layer))
    }

    /// All experts of all layers.
    pub fn experts_total(&self) -> usize {
        self.sparse_layers().count() * self.num_experts
    }
}

fn invalid(field: &'static str, value: impl ToString, why: &'static str) -> ConfigError {
    ConfigError::Invalid { field, value: value.to_string(), why }
}

/// Refuses `field` if there is a `value`: callers filter out the values that are computed.
fn refuse_if(field: &'static str, value: Option<impl ToString>, supported: &'static str) -> Result<(), ConfigError> {
    value.map_or(Ok(()), |value| Err(ConfigError::Unsupported { field, value: value.to_string(), supported }))
}
