//! Encoders: vision towers, embedding models and rerankers.
//!
//! | module | contents |
//! |---|---|
//! | `spec` | the shape and kind of an encoder's layers |
//! | `rotary` | rotary tables for one or two axes |
//! | `cpu` | the tuned loops: matmul, attention, norms and activations |
//! | `layer` | a layer's weights, read in place |
//! | `encoder` | the forward pass |
//! | `definition` | the same pass in burn's operations, which tests use as the oracle |
//! | `settings` | the reader of a checkpoint's JSON files |
//! | `text`, `vision` | the families, each a stem and a head around the encoder |
//!
//! A sequence's output has the same bits alone, in any batch, on any number of threads and on any CPU. See
//! `docs/design/encoders.md`.

mod cpu;
#[cfg(test)]
mod definition;
mod encoder;
mod layer;
mod rotary;
mod settings;
mod spec;
#[cfg(test)]
mod tests;
pub mod text;
pub mod vision;

pub use self::{cpu::Cpu, encoder::Proceed};
use self::{
    encoder::{Batch, Cancelled, Encoder},
    layer::{Linear, Norm},
    rotary::{angles, frequencies},
    settings::SettingsError,
    spec::{Activation, NormKind, NormPlace, Role, Spec, SpecError},
};
