//! Whether CUDA is complete on this machine, and where its compiled kernels are kept.
//!
//! Owns [`probe`], which must pass before any CUDA code runs: the backend panics where a driver or the run-time compiler
//! is missing. A probe only opens libraries and counts devices; it allocates nothing on them.

use std::{
    env,
    ffi::{CStr, c_int, c_uint, c_void},
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    mem::transmute,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use cubecl::config::{CubeClRuntimeConfig, RuntimeConfig, cache::CacheConfig};

use crate::device::SOURCES;

const DRIVERS: [&CStr; 2] = [c"libcuda.so", c"libcuda.so.1"];
/// In the order in which the backend looks for them.
const COMPILERS: [&CStr; 4] = [c"libnvrtc.so", c"libnvrtc.so.13", c"libnvrtc.so.12", c"libnvrtc.so.11"];
/// A header the generated kernels include.
const HEADER: &str = "include/cuda_fp16.h";

/// Driver, device, run-time compiler and headers: what is missing, in words.
pub fn probe(device: usize) -> Result<(), String> {
    let driver = Library::open(&DRIVERS).ok_or("no NVIDIA driver (libcuda.so) is installed")?;
    let count = driver.device_count()?;
    if device >= count {
        return Err(format!("the driver sees {count} device(s)"));
    }
    Library::open(&COMPILERS).ok_or("the CUDA run-time compiler (libnvrtc.so) is not installed")?;
    let root = toolkit().ok_or("the CUDA headers are not installed (CUDA_PATH is not set)")?;
    match root.join(HEADER).is_file() {
        true => Ok(()),
        false => Err(format!("there is no {HEADER} in {}", root.display())),
    }
}

/// Runs `start`, which opens `device`, so that the kernels that NVRTC compiles for it are kept on disk.
pub(crate) fn with_kernel_cache<T>(device: usize, start: impl FnOnce() -> T) -> T {
    // CubeCL has one configuration for the process, and reads it when a device opens.
    static OPENING: Mutex<()> = Mutex::new(());
    let _alone = OPENING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut config = CubeClRuntimeConfig::clone(&CubeClRuntimeConfig::get());
    config.compilation.cache = cache_folder(device).map(CacheConfig::File);
    *CubeClRuntimeConfig::storage().lock() = Some(Arc::new(config));
    start()
}

/// A folder in the user's cache that can be written. CubeCL finds a kernel by its name alone, so the folder's name covers the
/// rest: device, driver, compiler and source.
fn cache_folder(device: usize) -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let root = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")))?;
    let mut key = DefaultHasher::new();
    (versions(device)?, SOURCES).hash(&mut key);
    let folder = root.join(format!("coel/kernels/{:016x}", key.finish()));
    let note = "Compiled GPU kernels of coel. This folder can be deleted while coel does not run.\n";
    fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join("README"), note)).ok()?;
    Some(folder)
}

/// The compute capability of a device, the version of its driver, and that of NVRTC.
fn versions(device: usize) -> Option<[c_int; 5]> {
    type Capability = unsafe extern "C" fn(*mut c_int, *mut c_int, c_int) -> c_int;
    type Driver = unsafe extern "C" fn(*mut c_int) -> c_int;
    type Compiler = unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int;
    let library = Library::open(&DRIVERS)?;
    let capability = library.symbol(c"cuDeviceComputeCapability").ok()?;
    let driver = library.symbol(c"cuDriverGetVersion").ok()?;
    let compiler = Library::open(&COMPILERS)?.symbol(c"nvrtcVersion").ok()?;
    let mut versions = [0; 5];
    let [major, minor, of_driver, compiler_major, compiler_minor] = &mut versions;
    // SAFETY: these are the documented signatures, and the pointers are valid.
    let codes = unsafe {
        [
            transmute::<*mut c_void, Capability>(capability)(major, minor, device as c_int),
            transmute::<*mut c_void, Driver>(driver)(of_driver),
            transmute::<*mut c_void, Compiler>(compiler)(compiler_major, compiler_minor),
        ]
    };
    (codes == [0; 3]).then_some(versions)
}

/// Where the backend will look for headers.
fn toolkit() -> Option<PathBuf> {
    if let Some(path) = env::var_os("CUDA_PATH") {
        return Some(path.into());
    }
    let usual = ["/usr/local/cuda", "/opt/cuda"].map(Path::new).into_iter().find(|path| path.exists());
    let distribution = || Path::new("/usr/bin/nvcc").exists().then_some(Path::new("/usr"));
    usual.or_else(distribution).map(Path::to_owned)
}

/// An open shared library. Never closed: the backend opens the same ones for the life of the process.
struct Library(*mut c_void);

impl Library {
    fn open(names: &[&CStr]) -> Option<Self> {
        names.iter().find_map(|name| {
            // SAFETY: a valid string; these libraries' initialisers have no preconditions.
            let handle = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_LAZY) };
            (!handle.is_null()).then_some(Self(handle))
        })
    }

    fn symbol(&self, name: &CStr) -> Result<*mut c_void, String> {
        // SAFETY: a live handle and a valid string.
        let address = unsafe { libc::dlsym(self.0, name.as_ptr()) };
        match address.is_null() {
            true => Err(format!("the NVIDIA driver lacks {}", name.to_string_lossy())),
            false => Ok(address),
        }
    }

    fn device_count(&self) -> Result<usize, String> {
        type Init = unsafe extern "C" fn(c_uint) -> c_int;
        type Count = unsafe extern "C" fn(*mut c_int) -> c_int;
        let (init, count) = (self.symbol(c"cuInit")?, self.symbol(c"cuDeviceGetCount")?);
        // SAFETY: these are the signatures the CUDA driver API documents for the two names.
        let (init, count) = unsafe { (transmute::<*mut c_void, Init>(init), transmute::<*mut c_void, Count>(count)) };
        let mut devices: c_int = 0;
        // SAFETY: flags must be 0; the pointer is valid.
        let code = unsafe {
            match init(0) {
                0 => count(&mut devices),
                code => code,
            }
        };
        match code {
            0 => Ok(devices.max(0) as usize),
            code => Err(format!("the NVIDIA driver does not start (CUDA error {code})")),
        }
    }
}
