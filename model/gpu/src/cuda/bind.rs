//! Makes cudarc and CubeCL use the NVRTC and the headers that coel has chosen. Neither has a setting for them.
//!
//! cudarc loads NVRTC once, by its unversioned name, and CubeCL reads `CUDA_PATH` whenever it compiles.

use std::{ffi::c_void, path::Path};

use super::{
    library::LibraryError,
    nvrtc::Nvrtc,
    search::NAMES,
    system::{alias, set_variable},
};

/// Makes cudarc load `nvrtc`, and checks that it did.
pub(super) fn library(nvrtc: &Nvrtc) -> Result<(), LibraryError> {
    let aliased = alias(NAMES.nvrtc, &nvrtc.path);
    // SAFETY: NVRTC's initializers have no preconditions, and the symbol is only compared.
    let loaded_symbol = unsafe {
        use cudarc::nvrtc::sys::{culib, is_culib_present};
        if is_culib_present() { culib().get::<*mut c_void>(b"nvrtcVersion").ok().map(|symbol| *symbol) } else { None }
    };
    // Even if creating the alias failed, the dynamic loader may have found the right file.
    let chosen_library = aliased.as_ref().unwrap_or(&nvrtc.library);
    let chosen_symbol = chosen_library.address(c"nvrtcVersion")?;
    if loaded_symbol == Some(chosen_symbol) {
        return Ok(());
    }
    Err(aliased.err().unwrap_or(LibraryError::Shadowed { name: NAMES.nvrtc }))
}

/// Makes CubeCL include the headers under `root`.
pub(super) fn headers(root: &Path) {
    if cubecl::cuda::install::cuda_path().as_deref() != Some(root) {
        set_variable("CUDA_PATH", root);
    }
}
