//! Makes cudarc and CubeCL use the NVRTC and the headers that coel has chosen, and load machine code instead of PTX.
//! Neither has a setting for these.
//!
//! cudarc loads NVRTC once, by its unversioned name, and CubeCL reads `CUDA_PATH` whenever it compiles.

use std::{
    ffi::{CStr, c_void},
    path::Path,
};

use super::{
    library::LibraryError,
    nvrtc::Nvrtc,
    search::NAMES,
    system::{alias, set_variable},
};

/// The functions with which CubeCL fetches PTX, each with its counterpart for machine code, which has the same
/// signature. NVRTC produces both. CubeCL passes the bytes unread to `cuModuleLoadData`, which takes either, but
/// rejects the PTX of an NVRTC that is newer than the driver.
const REDIRECTS: [(&CStr, &CStr); 2] = [(c"nvrtcGetPTXSize", c"nvrtcGetCUBINSize"), (c"nvrtcGetPTX", c"nvrtcGetCUBIN")];

/// Makes cudarc load `nvrtc` with the [`REDIRECTS`], and checks that it did.
pub(super) fn library(nvrtc: &Nvrtc) -> Result<(), LibraryError> {
    let aliased = alias(NAMES.nvrtc, &nvrtc.path, &REDIRECTS)?;
    for (name, replacement) in REDIRECTS {
        if cudarc_function(name) != Some(aliased.address(replacement)?) {
            return Err(LibraryError::Shadowed { name: NAMES.nvrtc });
        }
    }
    Ok(())
}

/// Whether cudarc uses `nvrtc` itself, which gives it PTX. That happens if the program has compiled a kernel before
/// coel's first probe.
pub(super) fn is_loaded_directly(nvrtc: &Nvrtc) -> bool {
    let (name, _) = REDIRECTS[0];
    nvrtc.library.address(name).is_ok_and(|own| cudarc_function(name) == Some(own))
}

/// The address of a function in cudarc's NVRTC, which this loads if necessary.
fn cudarc_function(name: &CStr) -> Option<*mut c_void> {
    use cudarc::nvrtc::sys::{culib, is_culib_present};
    // SAFETY: NVRTC's initializers have no preconditions, and every symbol is an address.
    unsafe { is_culib_present().then(|| culib().get(name.to_bytes()).map(|symbol| *symbol).ok())? }
}

/// Makes CubeCL include the headers under `root`.
pub(super) fn headers(root: &Path) {
    if cubecl::cuda::install::cuda_path().as_deref() != Some(root) {
        set_variable("CUDA_PATH", root);
    }
}
