//! What a model is on disk and in memory: configuration, tensors, precision slices.
//!
//! | room | what it owns |
//! |---|---|
//! | [`input`] | text, JSON, paths and target folders as users deliver them |
//! | [`isa`] | the instruction sets of this machine |
//! | [`memory`] | weight bytes, mapped or owned; page-aligned buffers |
//! | [`packed`] | ggml's block types and block FP8 |
//! | [`matrix`] | element types and matrices |
//! | [`slices`] | the slice format: cells, constants, encoders, [`Weight`](slices::Weight) |
//! | [`hub_cache`] | where Hugging Face's clients keep checkpoints |
//! | [`config`], [`layout`] | `config.json`, and the tensors it implies |
//! | [`tensors`], [`gguf`] | safetensors bytes and GGUF files |
//! | [`checkpoint`], [`parts`] | checkpoints in either format, and how they are cut into blobs |
//! | [`layer_weights`] | a layer's tensors by role |
//! | `mtp` | the tensors of the multi-token prediction layer |
//! | `ngram_table` | n-gram embeddings, read from disk by row |
//! | [`slicing`] | slices as files: written part by part, checked, read back |
//! | [`folder`] | a model folder, whichever form its weights have |
//!
//! Beside them: [`error`], why weights could not be loaded, and [`atomic_file`], files that appear whole or not at all.
//! Arrows point upwards in this table. Deliberately absent: arithmetic on weights, devices, and any knowledge of who
//! asks for weights.

pub mod atomic_file;
pub mod checkpoint;
pub mod config;
pub mod error;
pub mod folder;
pub mod gguf;
pub mod hub_cache;
pub mod input;
#[doc(hidden)]
pub mod internal;
pub mod isa;
pub mod layer_weights;
pub mod layout;
pub mod matrix;
pub mod memory;
pub mod model_files;
mod mtp;
mod ngram_table;
pub mod packed;
pub mod parts;
pub mod slices;
pub mod slicing;
pub mod tensors;
