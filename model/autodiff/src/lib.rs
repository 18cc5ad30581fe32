//! Gradients of a LoRA adapter over a range of layers, with burn's autodiff.
//!
//! [`Model`] takes and returns plain values, so its callers are not generic over a backend. It builds one autodiff graph for
//! each layer and holds one layer's weights at a time, packed.
//!
//! | module | contents |
//! |---|---|
//! | `model` | [`Model`], which checks arguments and picks a backend |
//! | `passes`, `loss` | the forward and backward passes over layers, and the head's loss |
//! | `layer`, `routes` | what one layer computes, and its choice of experts |
//! | `blocks` | the operations of a layer: in burn's own operations, and fused for the CPU |
//! | `graph` | one layer's autodiff graph, and custom operations |
//! | `source`, `frozen` | where weights come from, and how a graph refers to them |
//! | `batch` | sequences without padding that share prefixes |
//! | `memory` | an upper bound on working memory |
//!
//! It has no optimizer and owns no parameters. See `docs/design/autodiff.md`.

// Outside tests, only CUDA runs the generic blocks and the operations that they use.
#![cfg_attr(not(feature = "gpu"), allow(dead_code, unused_imports))]

pub use self::{
    batch::{Batch, Packed, Segment, pack},
    error::Error,
    loss::{Label, Loss, Target},
    memory::Memory,
    model::{Device, Model},
    passes::{Forward, Keep, Tape},
    routes::Routing,
    source::{Part, Source, source},
};

mod batch;
mod blocks;
mod error;
mod frozen;
mod graph;
mod layer;
mod loss;
mod memory;
mod model;
mod passes;
mod routes;
mod source;
#[cfg(test)]
mod tests;
