//! The GPU's kernels: CubeCL over weights packed in device memory, one source for CUDA and Vulkan.
//!
//! | room | what it owns |
//! |---|---|
//! | [`cuda`], [`vulkan`] | whether a device is there; opening one |
//! | [`kernels`] | [`GpuKernels`](kernels::GpuKernels), the implementation of `Kernels` and `Routing` |
//! | `device` | the kernels themselves, in CubeCL |
//! | `arena`, `ranges`, `matrix`, `kv_cache` | device memory: slabs, the ranges in them, matrices, keys and values |
//! | `tables` | where matrices lie and which rows pass them, as kernels read it |
//! | `queue`, `launch` | uploads, launches and reads; how they fail |
//!
//! The invariant is every kernel class's: a row's bits are the same alone and in any batch. Nothing here knows sessions, or
//! where else an expert is.

mod arena;
#[cfg(target_os = "linux")]
pub mod cuda;
mod device;
pub mod kernels;
mod kv_cache;
mod launch;
pub mod matrix;
mod queue;
mod ranges;
mod tables;
pub mod vulkan;

/// CUDA elsewhere than on Linux.
#[cfg(not(target_os = "linux"))]
pub mod cuda {
    /// Always says that CUDA is used on Linux only.
    pub fn probe(_device: usize) -> Result<(), String> {
        Err("CUDA is used on Linux only".into())
    }

    pub(crate) fn with_kernel_cache<T>(_device: usize, start: impl FnOnce() -> T) -> T {
        start()
    }
}
