//! The GPU's kernels: CubeCL over weights packed in device memory, one source for CUDA and Vulkan.
//!
//! | room | what it owns |
//! |---|---|
//! | [`cuda`], [`vulkan`] | whether a device is there; opening one; for CUDA, the choice of NVRTC |
//! | [`hardware`] | what drivers say about a device and its memory |
//! | [`kernels`] | [`GpuKernels`](kernels::GpuKernels), the implementation of `Kernels` and `Routing` |
//! | `device` | the kernels themselves, in CubeCL |
//! | `arena`, `ranges`, `matrix` | device memory: slabs, the ranges in them, matrices |
//! | `cache`, `kv_cache`, `state_pool` | keys and values, latent rows, recurrent state |
//! | `tables` | where matrices lie and which rows pass them, as kernels read it |
//! | `queue`, `launch`, [`watch`] | uploads, launches and reads; how they fail |
//! | [`pools`], [`reclaim`] | what temporary buffers cost; freeing the memory of an ended thread |
//!
//! The invariant is every kernel class's: a row's bits are the same alone and in any batch. Nothing here knows sessions, or
//! where else an expert is.

mod arena;
mod cache;
#[cfg(target_os = "linux")]
pub mod cuda;
mod device;
pub mod hardware;
pub mod kernels;
mod kv_cache;
mod launch;
pub mod matrix;
pub mod pools;
mod queue;
mod ranges;
pub mod reclaim;
mod state_pool;
mod tables;
pub mod vulkan;
pub mod watch;

/// CUDA elsewhere than on Linux.
#[cfg(not(target_os = "linux"))]
pub mod cuda {
    use super::hardware::{DeviceMemory, GpuInfo, Unavailable};

    const REASON: &str = "CUDA is used on Linux only";

    pub fn gpus() -> Result<Vec<GpuInfo>, Unavailable> {
        Err(Unavailable::new(REASON, false))
    }

    /// Always says that CUDA is used on Linux only.
    pub fn probe(_device: usize) -> Result<(), String> {
        Err(REASON.into())
    }

    pub fn compiler() -> Option<String> {
        None
    }

    pub fn memory(_device: usize) -> Option<DeviceMemory> {
        None
    }

    pub fn with_kernel_cache<T>(_device: usize, start: impl FnOnce() -> T) -> T {
        start()
    }
}
