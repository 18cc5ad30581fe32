//! Windows loader and environment support for selecting an NVRTC.

use std::{
    env,
    ffi::c_void,
    fs, io,
    path::{Path, PathBuf},
    process,
};

use coel_os::durable;

use super::{
    cache,
    library::{Library, LibraryError},
    rules::Version,
};

/// The library that NVRTC `version` loads when it compiles.
pub(super) fn builtins(Version(major, minor): Version) -> String {
    format!("nvrtc-builtins64_{major}{minor}.dll")
}

/// The file of the library that was opened as `name`. On Windows the search yields only full paths.
pub(super) fn loaded_file(name: &Path, _symbol: *const c_void) -> Option<PathBuf> {
    Some(name.to_owned())
}

/// Makes `LoadLibrary(name)` return the code of `target`, whatever `PATH` holds.
///
/// The loader matches a name against the file names of loaded libraries before it searches, so this loads a copy with
/// that name from the cache folder. A link would not work: the loader would see that `target` is already loaded, and
/// keep its original name.
pub(super) fn alias(name: &str, target: &Path) -> Result<Library, LibraryError> {
    let copy = cached_copy(name, target).map_err(LibraryError::WriteAlias)?;
    Library::open(&copy)
}

fn cached_copy(name: &str, target: &Path) -> io::Result<PathBuf> {
    let metadata = fs::metadata(target)?;
    let folder = cache::folder((target, metadata.len(), metadata.modified()?));
    let copy = folder.ok_or_else(|| io::Error::other("it is not writable"))?.join(name);
    if !copy.exists() {
        let draft = copy.with_extension(format!("{}.tmp", process::id()));
        let written = fs::copy(target, &draft).and_then(|_| durable::sync_path(&draft));
        if let Err(error) = written.and_then(|()| durable::rename(&draft, &copy)) {
            _ = fs::remove_file(&draft);
            // Another process may have made the copy and loaded it.
            if !copy.exists() {
                return Err(error);
            }
        }
    }
    coel_os::path::canonicalize(copy)
}

pub(super) fn set_variable(name: &str, value: &Path) {
    // SAFETY: Windows synchronizes access to the environment.
    unsafe { env::set_var(name, value) }
}

#[cfg(test)]
mod tests {
    use cudarc::nvrtc::{CompileOptions, compile_ptx_with_opts};

    use super::*;
    use crate::cuda::{rules::Target, search::Places, toolchain::Toolchain};

    #[test]
    #[ignore = "needs NVIDIA's wheels for CUDA 12; run by .ci/full windows"]
    fn cudarc_compiles_with_the_chosen_nvrtc_and_headers() {
        let target = Target { driver: Version(12, 9), architecture: 89 };
        Toolchain::choose(&Places::of_this_machine(), target, &[]).and_then(Toolchain::activate).unwrap();
        let include_paths = vec![cubecl::cuda::install::include_path().display().to_string()];
        let options = CompileOptions { include_paths, arch: Some("sm_89"), ..CompileOptions::default() };
        let source = "#include <cuda_runtime.h>\n#include <mma.h>\nextern \"C\" __global__ void empty() {}";
        assert!(compile_ptx_with_opts(source, options).unwrap().to_src().contains(".entry empty"));
    }
}
