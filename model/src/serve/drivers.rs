//! Queries the GPU drivers and opens devices. Every query has a timeout.

use std::{
    sync::{Mutex, OnceLock},
    time::Duration,
};

#[cfg(feature = "gpu")]
use coel_gpu::Cuda;
#[cfg(feature = "gpu")]
use coel_gpu::CudaDevice;
#[cfg(feature = "gpu")]
use coel_gpu::Extension;
#[cfg(feature = "gpu")]
use coel_gpu::kernels::TensorCores;
#[cfg(feature = "gpu")]
use coel_gpu::kernels::on_vulkan;
use coel_gpu::{
    cuda,
    hardware::{DeviceMemory, GpuInfo, GpuKind, Unavailable},
    reclaim, vulkan,
};
use coel_kernels::{DynKernels, cpu::CpuKernels, emulated::EmulatedKernels};
use coel_os::sync::lock;
use coel_weights::isa::Isa;

use super::{
    device_name::Device,
    setup::ExecutorKind,
    watchdog::{BadLimit, CallError, PROBE_LIMIT, WORK_LIMIT, limit, within},
};

/// A software renderer can take many minutes for one batch.
const SOFTWARE_LIMIT: Duration = Duration::from_secs(3600);

/// The reason that a device cannot be queried or opened.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DriverError {
    #[error(transparent)]
    Limit(#[from] BadLimit),
    #[error(transparent)]
    Call(#[from] CallError),
    /// The message of the CUDA or Vulkan backend.
    #[error("{0}")]
    Backend(String),
    #[error("it is not a GPU")]
    NotAGpu,
    #[error("the burn executor runs only on CUDA and the CPU, and Vulkan or Metal needs --executor tuned")]
    BurnOnVulkan,
    #[error("its first computation gave a wrong result")]
    WrongResult,
}

/// A memoization table. Callers block while another computes an entry.
pub(super) struct Memo<K, V>(Mutex<Vec<(K, V)>>);

impl<K: PartialEq, V: Clone> Memo<K, V> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// The value for `key`, which `find` computes on first use.
    pub(super) fn get(&self, key: K, find: impl FnOnce() -> V) -> V {
        let mut answers = lock(&self.0);
        if let Some((_, answer)) = answers.iter().find(|(known, _)| *known == key) {
            return answer.clone();
        }
        let answer = find();
        answers.push((key, answer.clone()));
        answer
    }
}

fn ask_driver<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> Result<T, DriverError> {
    Ok(within(limit(PROBE_LIMIT)?, call)?)
}

type Listing = Result<Vec<GpuInfo>, Unavailable>;

/// Lists the GPUs once per process. A query that fails or times out is remembered too.
fn list(known: &OnceLock<Listing>, gpus: fn() -> Listing) -> Listing {
    known.get_or_init(|| ask_driver(gpus).unwrap_or_else(|why| Err(Unavailable::new(why.to_string(), true)))).clone()
}

pub(super) fn cuda_gpus() -> Listing {
    static KNOWN: OnceLock<Listing> = OnceLock::new();
    list(&KNOWN, cuda::gpus)
}

pub(super) fn vulkan_gpus() -> Listing {
    static KNOWN: OnceLock<Listing> = OnceLock::new();
    list(&KNOWN, vulkan::gpus)
}

/// Every GPU that a driver lists, usable or not. A card appears once for CUDA and once for Vulkan.
pub(crate) fn gpus() -> Vec<(Device, GpuInfo)> {
    let cuda = (0..).map(Device::Cuda).zip(cuda_gpus().unwrap_or_default());
    cuda.chain((0..).map(Device::Vulkan).zip(vulkan_gpus().unwrap_or_default())).collect()
}

/// Describes a GPU, after checking that it exists and that kernels compile for it.
pub(crate) fn probe(device: Device) -> Result<GpuInfo, DriverError> {
    static KNOWN: Memo<Device, Result<GpuInfo, DriverError>> = Memo::new();
    KNOWN.get(device, || match device {
        Device::Cuda(index) => {
            let mut gpus = cuda_gpus().map_err(|unavailable| DriverError::Backend(unavailable.reason))?;
            ask_driver(move || cuda::probe(index))?.map_err(DriverError::Backend)?;
            Ok(gpus.swap_remove(index))
        }
        Device::Vulkan(number) => ask_driver(move || vulkan::describe(number))?.map_err(DriverError::Backend),
        _ => Err(DriverError::NotAGpu),
    })
}

