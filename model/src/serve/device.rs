//! Which device computes, whether it works, and how much memory it has.
//!
//! [`select`] turns the [`Device`] that was asked for into one that works, and [`open_with`] starts its kernels. A machine without
//! a GPU starts quietly on its CPU.

use std::{fmt, str::FromStr};

pub use coel_gpu::hardware::DeviceMemory;
#[cfg(feature = "gpu")]
use coel_gpu::{
    cuda,
    kernels::{TensorCores, on_cuda, on_vulkan},
    vulkan,
};
use coel_gpu::{
    pools::Pools,
    reclaim::{self, Gpu},
};
use coel_kernels::{
    DynKernels,
    cpu::{CpuKernels, isa::Isa},
    emulated::EmulatedKernels,
};

pub use self::{
    choice::Selection,
    probe::{memory, select},
};
use super::setup::ExecutorKind;

mod choice;
pub(crate) mod probe;
pub(crate) mod self_check;

/// The device asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Device {
    /// The first that works of CUDA, a real GPU through Vulkan, and the CPU.
    #[default]
    Auto,
    Cpu,
    /// The CUDA device of this number.
    Cuda(usize),
    /// The Vulkan device of this number, as the drivers list them. A software one only if it is asked for.
    Vulkan(usize),
    /// A stand-in for a machine that reads so many megabytes and does so many million operations in a second. Its answers mean
    /// nothing. For measurements of a mesh; people are not told of it.
    Emulated {
        mb_s: u32,
        mflop_s: u32,
    },
}

/// Why a device cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    #[error("{0:?} is not a device; expected auto, cpu, cuda:N or vulkan:N")]
    Unknown(String),
    #[error("{device} cannot be used: {missing}; --device cpu works without it")]
    Missing { device: Device, missing: String },
}

impl FromStr for Device {
    type Err = DeviceError;

    fn from_str(text: &str) -> Result<Self, DeviceError> {
        let unknown = || DeviceError::Unknown(text.to_owned());
        match text.split_once(':') {
            None if text == "auto" => Ok(Device::Auto),
            None if text == "cpu" => Ok(Device::Cpu),
            Some(("cuda", number)) => Ok(Device::Cuda(number.parse().map_err(|_| unknown())?)),
            Some(("vulkan", number)) => Ok(Device::Vulkan(number.parse().map_err(|_| unknown())?)),
            Some(("emulated", speed)) => {
                let (mb_s, mflop_s) = speed.split_once(':').ok_or_else(unknown)?;
                let number = |text: &str| text.parse().ok().filter(|number| *number > 0).ok_or_else(unknown);
                Ok(Device::Emulated { mb_s: number(mb_s)?, mflop_s: number(mflop_s)? })
            }
            _ => Err(unknown()),
        }
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Device::Auto => f.write_str("auto"),
            Device::Cpu => f.write_str("cpu"),
            Device::Cuda(number) => write!(f, "cuda:{number}"),
            Device::Vulkan(number) => write!(f, "vulkan:{number}"),
            Device::Emulated { mb_s, mflop_s } => write!(f, "emulated:{mb_s}:{mflop_s}"),
        }
    }
}

impl Device {
    /// The device that [`select`] gives for the tuned kernels.
    pub fn resolve(self) -> Result<Self, DeviceError> {
        select(self, ExecutorKind::Tuned).map(|selection| selection.device)
    }

    pub(crate) fn gpu(self) -> Option<Gpu> {
        match self {
            Device::Cuda(index) => Some(Gpu::Cuda(index)),
            Device::Vulkan(number) => Some(Gpu::Vulkan(number)),
            Device::Auto | Device::Cpu | Device::Emulated { .. } => None,
        }
    }
}

/// The tuned kernels of a [resolved](Device::resolve) device; see [`open_with`].
///
/// # Errors
/// In words, where the device does not open.
pub fn open(device: Device, threads: usize) -> Result<Box<dyn DynKernels>, String> {
    open_with(device, ExecutorKind::Tuned, threads)
}

