//! Model weights on disk and in memory: configuration, tensors and precision slices.
//!
//! | module | contents |
//! |---|---|
//! | [`input`] | user-supplied text, JSON, paths and target folders |
//! | [`isa`] | the instruction sets of this machine |
//! | [`memory`] | weight bytes, mapped or owned; page-aligned buffers |
//! | [`packed`] | ggml's block types and block FP8 |
//! | [`matrix`] | element types and matrices |
//! | [`slices`] | the slice format: cells, constants, encoders, [`Weight`](slices::Weight) |
//! | [`hub_cache`] | paths in the Hugging Face Hub cache |
//! | [`config`], [`layout`] | `config.json`, and the tensors it implies |
//! | [`tensors`], [`gguf`] | safetensors bytes and GGUF files |
//! | [`checkpoint`], [`parts`] | checkpoints in either format, and how they are cut into blobs |
//! | [`layer_weights`] | a layer's tensors by role |
//! | `mtp` | the tensors of the multi-token prediction layer |
//! | `ngram_table` | n-gram embeddings, read from disk by row |
//! | [`slicing`] | writing, verifying and reading slice files |
//! | [`folder`] | uniform access to a checkpoint or a sliced folder |
//!
//! Modules depend only on those above them in this table, and on [`error`] and [`atomic_file`]. The crate encodes and
//! decodes weights but runs no inference, and knows nothing about devices or its callers.

pub mod atomic_file;
pub mod checkpoint;
pub mod config;
pub mod error;
pub mod folder;
pub mod gguf;
pub mod hub_cache;
pub mod input;
pub mod isa;
pub mod layer_weights;
pub mod layout;
pub mod matrix;
pub mod memory;
pub mod model_files;
pub mod mtp;
pub mod ngram_table;
pub mod packed;
pub mod parts;
pub mod slices;
pub mod slicing;
pub mod tensors;
