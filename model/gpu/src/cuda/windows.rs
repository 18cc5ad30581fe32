//! Windows loader, environment and file support for selecting an NVRTC and caching its kernels.

use std::{
    env,
    ffi::{CStr, c_void},
    fs::{self, File},
    io,
    os::windows::io::AsRawHandle,
    path::{Path, PathBuf},
    process,
};

use coel_os::durable;

use super::{
    cache,
    library::{Library, LibraryError},
    rules::Version,
};

#[link(name = "kernel32")]
unsafe extern "system" {
    fn GetModuleHandleExW(flags: u32, address: *const c_void, module: *mut *mut u8) -> i32;
    fn SetFileInformationByHandle(file: *mut c_void, class: i32, information: *const u64, bytes: u32) -> i32;
    fn VirtualProtect(address: *const c_void, bytes: usize, protection: u32, previous: *mut u32) -> i32;
}

fn check(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The library that NVRTC `version` loads when it compiles.
pub(super) fn builtins(Version(major, minor): Version) -> String {
    format!("nvrtc-builtins64_{major}{minor}.dll")
}

/// The file of the library that was opened as `name`. On Windows the search yields only full paths.
pub(super) fn loaded_file(name: &Path, _symbol: *const c_void) -> Option<PathBuf> {
    Some(name.to_owned())
}

/// Makes `LoadLibrary(name)` return the code of `target`, whatever `PATH` holds. The first name of each of the
/// `redirects` resolves to the function of the second.
///
/// The loader matches a name against the file names of loaded libraries before it searches, so this loads a copy with
/// that name from the cache folder. A link would not work: the loader would see that `target` is already loaded, and
/// keep its original name.
pub(super) fn alias(name: &str, target: &Path, redirects: &[(&CStr, &CStr)]) -> Result<Library, LibraryError> {
    let copy = cached_copy(name, target).map_err(LibraryError::WriteAlias)?;
    let library = Library::open(&copy)?;
    for (symbol, replacement) in redirects {
        let from = library.address(symbol)?;
        let to = library.address(replacement)?;
        // SAFETY: both are exports of the copy, which stays loaded. The caller holds the toolchain's lock, so no other
        // thread uses it yet.
        unsafe { redirect_export(from, to) }.map_err(LibraryError::Redirect)?;
    }
    Ok(library)
}

/// Replaces `from` with `to` in the export table of their module, in this process's memory.
///
/// # Safety
/// Both must be exported functions of one loaded 64-bit module, whose exports no other thread is looking up.
unsafe fn redirect_export(from: *mut c_void, to: *mut c_void) -> io::Result<()> {
    const FROM_ADDRESS: u32 = 4;
    const PAGE_READWRITE: u32 = 4;
    // Field offsets: in the file's header, in the PE header, and in the export directory.
    const PE_HEADER: usize = 0x3C;
    const EXPORT_DIRECTORY: usize = 0x88;
    const FUNCTION_COUNT: usize = 0x14;
    const FUNCTION_TABLE: usize = 0x1C;

    // SAFETY: a module's handle is the address of its image, in which the loader has followed the same offsets.
    unsafe {
        let mut image = std::ptr::null_mut();
        check(GetModuleHandleExW(FROM_ADDRESS, from, &mut image))?;
        let field = |at: usize| image.add(at).cast::<u32>().read_unaligned() as usize;
        let exports = field(field(PE_HEADER) + EXPORT_DIRECTORY);
        for index in 0..field(exports + FUNCTION_COUNT) {
            let at = field(exports + FUNCTION_TABLE) + 4 * index;
            if image.addr() + field(at) != from.addr() {
                continue;
            }
            let entry = image.add(at).cast::<u32>();
            let mut protection = 0;
            check(VirtualProtect(entry.cast(), 4, PAGE_READWRITE, &mut protection))?;
            entry.write_unaligned((to.addr() - image.addr()) as u32);
            check(VirtualProtect(entry.cast(), 4, protection, &mut 0))?;
        }
    }
    Ok(())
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

/// Allocates disk blocks for `bytes` beyond the end of `file` while it is open, without changing its length.
pub(super) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    const FILE_ALLOCATION_INFO: i32 = 5;
    let allocation = file.metadata()?.len() + bytes;
    // SAFETY: the handle is open, and the information of this class is one 64-bit size.
    let reserved =
        check(unsafe { SetFileInformationByHandle(file.as_raw_handle(), FILE_ALLOCATION_INFO, &allocation, 8) });
    // File systems that cannot reserve have no common error code.
    reserved.map_err(
        |error| if error.kind() == io::ErrorKind::StorageFull { error } else { io::ErrorKind::Unsupported.into() },
    )
}

/// Does nothing, because links need a privilege. NTFS needs no free block for a file as small as a lock.
pub(super) fn disable_file(_path: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use cudarc::nvrtc::{CompileOptions, compile_ptx_with_opts};

    use super::*;
    use crate::cuda::{rules::Target, search::Places, toolchain::Toolchain};

    #[test]
    #[ignore = "needs NVIDIA's wheels for CUDA 12; run by .ci/full windows"]
    fn cudarc_gets_machine_code_from_the_chosen_nvrtc_and_headers() {
        let target = Target { driver: Version(12, 9), architecture: 89 };
        Toolchain::choose(&Places::of_this_machine(), target, &[]).unwrap().activate(target.driver).unwrap();
        let include_paths = vec![cubecl::cuda::install::include_path().display().to_string()];
        let options = CompileOptions { include_paths, arch: Some("sm_89"), ..CompileOptions::default() };
        let source = "#include <cuda_runtime.h>\n#include <mma.h>\nextern \"C\" __global__ void empty() {}";
        assert!(compile_ptx_with_opts(source, options).unwrap().as_bytes().unwrap().starts_with(b"\x7fELF"));
    }
}
