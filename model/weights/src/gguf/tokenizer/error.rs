//! The reasons why GGUF metadata yields no tokenizer.

use super::{merges::DERIVED_PER_TOKEN_MAX, pre_tokenizers};
use crate::gguf::metadata::KeyError;

/// Tokenizer metadata that is malformed or unsupported. `key` is the whole key, with its prefix.
#[derive(Debug, thiserror::Error)]
pub enum TokenizerError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("unsupported tokenizer `{model}`; supported are gpt2, llama and gemma4")]
    UnsupportedModel { model: String },
    #[error("unsupported tokenizer `{model}` for this embedding model; supported are bert, t5 and Qwen3's")]
    UnsupportedEmbedder { model: String },
    #[error("unsupported pre-tokenizer `{name}` in tokenizer.ggml.pre; supported are {}", pre_tokenizers::supported())]
    UnsupportedPreTokenizer { name: String },
    #[error("tokenizer.ggml.pre names no pre-tokenizer; use a newer conversion or the model's safetensors")]
    NoPreTokenizer,
    #[error("tokenizer.ggml.tokens is missing or empty")]
    NoTokens,
    #[error("tokenizer.ggml.tokens has the same text for tokens {first} and {second}")]
    DuplicateToken { first: usize, second: usize },
    #[error("{key} has {entries} entries for {tokens} tokens")]
    TooFewEntries { key: String, entries: usize, tokens: usize },
    #[error("tokenizer.ggml.merges is missing")]
    NoMerges,
    #[error("entry {index} of tokenizer.ggml.merges is not two tokens with a space between them")]
    MalformedMerge { index: usize },
    #[error("the {tokens} tokens imply more than {DERIVED_PER_TOKEN_MAX} merges each")]
    TooManyMerges { tokens: usize },
    #[error("metadata key {key} is missing or incomplete")]
    Incomplete { key: String },
    #[error(
        "metadata key tokenizer.ggml.add_eos_token is missing or incomplete; use a newer conversion or the model's \
         safetensors"
    )]
    EarlyQwen3Embedding,
    #[error(transparent)]
    Serialize(#[from] serde_json::Error),
}
