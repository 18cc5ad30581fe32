//! Parses and prints device names.

use std::{fmt, str::FromStr};

use coel_gpu::{hardware::WGPU_API, reclaim::Gpu};

/// A compute device, as requested by the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Device {
    /// The first GPU that works and is faster than the CPU, CUDA before Vulkan; or else the CPU.
    #[default]
    Auto,
    Cpu,
    /// The CUDA device of this number.
    Cuda(usize),
    /// The Vulkan device of this number, in the drivers' order. `Auto` never chooses a software renderer. On macOS this
    /// is a Metal device, written `metal:N`.
    Vulkan(usize),
    /// A mock device with the given memory bandwidth (MB/s) and compute rate (MFLOP/s), for benchmarking a mesh. Its
    /// outputs are meaningless, and the user manual omits it.
    Emulated {
        mb_s: u32,
        mflop_s: u32,
    },
}

/// Why a device cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    #[error("{0:?} is not a device; expected auto, cpu, cuda:N or {WGPU_API}:N")]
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
            Some((api, number)) if ["vulkan", WGPU_API].contains(&api) => {
                Ok(Device::Vulkan(number.parse().map_err(|_| unknown())?))
            }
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
            Device::Vulkan(number) => write!(f, "{WGPU_API}:{number}"),
            Device::Emulated { mb_s, mflop_s } => write!(f, "emulated:{mb_s}:{mflop_s}"),
        }
    }
}

impl Device {
    pub(crate) fn gpu(self) -> Option<Gpu> {
        match self {
            Device::Cuda(index) => Some(Gpu::Cuda(index)),
            Device::Vulkan(number) => Some(Gpu::Vulkan(number)),
            Device::Auto | Device::Cpu | Device::Emulated { .. } => None,
        }
    }
}
