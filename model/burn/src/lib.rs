//! The decoder in burn's tensor operations: the readable definition of every model family, and the oracle for the tuned
//! kernels. The two share only the arithmetic of adapters.
//!
//! | module | contents |
//! |---|---|
//! | `decoder` | [`Decoder`], which interprets layer specs on any burn backend |
//! | `layer` | the blocks of a layer and the head, which training runs too |
//! | `weights`, `cached` | the blocks' inputs when serving: weights with adapters, and cached tokens |
//! | `ops`, `attention` | the mathematics of these blocks |
//! | `matrix` | packed weights |
//! | `cache`, `pages`, `side_cache`, `states` | the paged KV cache, auxiliary caches, and the pool of recurrent state |
//! | `array` | the burn operations that all of these use |
//! | `platform`, `cpu`, `cuda` | backend differences: threads, allocation, faults |
//! | `kernels` | the engine's interface to the above |
//! | `scratch` | a bound on working memory |
//!
//! Results are not batch-invariant. See `docs/design/burn.md`.

use std::sync::Arc;

use burn::tensor::backend::Backend;
use coel_kernels::DynKernels;

use self::{cpu::Cpu, kernels::BurnKernels, platform::Plain};
pub use self::{
    decoder::Decoder,
    scratch::{scratch_buffers, scratch_bytes},
};

pub mod array;
mod attention;
mod cache;
mod cached;
mod cpu;
#[cfg(feature = "gpu")]
pub mod cuda;
mod decoder;
mod kernels;
pub mod layer;
pub mod matrix;
pub mod ops;
mod pages;
pub mod platform;
mod scratch;
mod side_cache;
mod states;
mod weights;

/// Kernels of the class `burn-cpu`, on burn's Flex backend with `threads` threads, but at most one per core. 0 is one
/// per core.
pub fn on_cpu(threads: usize) -> Box<dyn DynKernels> {
    Box::new(BurnKernels::new("burn-cpu", Arc::new(Cpu::new(threads))))
}

/// Kernels of the class `burn-cuda`. The caller must have probed the device, since burn-cuda panics without a driver.
#[cfg(feature = "gpu")]
pub fn on_cuda(index: usize) -> Box<dyn DynKernels> {
    Box::new(BurnKernels::new("burn-cuda", Arc::new(cuda::Gpu::open(index))))
}

/// Kernels of the class `burn` on any backend. They keep weights in its tensors and use only its standard operations.
pub fn on_backend<B: Backend>(device: B::Device) -> Box<dyn DynKernels> {
    Box::new(BurnKernels::<B>::new("burn", Arc::new(Plain(device))))
}
