//! Vision towers: from an image to the rows that replace its placeholder tokens.
//!
//! Every tower cuts an image into patches, embeds them with their positions, runs the [`Encoder`](crate::Encoder), and
//! merges each square of patches into one token. The families differ in resizing, positions and merging.

mod checkpoint;
mod config;
mod error;
mod gguf;
mod layout;
mod names;
#[cfg(test)]
mod tests;
mod tower;

pub use self::{
    checkpoint::PROCESSOR_FILES, config::TowerConfig, error::TowerConfigError, layout::Layout, tower::Tower,
};
