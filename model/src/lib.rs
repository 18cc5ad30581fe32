//! Runs a Mixture-of-Experts decoder on one machine.
//!
//! | module or crate | contents |
//! |---|---|
//! | [`coel_weights`] | configuration, tensors and precision slices, on disk and in memory |
//! | [`coel_kernels`] | CPU kernels, and the trait that every device implements |
//! | [`coel_common`] | memory accounting, routes and wire formats; shared with the planner |
//! | [`coel_gpu`] | the same kernels in CubeCL, for CUDA and Vulkan |
//! | [`nn`] | the network: trunk, router and the forward pass of a batch |
//! | [`lossy`] | token fusion and pruning, which shrink expert calls during prefill |
//! | [`offload`] | expert offload from the GPU to the CPU, and to disk |
//! | [`serve`] | the engine: compute thread, sessions, batching and expert calls from peers |
//! | [`budget`] | a model's memory footprint, and fitting it to a budget |
//! | [`text`] | tokenizer, chat template, sampling and detokenization |
//! | `speculation` | drafters, and the sizing of verification windows |
//! | [`generation`] | the generation loop, shared by the local tools and the node |
//! | [`gate`] | fits a gate that avoids slow expert hosts, under a KL budget |
//! | [`system`] | process priority and memory statistics |
//! | [`tools`] | single-machine tools: generation, evaluation, benchmarks, calibration, synthetic models |
//!
//! Dependencies: `tools` → `generation` → `speculation` → `serve` → `offload`, `lossy` → `nn` → `gpu` → `kernels` →
//! `weights`. `text` uses `weights` and, for its queries, the plain types of `nn` and `serve`. `budget` uses `weights`
//! and the batch size.
//!
//! The crate has no networking or async runtime, and does not know where remote experts are placed.

pub mod budget;
pub mod gate;
pub mod generation;
pub mod lossy;
pub mod nn;
pub mod offload;
pub mod serve;
pub mod speculation;
pub mod system;
pub mod text;
pub mod tools;
