//! GGUF files, read as checkpoints.
//!
//! A file's metadata becomes a `config.json` and the tokenizer's files, and its tensors get the names of
//! [`layout`](crate::layout). The tensors stay in the file with their GGUF types and conventions, which the `gguf` key
//! of the generated `config.json` signals to the loaders. Invariant: the generated files depend only on the model, not
//! on the file's name or on how it is split, because they are hashed into the model's id.
//!
//! [`Checkpoint::open`](crate::checkpoint::Checkpoint::open) is the entry point. `docs/design/gguf.md` has the mapping.

pub(crate) mod config;
mod convert;
pub mod defaults;
mod find;
mod header;
pub mod keys;
mod mapping;
pub(crate) mod metadata;
pub(crate) mod model;
mod names;
mod ollama;
mod table;
#[cfg(test)]
mod tests;
pub mod tokenizer;
mod types;
mod writer;

pub(crate) use self::{
    convert::convert,
    find::{is_file, only_model, shard_paths},
    model::Model,
};
pub use self::{
    find::{is_model_name, shard_names},
    header::{Header, HeaderError},
    metadata::{KeyError, Metadata},
    model::{check, check_gguf_architecture, gguf_tensors, gguf_tensors_where, is_embedder_gguf},
    types::TensorType,
    writer::Writer,
};
use self::{header::TensorInfo, metadata::Value};
