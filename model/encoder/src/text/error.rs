//! The reasons to refuse an embedding model or an input. Each message includes its cause.

use std::error::Error;

use coel_weights::error::LoadError;

use super::checkpoint::{CONFIG, MODULES, POOLING};
use crate::{SettingsError, SpecError};

/// A description that is invalid or unsupported, or that does not match the model's tensors.
#[derive(Debug, thiserror::Error)]
pub enum EmbedderConfigError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error("unsupported embedding model {0:?}; coel runs bert, xlm-roberta, nomic_bert and qwen3")]
    ModelType(String),
    #[error("{CONFIG}: unsupported activation {0:?}")]
    Activation(String),
    #[error(
        "{MODULES}: unsupported module {kind:?} in {path:?}; coel runs embedding models with the modules \
         Transformer, Pooling and Normalize"
    )]
    Module { kind: String, path: String },
    #[error(
        "an embedding model needs {MODULES} and {POOLING}, which state its pooling; copy them from its source, or use \
         a model published for sentence-transformers"
    )]
    NoPoolingFiles,
    #[error("{POOLING} has the pooling modes {0:?}; coel needs one of mean, cls and lasttoken")]
    PoolingModes(Vec<String>),
    #[error("only BERT and XLM-RoBERTa rerankers are supported")]
    RerankerFamily,
    #[error("it is a classifier with {0} labels, but a reranker has one")]
    Labels(usize),

    /// A GGUF key is missing, or has the wrong type or range.
    #[error("{0}")]
    Metadata(Box<dyn Error + Send + Sync>),
    #[error("unsupported embedding model {0:?}; coel runs bert, nomic-bert and qwen3")]
    Architecture(String),
    #[error("scaled or partial RoPE ({key}) is not supported in embedding models")]
    Rope { key: String },
    #[error("Qwen3 rerankers are not supported; use a BERT or XLM-RoBERTa reranker")]
    Qwen3Reranker,
    #[error(
        "this reranker's file lacks a layer of its classifier (cls or cls.output), so its \
         scores would be wrong; use the model's safetensors"
    )]
    PartialClassifier,
    #[error(
        "metadata key {key} does not state this embedding model's pooling; use a newer conversion or its safetensors"
    )]
    NoPoolingType { key: String },
    #[error("metadata key {key} is {value}, which is not a known pooling type")]
    PoolingType { key: String, value: i64 },

    #[error("the embedding model's description is malformed: {0}")]
    Json(serde_json::Error),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("its {name} is {size}; it must be between 1 and 2^24")]
    OutOfRange { name: &'static str, size: usize },
    #[error("its rotary base or position offset is out of range")]
    Positions,

    #[error("{0}")]
    Load(LoadError),
    #[error("tensor {0} is missing")]
    MissingTensor(String),
    #[error("tensor {name} is not part of a {family} embedding model as coel computes it")]
    UnusedTensor { name: String, family: &'static str },
}

impl EmbedderConfigError {
    pub(super) fn metadata(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Metadata(cause.into())
    }
}

/// An input that the model cannot compute.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    #[error("token {token} is not in the model's vocabulary of {vocab_size} tokens")]
    UnknownToken { token: u32, vocab_size: usize },
    #[error("the input has {count} tokens, but the model takes 1 to {tokens_max}")]
    Length { count: usize, tokens_max: usize },
}
