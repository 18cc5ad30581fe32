//! Stubs for the backends that this build lacks. Their probes fail with the reason, so callers need no `cfg`.

/// The CUDA stub, used without the `gpu` feature and on systems other than Linux and Windows.
pub mod cuda {
    use crate::hardware::{CPU_ONLY, DeviceMemory, GpuInfo, Unavailable, has_nvidia_gpu};

    const REASON: &str = if cfg!(any(target_os = "linux", windows)) { CPU_ONLY } else { "CUDA needs Linux or Windows" };

    pub fn gpus() -> Result<Vec<GpuInfo>, Unavailable> {
        Err(Unavailable::new(REASON, has_nvidia_gpu()))
    }

    pub fn probe(_device: usize) -> Result<(), String> {
        Err(REASON.into())
    }

    pub fn compiler() -> Option<String> {
        None
    }

    pub fn memory(_device: usize) -> Option<DeviceMemory> {
        None
    }

    #[cfg(feature = "gpu")]
    pub(crate) fn architecture(_device: usize) -> Option<u32> {
        None
    }

    #[cfg(feature = "gpu")]
    pub(crate) fn can_overlap_kernels(_device: usize) -> bool {
        false
    }

    #[cfg(feature = "gpu")]
    pub(crate) fn compile(_device: usize, _source: &str) -> Result<Vec<u8>, String> {
        Err(REASON.into())
    }

    #[cfg(feature = "gpu")]
    pub(crate) fn cache_folder(_device: usize) -> Option<std::path::PathBuf> {
        None
    }

    pub fn with_kernel_cache<T>(_device: usize, start: impl FnOnce() -> T) -> T {
        start()
    }
}

/// The Vulkan stub, used without the `gpu` feature.
#[cfg(not(feature = "gpu"))]
pub mod vulkan {
    use crate::hardware::{CPU_ONLY, DeviceMemory, GpuInfo, Unavailable};

    pub fn gpus() -> Result<Vec<GpuInfo>, Unavailable> {
        Err(Unavailable::new(CPU_ONLY, false))
    }

    pub fn describe(_number: usize) -> Result<GpuInfo, String> {
        Err(CPU_ONLY.into())
    }

    pub fn memory(_number: usize) -> Option<DeviceMemory> {
        None
    }
}

/// No device opens without the `gpu` feature, so there is no memory to reclaim.
#[cfg(not(feature = "gpu"))]
pub mod reclaim {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Gpu {
        Cuda(usize),
        Vulkan(usize),
    }

    pub fn retire_this_thread(_gpu: Gpu) {}

    pub fn reclaim(_gpu: Gpu) {}

    pub fn reuse_stream(_gpu: Gpu) {}
}

/// No kernel runs in this build, so none is faulty.
#[cfg(not(feature = "gpu"))]
pub fn planted() -> Option<String> {
    None
}

/// This build opens no device.
#[cfg(not(feature = "gpu"))]
pub fn let_gpus_sleep() {}

/// Runs `wait`.
#[cfg(not(feature = "gpu"))]
pub fn while_gpus_idle<T>(wait: impl FnOnce() -> T) -> T {
    wait()
}
