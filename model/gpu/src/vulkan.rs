//! Lists and opens wgpu devices, through Metal on macOS and Vulkan elsewhere.
//!
//! Devices are numbered in the driver's order. Without a loader or driver the list is empty, and the error says what to
//! install. A device is opened once per process and then shared, because its memory and compiled kernels belong to it.

use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, OnceLock},
};

use coel_os::sync::lock;
use cubecl::{
    future::block_on,
    wgpu::{RuntimeOptions, WgpuDevice, WgpuSetup, init_device},
};
use wgpu::{Adapter, AdapterInfo, Backend, DeviceType, Features, Instance, InstanceDescriptor, MemoryHints};

use crate::{
    hardware::{DeviceMemory, GpuInfo, GpuKind, TEST_SPEEDUP, USES_METAL, Unavailable},
    pools::Pools,
    submissions::TASKS_MAX,
    watch::Lost,
};

#[cfg_attr(target_os = "macos", path = "vulkan/metal.rs")]
mod budget;

const BACKEND: Backend = if USES_METAL { Backend::Metal } else { Backend::Vulkan };
const NO_DRIVER: &str = if USES_METAL {
    "Metal lists no device"
} else if cfg!(windows) {
    "no Vulkan driver is installed; install the GPU vendor's driver"
} else {
    "no Vulkan driver is installed (Debian and Ubuntu: apt-get install mesa-vulkan-drivers)"
};

/// An open device.
#[derive(Clone, Debug)]
pub struct Opened {
    pub device: WgpuDevice,
    /// The driver's name for the device.
    pub name: String,
    pub(crate) number: usize,
    pub(crate) lost: Lost,
    pub(crate) has_shuffles: bool,
    /// The wrapper keeps this type unwind safe.
    pub(crate) queue: Arc<AssertUnwindSafe<wgpu::Queue>>,
}

/// Asks Apple's driver to let long command buffers finish, unless the user has decided otherwise.
fn relax_metal_watchdog() {
    const VARIABLE: &str = "AGX_RELAX_CDM_CTXSTORE_TIMEOUT";
    if USES_METAL && std::env::var_os(VARIABLE).is_none() {
        // SAFETY: macOS locks the environment in `getenv` and `setenv`, and a new variable frees no existing value.
        unsafe { std::env::set_var(VARIABLE, "1") };
    }
}

fn adapters() -> (Instance, Vec<Adapter>) {
    relax_metal_watchdog();
    let descriptor =
        InstanceDescriptor { backends: BACKEND.into(), ..InstanceDescriptor::new_without_display_handle() };
    let instance = Instance::new(descriptor);
    let adapters = block_on(instance.enumerate_adapters(BACKEND.into()));
    (instance, adapters)
}

/// A device number that the drivers do not list.
#[derive(Debug, PartialEq, thiserror::Error)]
enum Unlisted {
    #[error("{NO_DRIVER}")]
    NoDriver,
    #[error("the {BACKEND:?} drivers list {found} device(s)")]
    NoSuchDevice { found: usize },
}

/// Checks that adapter `number` is among the `found` ones.
fn pick(found: usize, number: usize) -> Result<(), Unlisted> {
    match found {
        0 => Err(Unlisted::NoDriver),
        found if number >= found => Err(Unlisted::NoSuchDevice { found }),
        _ => Ok(()),
    }
}

/// Every device, including software ones. The drivers are queried once.
fn listed() -> &'static [GpuInfo] {
    static LISTED: OnceLock<Vec<GpuInfo>> = OnceLock::new();
    let describe = |adapter: &Adapter| {
        let AdapterInfo { name, device_type, driver, driver_info, .. } = adapter.get_info();
        let kind = match device_type {
            DeviceType::DiscreteGpu => GpuKind::Discrete,
            DeviceType::IntegratedGpu => GpuKind::Integrated,
            DeviceType::Cpu => GpuKind::Software,
            DeviceType::VirtualGpu | DeviceType::Other => GpuKind::Other,
        };
        let driver = if USES_METAL { "Metal".into() } else { format!("{driver} {driver_info}") };
        GpuInfo { name, kind, driver, rated_bytes_s: None }
    };
    LISTED.get_or_init(|| adapters().1.iter().map(describe).collect())
}

/// Checks that device `number` exists.
fn probe(number: usize) -> Result<(), String> {
    pick(listed().len(), number).map_err(|error| error.to_string())
}

/// Describes device `number`, which may be a software renderer.
pub fn describe(number: usize) -> Result<GpuInfo, String> {
    probe(number).map(|()| listed()[number].clone())
}

/// A device's current memory. All of it counts as free if the driver reports no budget.
pub fn memory(number: usize) -> Option<DeviceMemory> {
    let name = &listed().get(number)?.name;
    // The budget is looked up by name, so identical devices are told apart by their order.
    let same_name_index = listed()[..number].iter().filter(|other| other.name == *name).count();
    budget::memory(name, same_name_index)
}

/// The default device: the first discrete GPU, else the first integrated one, and never any other kind.
fn best(kinds: impl Iterator<Item = GpuKind>) -> Option<usize> {
    // `GpuKind` is ordered from best to worst.
    let real_gpus = kinds.zip(0..).filter(|(kind, _)| *kind <= GpuKind::Integrated);
    real_gpus.min().map(|(_, number)| number)
}

