//! CUDA device discovery, compiler selection and the on-disk kernel cache.
//!
//! [`probe`] must pass before any other CUDA code runs, because CubeCL panics if the driver, NVRTC or the headers are
//! missing. Any call here can block for as long as the driver does.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::SystemTime,
};

use coel_os::sync::lock;
use cubecl::config::{CubeClRuntimeConfig, RuntimeConfig, cache::CacheConfig};

use self::{
    driver::{Card, CardError},
    rules::{OLDEST, Version},
    search::Places,
    toolchain::{Toolchain, ToolchainError},
};
use crate::{
    device::SOURCES,
    hardware::{DeviceMemory, GpuInfo, Unavailable},
};

mod bind;
mod cache;
mod driver;
mod kernel_cache;
mod library;
mod nvrtc;
mod rules;
mod search;
#[cfg_attr(windows, path = "windows.rs")]
#[cfg_attr(not(windows), path = "linux.rs")]
mod system;
mod toolchain;

/// The compiler of this process. cudarc loads NVRTC only once, so the first choice is final.
static TOOLCHAIN: Mutex<Option<Arc<Toolchain>>> = Mutex::new(None);

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Card(#[from] CardError),
    #[error(transparent)]
    Toolchain(#[from] ToolchainError),
    #[error("the NVIDIA driver supports only CUDA {0}, and coel needs {OLDEST}; install driver 525 or newer")]
    OldDriver(Version),
}

/// The devices that the driver lists; at least one.
pub fn gpus() -> Result<Vec<GpuInfo>, Unavailable> {
    let describe = |index| Card::get(index)?.describe();
    let unavailable = |error: CardError| Unavailable::new(error.to_string(), true);
    (0..driver::device_count()?).map(|index| describe(index).map_err(unavailable)).collect()
}

/// Checks the driver and the device, and selects an NVRTC and headers that suit both. The error says what to install.
pub fn probe(device: usize) -> Result<(), String> {
    prepare(device).map_err(|error| error.to_string())
}

fn prepare(device: usize) -> Result<(), ProbeError> {
    let card = Card::get(device)?;
    let target = card.target()?;
    if target.driver < OLDEST {
        return Err(ProbeError::OldDriver(target.driver));
    }
    {
        let mut chosen = lock(&TOOLCHAIN);
        match &*chosen {
            Some(toolchain) => toolchain.suits(target)?,
            None => {
                let cards = (0..driver::device_count().unwrap_or(0)).map(Card::get);
                let all: Vec<_> = cards.filter_map(|card| card.ok()?.target().ok()).collect();
                let toolchain = Toolchain::choose(&Places::of_this_machine(), target, &all)?;
                *chosen = Some(Arc::new(toolchain.activate(target.driver)?));
            }
        }
    }
    // This fails on a device that is full or in exclusive use, where CubeCL would panic.
    Ok(card.make_current()?)
}

/// The version and path of the NVRTC that a [`probe`] has selected, and its headers.
pub fn compiler() -> Option<String> {
    // Do not block: only a probe holds the lock for long, and a probe may hang in the driver.
    TOOLCHAIN.try_lock().ok()?.as_ref().map(ToString::to_string)
}

/// A device's current memory. This creates the device's context if the process has none, so `free` already accounts for
/// the context's memory.
pub fn memory(device: usize) -> Option<DeviceMemory> {
    Card::get(device).and_then(Card::memory).ok()
}

/// A device's compute capability: 89 is `sm_89`.
pub(crate) fn architecture(device: usize) -> Option<u32> {
    Some(Card::get(device).ok()?.target().ok()?.architecture)
}

/// Whether a kernel on `device` can start while the previous one runs. Older drivers cannot put that into a graph.
pub(crate) fn can_overlap_kernels(device: usize) -> bool {
    let target = Card::get(device).and_then(Card::target);
    target.is_ok_and(|target| target.architecture >= 90 && target.driver >= Version(12, 3))
}

/// The machine code of `source` for `device`, which must have passed a [`probe`]. The error is the compiler's first.
pub(crate) fn compile(device: usize, source: &str) -> Result<Vec<u8>, String> {
    let target = Card::get(device).and_then(Card::target).map_err(|error| error.to_string())?;
    let toolchain = lock(&TOOLCHAIN).clone().expect("a probe has chosen the compiler");
    toolchain.compile(target, source).map_err(|error| error.to_string())
}

/// Runs `start`, which opens `device` in CubeCL, so that the kernels that NVRTC compiles for it are cached on disk.
pub fn with_kernel_cache<T>(device: usize, start: impl FnOnce() -> T) -> T {
    // CubeCL has one configuration for the process, and reads it when a device opens.
    static OPENING: Mutex<()> = Mutex::new(());
    let _alone = lock(&OPENING);
    let mut config = CubeClRuntimeConfig::clone(&CubeClRuntimeConfig::get());
    config.compilation.cache = cache_folder(device).map(CacheConfig::File);
    *CubeClRuntimeConfig::storage().lock() = Some(Arc::new(config));
    start()
}

/// A folder in the user's cache, with room for new kernels. CubeCL keys kernels by name alone, so the folder name is a
/// hash of the device architecture, driver version, compiler and kernel sources.
pub(crate) fn cache_folder(device: usize) -> Option<PathBuf> {
    prepare(device).ok()?;
    let compiler = lock(&TOOLCHAIN).as_ref()?.to_string();
    let folder = cache::folder((Card::get(device).ok()?.target().ok()?, compiler, SOURCES))?;
    let prepared = kernel_cache::prepare(&folder, SystemTime::now());
    prepared.inspect_err(|error| tracing::debug!(%error, "compiled kernels are not cached")).ok()?;
    Some(folder)
}
