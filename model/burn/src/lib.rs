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

pub use self::{
    cache::Cache,
    decoder::Decoder,
    scratch::{scratch_buffers, scratch_bytes},
};
use self::{cpu::Cpu, kernels::BurnKernels, platform::Plain};

mod array;
mod attention;
mod cache;
mod cached;
mod cpu;
#[cfg(feature = "gpu")]
mod cuda;
mod decoder;
mod kernels;
mod layer;
mod matrix;
mod ops;
mod pages;
mod platform;
mod scratch;
mod side_cache;
mod states;
mod weights;

/// The mathematics and platforms that `coel-autodiff` builds on.
pub mod internals {
    #[cfg(feature = "gpu")]
    pub use crate::cuda::Gpu;
    pub use crate::{
        array::Array,
        matrix::{DEVICE_TILE, Matrix},
        ops::{angles, linear, rms_norm, rotate, silu, softmax},
        platform::{Plain, Platform},
    };
}

/// The blocks, which are public only for `coel-autodiff`.
pub mod internal {
    pub use crate::{
        layer::{
            Attend, Chosen, FromTokens, GroupKeys, Groups, Layer, Operations, Parameters, Sequences, bias_of, embed,
            logits,
        },
        ops::{activate, rotate_heads},
    };
}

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
