//! GPU information from the drivers, in a form common to CUDA, Vulkan and Metal.

use std::{fs, path::Path};

pub const CPU_ONLY: &str = "this is a CPU-only build (for GPUs, build coel without --no-default-features)";

pub const TEST_SPEEDUP: &str = "COEL_TEST_GPU_SPEEDUP";

pub(crate) const USES_METAL: bool = cfg!(target_os = "macos");
/// Whether this build has the GPU backends.
pub const HAS_BACKENDS: bool = cfg!(feature = "gpu");
/// The API behind [`vulkan`](crate::vulkan) on this system, as in the names of devices and kernel classes.
pub const WGPU_API: &str = if USES_METAL { "metal" } else { "vulkan" };

/// The type of a GPU device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GpuKind {
    /// A card with its own memory.
    Discrete,
    /// A GPU that shares the machine's memory.
    Integrated,
    /// A renderer that runs on the CPU.
    Software,
    /// A virtual device, or one that its driver does not classify.
    Other,
}

/// One device, as its driver describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuInfo {
    /// The product name. For CUDA it ends with the compute capability.
    pub name: String,
    pub kind: GpuKind,
    /// The driver's name and version.
    pub driver: String,
    /// Peak memory bandwidth in bytes per second, from the memory clock and bus width. Only CUDA reports these.
    pub rated_bytes_s: Option<u64>,
}

/// The reason that CUDA or Vulkan lists no GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unavailable {
    pub reason: String,
    /// The machine appears to have a GPU that this API could use.
    pub has_hardware: bool,
}

impl Unavailable {
    pub fn new(reason: impl Into<String>, has_hardware: bool) -> Self {
        Self { reason: reason.into(), has_hardware }
    }
}

/// A GPU's memory at one moment, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceMemory {
    /// Memory that this process could still allocate.
    pub free: u64,
    pub total: u64,
    /// Allocations also use up host memory, as on a software renderer or an integrated GPU without memory of its own.
    pub shares_host_memory: bool,
}

impl DeviceMemory {
    pub fn new(free: u64, total: u64, shares_host_memory: bool) -> Self {
        Self { free: free.min(total), total, shares_host_memory }
    }
}

/// Whether Windows manages the GPUs' memory. Under WSL, programs reach its drivers through `/dev/dxg`.
pub fn overcommits() -> bool {
    cfg!(windows) || Path::new("/dev/dxg").exists()
}

/// Whether the PCI bus has an NVIDIA GPU, with or without a driver. Always false outside Linux.
pub(crate) fn has_nvidia_gpu() -> bool {
    const NVIDIA: &str = "0x10de";
    const DISPLAY: &str = "0x03";
    let devices = fs::read_dir("/sys/bus/pci/devices").into_iter().flatten().flatten();
    let starts_with =
        |device: &Path, file, value| fs::read_to_string(device.join(file)).is_ok_and(|text| text.starts_with(value));
    devices
        .map(|device| device.path())
        .any(|device| starts_with(&device, "vendor", NVIDIA) && starts_with(&device, "class", DISPLAY))
}
