//! Text in and out of a model: tokenizer, chat template, sampling, and the text of one sequence.
//!
//! Nothing here knows tensors or runs an engine; logits come in as plain values. Only [`query`] names an engine's
//! types: which logits are wanted, and the result that holds them.

pub mod answer;
pub mod chat;
pub mod grammar;
mod json_schema;
mod markup;
pub mod model;
pub mod query;
mod reasoning;
pub mod sampling;
pub mod sequence;
pub mod tokenizer;

pub use crate::compat::in_text::*;
