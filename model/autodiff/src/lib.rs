//! Gradients of a LoRA adapter over a range of layers, with burn's autodiff.
//!
//! [`Model`] takes and returns plain values, so its callers are not generic over a backend. It builds one autodiff
//! graph for each layer and holds one layer's weights at a time, packed. `coel-burn`'s blocks define the layers.
//!
//! | module | contents |
//! |---|---|
//! | `model` | [`Model`], which checks arguments and picks a backend |
//! | `passes`, `loss` | the forward and backward passes over layers, and the head's loss |
//! | `operations`, `sequences` | the traits that those blocks need: weights with updates, and earlier rows |
//! | `routes`, `masking`, `lookups` | each row's experts, keys and table entries, which have no gradient |
//! | `primitives` | the costly operations: in burn's own operations, and fused for the CPU |
//! | `graph` | one layer's autodiff graph, and custom operations |
//! | `source`, `frozen` | weight loading, and a graph's weak references to weights |
//! | `batch` | sequences without padding that share prefixes |
//! | `memory` | an upper bound on working memory |
//!
//! It has no optimizer and owns no parameters. See `docs/design/autodiff.md`.

// Outside tests, only CUDA runs the generic primitives and the operations that they use.
#![cfg_attr(not(feature = "gpu"), allow(dead_code, unused_imports))]

pub use self::{
    batch::{Batch, Packed, Segment, pack},
    error::Error,
    lookups::{input_width, look_up},
    loss::{Label, Target},
    memory::{Memory, lent_bytes, segments_max},
    model::{Device, Model},
    passes::{Keep, Tape},
    routes::Routing,
    source::{Part, Source, source},
};
use self::{loss::Loss, passes::Forward};

mod batch;
mod error;
mod frozen;
mod graph;
mod lookups;
mod loss;
mod masking;
mod memory;
mod model;
mod operations;
mod passes;
mod primitives;
mod routes;
mod sequences;
mod source;
#[cfg(test)]
mod tests;
