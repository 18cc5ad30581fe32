//! Embedding models and rerankers: BERT, XLM-RoBERTa, nomic-embed-text and Qwen3-Embedding.
//!
//! An [`EmbedderConfig`] is read from a checkpoint's files or a GGUF header, and an [`Embedder`] computes with it.
//! Invariant: a model is refused if it has a tensor, module or setting that would change its vectors and is not
//! computed, or if its files do not state its pooling.

mod checkpoint;
mod config;
mod embedder;
mod error;
mod gguf;
mod names;
#[cfg(test)]
mod tests;

pub use self::{
    checkpoint::{FILES, Files, is_embedder},
    config::{EmbedderConfig, Input},
    embedder::{EmbedError, Embedder},
    error::{EmbedderConfigError, InputError},
};
