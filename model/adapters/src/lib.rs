//! LoRA adapters: their weights, stored format, PEFT folders and merging.
//!
//! | module | contents |
//! |---|---|
//! | `lora` | [`Lora`], the low-rank update of one matrix |
//! | `target` | [`Target`], the matrices that can be updated |
//! | `layer` | [`LayerAdapter`], the updates of one layer |
//! | `piece` | an update's parts for the matrices that executors hold |
//! | `adapter` | [`Adapter`], its [`Metadata`], and the [`BaseModel`] it was made for |
//! | `name` | validation of adapter names |
//! | [`stored`] | the stored format: a manifest and one blob per layer |
//! | [`peft`] | import and export of PEFT folders |
//! | `merge` | [`merge()`], the weighted combination of adapters |
//!
//! Kernels, gradients and the mesh are elsewhere. See `docs/design/adapter-format.md`.

mod adapter;
mod error;
mod layer;
mod lora;
mod merge;
mod name;
pub mod peft;
mod piece;
pub mod stored;
mod target;
#[cfg(test)]
mod testing;

use adapter::Metadata;
pub use adapter::{Adapter, BaseModel, ChatFormat};
pub use error::AdapterError;
pub use layer::{LayerAdapter, check_shapes};
pub use lora::{Lora, RANK_MAX};
pub use merge::{MergeOptions, merge};
pub use name::check_name;
pub use piece::{Piece, pieces};
pub use target::{Target, trunk_targets};
