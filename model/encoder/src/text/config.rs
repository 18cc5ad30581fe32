//! The description of an embedding model, whatever its source.

use serde::{Deserialize, Serialize};

use super::error::{EmbedderConfigError, InputError};
use crate::{Activation, NormKind, NormPlace, Spec, settings::SIZE_MAX};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Family {
    Bert,
    XlmRoberta,
    NomicBert,
    Qwen3,
}

impl Family {
    /// Applies the family's layer structure to the sizes in `plain`.
    pub fn spec(self, plain: Spec) -> Spec {
        let rotary = Spec { activation: Activation::Silu, gated: true, rotary_blocks: 1, ..plain };
        match self {
            Self::Bert | Self::XlmRoberta => Spec { norm_place: NormPlace::Post, ..plain },
            Self::NomicBert => Spec { norm_place: NormPlace::Post, ..rotary },
            Self::Qwen3 => Spec { norm: NormKind::Rms, qk_norm: true, causal: true, ..rotary },
        }
    }
}

/// How the rows of an input become one output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pooling {
    Mean,
    First,
    Last,
    /// A reranker's classifier on the first row, which gives one logit.
    Classifier,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Positions {
    /// A table, whose row `offset` is the first position.
    Learned {
        offset: usize,
    },
    Rotary {
        base: f32,
    },
}

/// The convention of a model's tensor names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Naming {
    Gguf,
    /// `prefix`, such as `bert.`, precedes all names except the classifier's.
    Transformers {
        prefix: String,
    },
}

/// Everything that defines a model's vectors, apart from its weights and tokenizer. Its JSON is stored in the log and
/// hashed into the model's id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EmbedderConfig {
    pub(super) family: Family,
    pub(super) naming: Naming,
    pub(super) spec: Spec,
    pub(super) positions: Positions,
    pub vocab_size: usize,
    /// The longest input, including its special tokens.
    pub tokens_max: usize,
    pub pooling: Pooling,
    /// Whether vectors are scaled to unit length.
    pub normalize: bool,
    /// Whether texts are lowercased before they are tokenized.
    pub lowercase: bool,
    /// The model's default prompt, which precedes each text or query.
    pub prompt: String,
}

/// A tokenized text, or a query with a document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    pub tokens: Vec<u32>,
    /// The tokens from this index on have token type 1.
    pub second: usize,
}

impl EmbedderConfig {
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("it has no maps")
    }

    /// Parses and validates the result of [`to_json`](Self::to_json).
    pub fn from_json(json: &[u8]) -> Result<Self, EmbedderConfigError> {
        let config: Self = serde_json::from_slice(json).map_err(EmbedderConfigError::Json)?;
        config.validate().map(|()| config)
    }

    pub(super) fn validate(&self) -> Result<(), EmbedderConfigError> {
        self.spec.check()?;
        for (name, size) in [("vocabulary size", self.vocab_size), ("length limit", self.tokens_max)] {
            if !(1..=SIZE_MAX).contains(&size) {
                return Err(EmbedderConfigError::OutOfRange { name, size });
            }
        }
        match (self.positions, self.spec.rotary_blocks) {
            (Positions::Learned { offset: 0..=SIZE_MAX }, 0) => Ok(()),
            (Positions::Rotary { base }, 1) if base.is_finite() && base >= 1.0 => Ok(()),
            _ => Err(EmbedderConfigError::Positions),
        }
    }

    pub fn family(&self) -> &'static str {
        match self.family {
            Family::Bert => "bert",
            Family::XlmRoberta => "xlm-roberta",
            Family::NomicBert => "nomic-bert",
            Family::Qwen3 => "qwen3",
        }
    }

    pub fn layers(&self) -> usize {
        self.spec.layers
    }

    pub fn is_reranker(&self) -> bool {
        self.pooling == Pooling::Classifier
    }

    /// The length of an output; 1 for a reranker.
    pub fn dimensions(&self) -> usize {
        if self.is_reranker() { 1 } else { self.spec.width }
    }

    /// The number of weights in the token embeddings and the layers, without biases.
    pub fn parameters(&self) -> u64 {
        let layer_weights: usize =
            self.spec.modules(false).iter().map(|(_, shape)| shape.iter().product::<usize>()).sum();
        (self.vocab_size * self.spec.width + self.spec.layers * layer_weights) as u64
    }

    /// An upper bound on the memory of a loaded model beside its blob: the biases and norms, as f32.
    pub fn vector_bytes(&self) -> u64 {
        let layer_floats: usize = self.spec.modules(false).iter().map(|(_, shape)| 2 * shape[0]).sum();
        ((self.spec.layers + 1) * layer_floats * size_of::<f32>()) as u64
    }

    /// The working memory of one batch with `tokens` tokens in all.
    pub fn scratch_bytes(&self, tokens: usize) -> u64 {
        self.spec.scratch_bytes(tokens)
    }

    /// Fails unless the model can compute `input`.
    pub fn check(&self, input: &Input) -> Result<(), InputError> {
        let count = input.tokens.len();
        let Self { tokens_max, vocab_size, .. } = *self;
        if let Some(&token) = input.tokens.iter().find(|token| **token as usize >= vocab_size) {
            return Err(InputError::UnknownToken { token, vocab_size });
        }
        if !(1..=tokens_max).contains(&count) {
            return Err(InputError::Length { count, tokens_max });
        }
        Ok(())
    }
}