/// The timeout for one step of work on a GPU. Other devices have none.
pub(crate) fn work_limit(device: Device) -> Result<Option<Duration>, DriverError> {
    if device.gpu().is_none() {
        return Ok(None);
    }
    let default = if probe(device)?.kind == GpuKind::Software { SOFTWARE_LIMIT } else { WORK_LIMIT };
    Ok(Some(limit(default)?))
}

/// Rejects combinations of executor and device that no machine supports.
pub(super) fn supports(executor: ExecutorKind, device: Device) -> Result<(), DriverError> {
    match (executor, device) {
        (ExecutorKind::Burn, Device::Vulkan(_)) => Err(DriverError::BurnOnVulkan),
        _ => Ok(()),
    }
}

/// Opens the kernels of `executor` on a [selected](super::device::select) device. On the CPU they use `threads`
/// threads, or one per core if that is 0. An emulated device computes nothing, and ignores the executor.
///
/// # Errors
/// [`DriverError`].
pub fn open_kernels(
    device: Device,
    executor: ExecutorKind,
    threads: usize,
) -> Result<Box<dyn DynKernels>, DriverError> {
    supports(executor, device)?;
    if let Some(gpu) = device.gpu() {
        probe(device)?;
        reclaim::reclaim(gpu);
        reclaim::reuse_stream(gpu);
    }
    Ok(match (device, executor) {
        #[cfg(feature = "gpu")]
        (Device::Cuda(index), ExecutorKind::Tuned) => Cuda::tuned_kernels(&CudaDevice::new(index), TensorCores::Auto),
        #[cfg(feature = "gpu")]
        (Device::Cuda(index), ExecutorKind::Burn) => cuda::with_kernel_cache(index, || coel_burn::on_cuda(index)),
        #[cfg(feature = "gpu")]
        (Device::Vulkan(number), _) => {
            on_vulkan(vulkan::open(number).map_err(DriverError::Backend)?, TensorCores::Auto)
        }
        #[cfg(not(feature = "gpu"))]
        (Device::Cuda(_) | Device::Vulkan(_), _) => {
            return Err(DriverError::Backend(coel_gpu::hardware::CPU_ONLY.into()));
        }
        (Device::Emulated { mb_s, mflop_s }, _) => {
            Box::new(EmulatedKernels::new(f64::from(mb_s) * 1e6, f64::from(mflop_s) * 1e6))
        }
        (Device::Cpu | Device::Auto, ExecutorKind::Tuned) => Box::new(CpuKernels::new(Isa::best(), threads)),
        (Device::Cpu | Device::Auto, ExecutorKind::Burn) => coel_burn::on_cpu(threads),
    })
}

/// Records that this thread has dropped all its allocations on `device`. The next [`memory`] or [`open_kernels`] call
/// frees them.
pub(crate) fn retire_this_thread(device: Device) {
    if let Some(gpu) = device.gpu() {
        reclaim::retire_this_thread(gpu);
    }
}

/// The current memory of a resolved GPU, after reclaiming the memory of stopped engines. `None` for other devices, and
/// if the driver does not report its memory or does not respond.
pub fn memory(device: Device) -> Option<DeviceMemory> {
    /// Devices whose query timed out. Querying them again would leak a thread each time.
    static UNRESPONSIVE: Mutex<Vec<Device>> = Mutex::new(Vec::new());
    let unresponsive = || lock(&UNRESPONSIVE);
    let gpu = device.gpu()?;
    if probe(device).is_err() || unresponsive().contains(&device) {
        return None;
    }
    let Ok(Some(timeout)) = work_limit(device) else { return None };
    let read = within(timeout, move || {
        reclaim::reclaim(gpu);
        match device {
            Device::Cuda(index) => cuda::memory(index),
            Device::Vulkan(number) => vulkan::memory(number),
            _ => None,
        }
    });
    read.unwrap_or_else(|why| {
        tracing::warn!("cannot read the free memory of {device}: {why}");
        unresponsive().push(device);
        None
    })
}

/// The Vulkan device that a test needs, or `None` to skip the test. With `COEL_REQUIRE_VULKAN`, as in CI, the test
/// fails instead.
#[cfg(test)]
pub(crate) fn vulkan_or_skip() -> Option<Device> {
    let device = Device::Vulkan(0);
    let Err(why) = probe(device) else { return Some(device) };
    assert!(std::env::var_os("COEL_REQUIRE_VULKAN").is_none(), "a Vulkan device is required here: {why:?}");
    // Write to stderr directly, because the test harness captures `eprintln!`.
    let skipped = b"skipped: no Vulkan driver; apt-get install mesa-vulkan-drivers\n";
    _ = std::io::Write::write_all(&mut std::io::stderr(), skipped);
    None
}
