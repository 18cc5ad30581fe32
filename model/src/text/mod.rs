//! Text in and out of a model: tokenizer, chat template, sampling, and the text of one sequence.
//!
//! This module uses no tensors and runs no engine; logits come in as plain values. Only [`query`] uses engine types, to
//! say which logits it wants and to receive them.

pub mod answer;
pub mod chat;
pub mod embedding;
pub mod grammar;
pub mod images;
mod json_schema;
mod markup;
pub mod model;
pub mod query;
mod reasoning;
pub mod sampling;
pub mod sequence;
pub mod tokenizer;
