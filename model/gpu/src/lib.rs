//! The GPU's kernels: CubeCL over weights packed in device memory, one source for CUDA, Vulkan and Metal.
//!
//! | room | what it owns |
//! |---|---|
//! | [`cuda`], [`vulkan`] | whether a device is there; opening one; for CUDA, the choice of NVRTC |
//! | [`hardware`] | what drivers say about a device and its memory |
//! | [`kernels`] | [`GpuKernels`](kernels::GpuKernels), the implementation of `Kernels` and `Routing` |
//! | `device` | the kernels themselves, in CubeCL |
//! | `matmul` | the burn executor's tiled f32 matmul |
//! | `arena`, `ranges`, `matrix` | device memory: slabs, the ranges in them, matrices |
//! | `cache`, `kv_cache`, `state_pool` | keys and values, latent rows, recurrent state |
//! | `tables` | where matrices lie and which rows pass them, as kernels read it |
//! | `queue`, `launch`, [`watch`] | uploads, launches and reads; how they fail |
//! | [`pools`], [`reclaim`] | what temporary buffers cost; freeing the memory of an ended thread |
//! | `absent` | the backends of a build without the `gpu` feature, which find no device |
//!
//! The invariant is every kernel class's: a row's bits are the same alone and in any batch. Nothing here knows sessions, or
//! where else an expert is.

#[cfg(not(all(feature = "gpu", any(target_os = "linux", windows))))]
mod absent;
#[cfg(feature = "gpu")]
mod arena;
#[cfg(feature = "gpu")]
mod cache;
#[cfg(all(feature = "gpu", any(target_os = "linux", windows)))]
pub mod cuda;
#[cfg(feature = "gpu")]
mod device;
pub mod hardware;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "gpu")]
pub mod kernels;
#[cfg(feature = "gpu")]
mod kv_cache;
#[cfg(feature = "gpu")]
mod launch;
#[cfg(feature = "gpu")]
mod matmul;
#[cfg(feature = "gpu")]
pub mod matrix;
pub mod pools;
#[cfg(feature = "gpu")]
mod queue;
#[cfg(feature = "gpu")]
mod ranges;
#[cfg(feature = "gpu")]
pub mod reclaim;
#[cfg(feature = "gpu")]
mod state_pool;
#[cfg(feature = "gpu")]
mod tables;
#[cfg(feature = "gpu")]
pub mod vulkan;
#[cfg(feature = "gpu")]
pub mod watch;

#[cfg(not(all(feature = "gpu", any(target_os = "linux", windows))))]
pub use absent::*;
