//! Fused forward and backward operations for training on the CPU.
//!
//! `coel-autodiff` registers these as custom operations of burn's autodiff, and tests them against the same layers
//! written in burn's own operations. They are a separate crate so that they can be compiled with full optimization
//! while the CUDA code is not.
//!
//! | module | contents |
//! |---|---|
//! | [`experts`] | a layer's routed experts |
//! | [`attention`] | causal attention over sequences that share prefixes |
//! | `attention::heads` | its loops, with sinks and masks |
//! | `delta_rule` | the DeltaNet and Mamba-2 recurrences over such sequences |
//! | `activation` | the activations of gated blocks |
//! | [`linear`] | a frozen projection with a low-rank update |
//! | [`rows`], `rotary` | norms, rotation, SwiGLU and losses |
//! | `matmul`, `operand`, `lanes` | the f32 matmul, which widens packed weights one panel at a time |
//! | `isa`, `threads` | instruction sets and the thread pool |
//!
//! Matrices are row-major slices. Callers check shapes. No result depends on the number of threads.

pub use self::{isa::Isa, matmul::SCRATCH_BYTES, threads::Threads};

pub mod activation;
pub mod attention;
pub mod delta_rule;
pub mod experts;
mod isa;
mod lanes;
pub mod linear;
mod matmul;
mod operand;
pub mod rotary;
pub mod rows;
mod threads;
