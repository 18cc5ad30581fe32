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

use self::internal::*;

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
mod text;
mod vision;

/// Items that are public only for coel's other crates.
pub mod internal {
    pub use crate::{
        cpu::Cpu,
        encoder::{Batch, Cancelled, Encoded, Encoder, Proceed},
        layer::{Linear, Names, Norm},
        rotary::{angles, frequencies},
        settings::SettingsError,
        spec::{Activation, NormKind, NormPlace, Role, Spec, SpecError},
    };

    /// Embedding models and rerankers.
    pub mod text {
        pub use crate::text::*;
    }

    /// Vision towers.
    pub mod vision {
        pub use crate::vision::*;
    }
}