/// The kernels of `executor` on a [selected](select) device. On the CPU they use `threads` threads, or one for each core if that
/// is 0. An emulated device computes nothing, and ignores the executor.
///
/// # Errors
/// Why the device does not open.
pub fn open_with(device: Device, executor: ExecutorKind, threads: usize) -> Result<Box<dyn DynKernels>, String> {
    choice::supports(executor, device)?;
    if let Some(gpu) = device.gpu() {
        probe::probe(device)?;
        reclaim::reclaim(gpu);
        reclaim::reuse_stream(gpu);
    }
    Ok(match (device, executor) {
        #[cfg(feature = "gpu")]
        (Device::Cuda(index), ExecutorKind::Tuned) => on_cuda(index, TensorCores::Auto),
        #[cfg(feature = "gpu")]
        (Device::Cuda(index), ExecutorKind::Burn) => cuda::with_kernel_cache(index, || coel_burn::on_cuda(index)),
        #[cfg(feature = "gpu")]
        (Device::Vulkan(number), _) => on_vulkan(vulkan::open(number)?, TensorCores::Auto),
        #[cfg(not(feature = "gpu"))]
        (Device::Cuda(_) | Device::Vulkan(_), _) => return Err(coel_gpu::internal::CPU_ONLY.into()),
        (Device::Emulated { mb_s, mflop_s }, _) => {
            Box::new(EmulatedKernels::new(f64::from(mb_s) * 1e6, f64::from(mflop_s) * 1e6))
        }
        (Device::Cpu | Device::Auto, ExecutorKind::Tuned) => Box::new(CpuKernels::new(Isa::best(), threads)),
        (Device::Cpu | Device::Auto, ExecutorKind::Burn) => coel_burn::on_cpu(threads),
    })
}

/// Notes that this thread has dropped everything that it had on `device`. The next [`memory`] or [`open_with`] frees it.
pub(crate) fn retire_this_thread(device: Device) {
    device.gpu().into_iter().for_each(reclaim::retire_this_thread);
}

/// The pools from which a resolved GPU allocates temporary buffers. `None` for other devices, and if their size is unknown.
pub fn pools(device: Device) -> Option<Pools> {
    match device {
        Device::Cuda(_) => memory(device).map(|memory| Pools::cuda(memory.total)),
        Device::Vulkan(_) => Some(Pools::vulkan()),
        Device::Auto | Device::Cpu | Device::Emulated { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_read_as_written() {
        for text in ["auto", "cpu", "cuda:0", "cuda:3", "vulkan:1", "emulated:200:1500"] {
            assert_eq!(text.parse::<Device>().unwrap().to_string(), text);
        }
        for text in
            ["", "cuda", "cuda:", "cuda:x", "vulkan", "vulkan:-1", "gpu", "cpu:0", "emulated:25", "emulated:0:1"]
        {
            assert_eq!(text.parse::<Device>(), Err(DeviceError::Unknown(text.into())));
        }
    }

    #[test]
    fn auto_always_finds_something() {
        assert!(matches!(Device::Auto.resolve(), Ok(Device::Cpu | Device::Cuda(_) | Device::Vulkan(_))));
        assert_eq!(Device::Cpu.resolve(), Ok(Device::Cpu));
    }

    #[test]
    fn a_device_that_is_not_there_is_an_error_that_says_what_is_missing() {
        for device in [Device::Cuda(4096), Device::Vulkan(4096)] {
            let error = device.resolve().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{device} cannot be used: ")), "{error}");
        }
    }

    #[test]
    fn burn_on_vulkan_is_refused_with_the_reason() {
        let error = select(Device::Vulkan(0), ExecutorKind::Burn).unwrap_err().to_string();
        assert!(
            error.starts_with("vulkan:0 cannot be used: the burn executor runs only on CUDA and the CPU"),
            "{error}"
        );
        assert!(open_with(Device::Vulkan(0), ExecutorKind::Burn, 1).is_err());
    }

    #[test]
    fn a_vulkan_device_passes_the_self_check() {
        if let Err(why) = probe::probe(Device::Vulkan(0)) {
            assert!(std::env::var_os("COEL_REQUIRE_VULKAN").is_none(), "a Vulkan device is required here: {why:?}");
            _ = std::io::Write::write_all(
                &mut std::io::stderr(),
                b"skipped: no Vulkan driver; apt-get install mesa-vulkan-drivers\n",
            );
            return;
        }
        let check = probe::examine(Device::Vulkan(0), ExecutorKind::Tuned).unwrap();
        let cases: Vec<_> = check.0.iter().map(|comparison| comparison.case.as_str()).collect();
        let phases = |name| [format!("{name} prefill"), format!("{name} decode")];
        assert_eq!(cases, ["exact", "quantized", "recurrent", "latent", "codebook"].map(phases).concat());
        assert_eq!(check.verdict(), Ok(()), "{check:?}");
    }
}
