//! Queries of the NVIDIA driver, through the same library that CubeCL uses.

use std::{
    collections::BTreeMap,
    fs,
    sync::{Mutex, OnceLock},
};

use coel_os::sync::lock;
use cudarc::driver::{
    result::{self, DriverError},
    sys::{self, CUdevice_attribute as Attribute, CUresult},
};

use super::{
    rules::{Target, Version},
    search::NAMES,
};
use crate::hardware::{DeviceMemory, GpuInfo, GpuKind, Unavailable, has_nvidia_gpu};

/// Initializes the driver and returns its device count, which is at least one.
pub(super) fn device_count() -> Result<usize, Unavailable> {
    static COUNT: OnceLock<Result<usize, Unavailable>> = OnceLock::new();
    let count = || {
        // SAFETY: the driver's initializers have no preconditions.
        if !unsafe { sys::is_culib_present() } {
            let reason = format!("no NVIDIA driver ({}) is installed", NAMES.driver);
            let has_hardware = has_nvidia_gpu();
            let advice = if has_hardware { "; install it, or start the container with --gpus all" } else { "" };
            return Err(Unavailable::new(format!("{reason}{advice}"), has_hardware));
        }
        match result::init().and_then(|()| result::device::get_count()) {
            Ok(count @ 1..) => Ok(count as usize),
            // Toolkits ship a stub of the driver for linking.
            Ok(_) | Err(DriverError(CUresult::CUDA_ERROR_NO_DEVICE | CUresult::CUDA_ERROR_STUB_LIBRARY)) => {
                let is_hidden = std::env::var_os("CUDA_VISIBLE_DEVICES").is_some();
                let reason = if is_hidden {
                    "the NVIDIA driver sees no device (CUDA_VISIBLE_DEVICES is set)"
                } else {
                    "the NVIDIA driver sees no device"
                };
                Err(Unavailable::new(reason, !is_hidden && has_nvidia_gpu()))
            }
            Err(DriverError(code)) => {
                let reason = format!(
                    "the NVIDIA driver does not start (CUDA error {}); check nvidia-smi, and reboot if the driver was updated",
                    code as u32
                );
                Err(Unavailable::new(reason, true))
            }
        }
    };
    COUNT.get_or_init(count).clone()
}

/// A failure to open or query a device. A `code` is a `CUresult`.
#[derive(Debug, thiserror::Error)]
pub(super) enum CardError {
    #[error("{}", .driver.reason)]
    Unavailable { driver: Unavailable },
    #[error("the driver sees {count} device(s)")]
    NoSuchDevice { count: usize },
    #[error("the NVIDIA driver cannot {what} (CUDA error {code})")]
    Call { what: &'static str, code: u32 },
    #[error(
        "the NVIDIA driver cannot create a context (CUDA error {code}); another program may fill the device or hold it"
    )]
    NoContext { code: u32 },
}

fn failed(what: &'static str) -> impl Fn(DriverError) -> CardError {
    move |DriverError(code)| CardError::Call { what, code: code as u32 }
}

/// A handle to a CUDA device that the driver lists.
#[derive(Clone, Copy)]
pub(super) struct Card(sys::CUdevice);

impl Card {
    pub(super) fn get(index: usize) -> Result<Self, CardError> {
        let count = device_count().map_err(|driver| CardError::Unavailable { driver })?;
        if index >= count {
            return Err(CardError::NoSuchDevice { count });
        }
        result::device::get(index as i32).map(Self).map_err(failed("open the device"))
    }

    fn attribute(self, attribute: Attribute) -> Result<u32, CardError> {
        // SAFETY: the handle came from the driver.
        let value = unsafe { result::device::get_attribute(self.0, attribute) };
        value.map(|value| value.max(0) as u32).map_err(failed("describe the device"))
    }

    fn is_integrated(self) -> Result<bool, CardError> {
        Ok(self.attribute(Attribute::CU_DEVICE_ATTRIBUTE_INTEGRATED)? != 0)
    }

    /// The driver version and architecture that a compiler must support.
    pub(super) fn target(self) -> Result<Target, CardError> {
        let major = self.attribute(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?;
        let minor = self.attribute(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?;
        let mut version = 0;
        // SAFETY: the pointer is valid.
        unsafe { sys::cuDriverGetVersion(&mut version) }.result().map_err(failed("report its version"))?;
        Ok(Target { driver: Version::decode(version.max(0) as u32), architecture: 10 * major + minor })
    }

    pub(super) fn describe(self) -> Result<GpuInfo, CardError> {
        let Target { driver, architecture } = self.target()?;
        let name = result::device::get_name(self.0).map_err(failed("name the device"))?;
        let module = fs::read_to_string("/sys/module/nvidia/version");
        let release = module.map(|release| format!(" {}", release.trim())).unwrap_or_default();
        let figure = |attribute| u64::from(self.attribute(attribute).unwrap_or(0));
        let khz = figure(Attribute::CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE);
        let bus_bits = figure(Attribute::CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH);
        Ok(GpuInfo {
            name: format!("{name} (sm_{architecture})"),
            kind: if self.is_integrated()? { GpuKind::Integrated } else { GpuKind::Discrete },
            driver: format!("NVIDIA{release}, CUDA {driver}"),
            // Two transfers per clock cycle.
            rated_bytes_s: Some(2 * 1000 * khz * bus_bits / 8).filter(|rate| *rate > 0),
        })
    }

    /// Binds the device's primary context to this thread. The context lasts as long as the process, and CubeCL shares
    /// it.
    pub(super) fn make_current(self) -> Result<(), CardError> {
        // Contexts are stored as addresses, because raw pointers are not `Send`.
        static CONTEXTS: Mutex<BTreeMap<sys::CUdevice, usize>> = Mutex::new(BTreeMap::new());
        let contexts = || lock(&CONTEXTS);
        let known = contexts().get(&self.0).copied();
        let context = match known {
            Some(address) => address as sys::CUcontext,
            // SAFETY: the handle came from the driver.
            None => unsafe { result::primary_ctx::retain(self.0) }
                .map_err(|DriverError(code)| CardError::NoContext { code: code as u32 })?,
        };
        contexts().insert(self.0, context as usize);
        // SAFETY: the context is never released.
        unsafe { result::ctx::set_current(context) }.map_err(failed("bind its context"))
    }

    pub(super) fn memory(self) -> Result<DeviceMemory, CardError> {
        self.make_current()?;
        let (free, total) = result::mem_get_info().map_err(failed("report free memory"))?;
        let is_integrated = self.is_integrated()?;
        // On an integrated device, the driver counts the page cache as used, although the OS can reclaim it.
        let available = if is_integrated { coel_os::machine::available_bytes() } else { None };
        let free = available.unwrap_or(free as u64);
        Ok(DeviceMemory::new(free, total as u64, is_integrated))
    }
}
