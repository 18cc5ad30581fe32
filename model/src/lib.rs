//! Tokens, tensors, experts, precision: a Mixture-of-Experts decoder on one machine.
//!
//! | room | what it owns |
//! |---|---|
//! | [`weights`] (a crate) | what a model is on disk and in memory: configuration, tensors, precision slices |
//! | [`kernels`] (a crate) | the arithmetic of a layer on the CPU, and the boundary that every device implements |
//! | `coel-common` (a crate) | memory accounting, routes and wire formats, shared with the planner and re-exported in the modules below |
//! | [`gpu`] (a crate) | the same arithmetic in CubeCL, for CUDA and Vulkan |
//! | [`nn`] | the network: trunk, router, and the way of a batch through the layers |
//! | [`lossy`] | token fusion and pruning: fewer bytes in the expert calls of a prompt |
//! | [`offload`] | experts that do not fit where they are computed: on the CPU beside a GPU, and on disk |
//! | [`serve`] | an engine: the compute thread, sessions, batches, and experts for peers |
//! | [`budget`] | what a model takes, and what fits a memory budget |
//! | [`text`] | tokenizer, chat template, sampling, and a sequence's text |
//! | `speculation` | drafters, and the sizes of the windows that verify their drafts |
//! | [`generation`] | the loop that runs a sequence on an engine, for the local tools and the node |
//! | [`gate`] | fits a gate that avoids slow expert hosts, under a KL budget |
//! | [`system`] | system calls: priority, memory of the machine and of this process |
//! | [`tools`] | a whole model on one machine: generate, evaluate, measure, survey, synthesise |
//!
//! Arrows: `tools` → `generation` → `speculation` → `serve` → `offload`, `lossy` → `nn` → `gpu` → `kernels` → `weights`; `text` needs `weights` and, for
//! its queries, the plain types of `nn` and `serve`; `budget` needs `weights` and the size of a batch.
//!
//! Deliberately absent: networking, async runtimes, and any knowledge that an expert may be elsewhere.

pub use coel_gpu as gpu;
pub use coel_weights as weights;

pub mod budget;
mod compat;
pub mod gate;
pub mod generation;
#[doc(hidden)]
pub mod internal;
pub mod lossy;
pub mod nn;
pub mod offload;
pub mod serve;
mod speculation;
pub mod system;
pub mod text;
pub mod tools;

/// The crate `coel-kernels`.
pub mod kernels {
    #[doc(inline)]
    pub use coel_kernels::*;

    pub use crate::compat::in_kernels::{cpu, *};
}

pub use compat::*;