/// Whether this machine may have a GPU at all. Without one, querying the drivers would needlessly load a software
/// renderer and its compiler into the process.
fn may_have_gpu() -> bool {
    let has_file = |dir: &str, prefix: &str| {
        let Ok(entries) = std::fs::read_dir(dir) else { return false };
        entries.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
    };
    // The device files of Mesa, NVIDIA and WSL.
    !cfg!(target_os = "linux")
        || has_file("/dev/dri", "renderD")
        || has_file("/dev", "nvidia")
        || has_file("/dev", "dxg")
}

/// All devices in order of their numbers. Fails unless at least one is a real GPU.
pub fn gpus() -> Result<Vec<GpuInfo>, Unavailable> {
    if std::env::var_os(TEST_SPEEDUP).is_some() && !listed().is_empty() {
        // Tests present a software renderer as a real GPU.
        let kind = |kind| if kind == GpuKind::Software { GpuKind::Discrete } else { kind };
        return Ok(listed().iter().map(|gpu| GpuInfo { kind: kind(gpu.kind), ..gpu.clone() }).collect());
    }
    if !may_have_gpu() {
        return Err(Unavailable::new("there is no GPU device file in /dev", false));
    }
    match listed() {
        [] => Err(Unavailable::new(NO_DRIVER, true)),
        devices if best(devices.iter().map(|device| device.kind)).is_some() => Ok(devices.to_vec()),
        _ => {
            let reason = "Vulkan lists only software or virtual devices; install the GPU's Vulkan driver";
            let access = if cfg!(windows) { "" } else { ", and check that this user may open /dev/dri/renderD*" };
            Err(Unavailable::new(format!("{reason}{access}"), true))
        }
    }
}

/// The number of the default GPU, if there is a real one.
pub fn gpu() -> Option<usize> {
    best(gpus().ok()?.iter().map(|device| device.kind))
}

/// Opens device `number`, or returns it if it is already open.
pub fn open(number: usize) -> Result<Opened, String> {
    static OPEN: Mutex<BTreeMap<usize, Opened>> = Mutex::new(BTreeMap::new());
    let mut open = lock(&OPEN);
    if let Some(opened) = open.get(&number) {
        return Ok(opened.clone());
    }
    let (instance, mut adapters) = adapters();
    pick(adapters.len(), number).map_err(|error| error.to_string())?;
    let adapter = adapters.swap_remove(number);
    let AdapterInfo { name, .. } = adapter.get_info();
    let descriptor = wgpu::DeviceDescriptor {
        label: Some("coel"),
        required_features: adapter.features() - Features::MAPPABLE_PRIMARY_BUFFERS - Features::all_experimental_mask(),
        required_limits: adapter.limits(),
        memory_hints: MemoryHints::MemoryUsage,
        ..Default::default()
    };
    let (device, queue) = block_on(adapter.request_device(&descriptor)).map_err(|error| format!("{name}: {error}"))?;
    let lost = Lost::default();
    let callback_lost = lost.clone();
    device.set_device_lost_callback(move |_, why| _ = callback_lost.set(format!("it was reset or removed: {why}")));
    let memory_config = Pools::vulkan().configuration(device.limits().max_storage_buffer_binding_size);
    let has_shuffles = device.features().contains(Features::SUBGROUP);
    let setup = WgpuSetup { instance, adapter, device, queue: queue.clone(), backend: BACKEND };
    let device = init_device(setup, RuntimeOptions { memory_config, tasks_max: TASKS_MAX });
    let opened = Opened { device, name, number, lost, has_shuffles, queue: Arc::new(AssertUnwindSafe(queue)) };
    open.insert(number, opened.clone());
    Ok(opened)
}

/// Unwraps a Vulkan resource that a test needs, or returns `None` to skip the test. With `COEL_REQUIRE_VULKAN`, as in
/// CI, the test fails instead.
#[cfg(test)]
pub(crate) fn or_skip<T>(needed: Result<T, String>) -> Option<T> {
    let is_required = std::env::var_os("COEL_REQUIRE_VULKAN").is_some();
    if needed.is_err() && !is_required {
        // Write to stderr directly, because the test harness captures `eprintln!`.
        _ = std::io::Write::write_all(
            &mut std::io::stderr(),
            b"skipped: no Vulkan driver; apt-get install mesa-vulkan-drivers\n",
        );
    }
    needed.inspect_err(|why| assert!(!is_required, "a Vulkan device is required here: {why}")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_device_is_a_real_gpu() {
        use GpuKind::{Discrete, Integrated, Other, Software};
        assert_eq!(best([Software, Other].into_iter()), None);
        assert_eq!(best([Software, Integrated, Discrete, Discrete].into_iter()), Some(2));
        assert_eq!(best([Software, Integrated].into_iter()), Some(1));
    }

    #[test]
    fn a_device_reports_a_budget_within_its_heap() {
        assert_eq!(memory(4096), None);
        let Some(()) = or_skip(probe(0)) else { return };
        let DeviceMemory { free, total, shares_host_memory } = memory(0).unwrap();
        assert!(0 < free && free <= total, "{free} of {total}");
        assert!(shares_host_memory || describe(0).unwrap().kind != GpuKind::Software);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn errors_name_the_missing_driver_or_device() {
        assert!(pick(0, 0).unwrap_err().to_string().contains("apt-get install mesa-vulkan-drivers"));
        assert_eq!(pick(1, 1).unwrap_err().to_string(), "the Vulkan drivers list 1 device(s)");
        assert_eq!(pick(2, 1), Ok(()));
    }
}
