//! GPU kernels in CubeCL over packed weights in device memory, with one source for CUDA, Vulkan and Metal.
//!
//! | Module | Job |
//! |---|---|
//! | [`cuda`], [`vulkan`] | Device discovery and opening; NVRTC selection for CUDA |
//! | [`hardware`] | Device and memory information from the drivers |
//! | [`kernels`] | [`GpuKernels`](kernels::GpuKernels), the implementation of `Kernels` and `Routing` |
//! | `device` | The CubeCL kernels |
//! | `extension` | These kernels as an extension of burn-cuda's backend |
//! | `matmul`, `quantized` | The burn executor's tiled f32 matmul, and its quantized matrices |
//! | `arena`, `classes`, `ranges`, `matrix` | Weight memory: slabs, their allocator, and matrices |
//! | `copier` | Background copies of weights, and the staging area |
//! | `cache`, `kv_cache`, `state_pool` | Keys and values, latent rows, recurrent state |
//! | `tables` | Matrix descriptors and work plans for the matmul kernels |
//! | `queue`, `launch`, `submissions`, [`watch`] | Uploads, launches, downloads and failure detection |
//! | `stream` | On CUDA: compiling kernels, listing their launches, and replaying the lists as graphs |
//! | `compiler_log`, `idle` | The first error of a failed compilation; sleeping between requests |
//! | `scratch`, [`pools`], [`reclaim`] | Memory use of temporary buffers; freeing the memory of ended threads |
//! | `planted` | Faults for tests |
//! | `absent` | Stub backends for builds without the `gpu` feature |
//!
//! The kernels are batch-invariant: a row's bits are the same alone and in any batch. This crate knows nothing of
//! sessions or expert placement.

#[cfg(not(all(feature = "gpu", any(target_os = "linux", windows))))]
mod absent;
#[cfg(feature = "gpu")]
mod arena;
#[cfg(feature = "gpu")]
mod cache;
#[cfg(feature = "gpu")]
mod classes;
#[cfg(feature = "gpu")]
mod compiler_log;
#[cfg(feature = "gpu")]
mod copier;
#[cfg(all(feature = "gpu", any(target_os = "linux", windows)))]
pub mod cuda;
#[cfg(feature = "gpu")]
mod device;
#[cfg(feature = "gpu")]
mod extension;
pub mod hardware;
#[cfg(feature = "gpu")]
mod idle;
#[cfg(feature = "gpu")]
pub mod kernels;
#[cfg(feature = "gpu")]
mod kv_cache;
#[cfg(feature = "gpu")]
mod launch;
#[cfg(feature = "gpu")]
mod matmul;
#[cfg(feature = "gpu")]
mod matrix;
#[cfg(feature = "gpu")]
mod planted;
pub mod pools;
#[cfg(feature = "gpu")]
mod quantized;
#[cfg(feature = "gpu")]
mod queue;
#[cfg(feature = "gpu")]
mod ranges;
#[cfg(feature = "gpu")]
pub mod reclaim;
#[cfg(feature = "gpu")]
mod scratch;
#[cfg(feature = "gpu")]
mod state_pool;
#[cfg(feature = "gpu")]
mod stream;
#[cfg(feature = "gpu")]
mod submissions;
#[cfg(feature = "gpu")]
mod tables;
#[cfg(feature = "gpu")]
pub mod vulkan;
#[cfg(feature = "gpu")]
pub mod watch;
#[cfg(feature = "gpu")]
mod words;

#[cfg(feature = "gpu")]
pub use self::{
    extension::Extension,
    idle::{Awake, let_gpus_sleep, while_gpus_idle},
    matmul::matmul,
    planted::{plant, planted},
    quantized::{QuantizedMatrix, codebooks},
};
#[cfg(not(all(feature = "gpu", any(target_os = "linux", windows))))]
pub use absent::*;
#[cfg(feature = "gpu")]
pub use burn_cuda::{Cuda, CudaDevice};
