//! Device selection and memory queries.
//!
//! [`select`] resolves the requested [`Device`] to a working one, and [`open_kernels`] starts its kernels. A machine
//! without a GPU uses its CPU without a warning.

use coel_gpu::pools::Pools;
use coel_kernels::DynKernels;

pub use self::probe::{select, select_except};
pub(crate) use self::{probe::select_for, workload::Workload};
pub(crate) use super::{
    device_name::{Device, DeviceError},
    drivers::memory,
};
use super::{
    drivers::{DriverError, open_kernels},
    error::EngineError,
    setup::ExecutorKind,
};

mod choice;
mod error;
pub(crate) mod probe;
pub(crate) mod synthetic;
mod timing;
pub mod workload;

impl Device {
    /// The device that [`select`] gives for the tuned kernels.
    pub fn resolve(self) -> Result<Self, DeviceError> {
        select(self, ExecutorKind::Tuned).map(|selection| selection.device)
    }
}

/// The tuned kernels of a [resolved](Device::resolve) device; see [`open_kernels`].
///
/// # Errors
/// [`DriverError`].
pub fn open(device: Device, threads: usize) -> Result<Box<dyn DynKernels>, DriverError> {
    open_kernels(device, ExecutorKind::Tuned, threads)
}

/// The reason to skip the GPU on which a load failed, or the `error` itself if it would occur on any device.
pub(crate) fn blame(error: EngineError) -> Result<String, EngineError> {
    match error {
        EngineError::Device(DeviceError::Missing { missing: why, .. })
        | EngineError::Start(why)
        | EngineError::Failed(why)
        | EngineError::Panicked(why) => Ok(why),
        EngineError::Fault(fault) => Ok(fault.to_string()),
        other => Err(other),
    }
}

/// The pools from which a resolved GPU allocates temporary buffers. `None` if the device is not a GPU, or is a CUDA
/// device of unknown memory size.
pub(crate) fn pools(device: Device) -> Option<Pools> {
    match device {
        Device::Cuda(_) => memory(device).map(|memory| Pools::cuda(memory.total)),
        Device::Vulkan(_) => Some(Pools::vulkan()),
        Device::Auto | Device::Cpu | Device::Emulated { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use coel_gpu::hardware::WGPU_API;

    use super::*;

    #[test]
    fn device_names_round_trip() {
        for text in ["auto", "cpu", "cuda:0", "cuda:3", format!("{WGPU_API}:1").as_str(), "emulated:200:1500"] {
            assert_eq!(text.parse::<Device>().unwrap().to_string(), text);
        }
        assert_eq!("vulkan:1".parse(), Ok(Device::Vulkan(1)));
        for text in
            ["", "cuda", "cuda:", "cuda:x", "vulkan", "vulkan:-1", "gpu", "cpu:0", "emulated:25", "emulated:0:1"]
        {
            assert_eq!(text.parse::<Device>(), Err(DeviceError::Unknown(text.into())));
        }
    }

    #[test]
    fn auto_always_resolves() {
        assert_matches!(Device::Auto.resolve(), Ok(Device::Cpu | Device::Cuda(_) | Device::Vulkan(_)));
        assert_eq!(Device::Cpu.resolve(), Ok(Device::Cpu));
    }

    #[test]
    fn a_missing_device_is_an_error_with_the_reason() {
        for device in [Device::Cuda(4096), Device::Vulkan(4096)] {
            let error = device.resolve().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{device} cannot be used: ")), "{error}");
        }
    }

    #[test]
    fn burn_on_vulkan_is_refused_with_the_reason() {
        let error = select(Device::Vulkan(0), ExecutorKind::Burn).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("{WGPU_API}:0 cannot be used: the burn executor runs only on CUDA and the CPU")),
            "{error}"
        );
        assert!(open_kernels(Device::Vulkan(0), ExecutorKind::Burn, 1).is_err());
    }
}
