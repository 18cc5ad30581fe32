//! Linux dynamic loader, environment and file support for selecting an NVRTC and caching its kernels.

use std::{
    env,
    ffi::{CStr, CString, OsStr, c_char, c_void},
    fs::{self, File},
    io::{self, Read, Write},
    mem::MaybeUninit,
    os::{
        fd::{AsRawFd, FromRawFd, IntoRawFd},
        unix::{ffi::OsStrExt, fs::symlink},
    },
    path::{Path, PathBuf},
    ptr::null_mut,
    sync::atomic::{AtomicPtr, Ordering},
};

use super::{
    library::{Library, LibraryError},
    rules::Version,
};

/// The library that NVRTC `version` loads when it compiles.
pub(super) fn builtins(version: Version) -> String {
    format!("libnvrtc-builtins.so.{version}")
}

/// The path of the loaded library that defines `symbol`. `_name` is not used, because it may be only a soname.
pub(super) fn loaded_file(_name: &Path, symbol: *const c_void) -> Option<PathBuf> {
    let mut info = MaybeUninit::<libc::Dl_info>::zeroed();
    // SAFETY: `dladdr` accepts any address, and fills `info` when it succeeds.
    let name =
        unsafe { (libc::dladdr(symbol, info.as_mut_ptr()) != 0).then(|| CStr::from_ptr(info.assume_init().dli_fname)) };
    Some(OsStr::from_bytes(name?.to_bytes()).into())
}

/// Makes `dlopen(name)` return the symbols of `target`, whatever the library path holds. The first name of each of the
/// `redirects` resolves to the function of the second.
///
/// The loader matches a name against the sonames of loaded libraries before it searches, and `dlsym` also looks in a
/// library's dependencies. So it is enough to load a library without code that has the soname `name`, depends on
/// `target`, and defines the redirected names.
pub(super) fn alias(name: &str, target: &Path, redirects: &[(&CStr, &CStr)]) -> Result<Library, LibraryError> {
    let library = Library::open(target)?;
    let mut symbols = Vec::new();
    for (symbol, replacement) in redirects {
        symbols.push((*symbol, library.address(replacement)? as usize));
    }
    let write = || {
        let mut header = [0; HEADER_BYTES];
        File::open(target)?.read_exact(&mut header)?;
        // SAFETY: the name is a valid string, and a new descriptor has no other owner.
        let mut file = match unsafe { libc::memfd_create(c"coel-alias".as_ptr(), libc::MFD_CLOEXEC) } {
            -1 => return Err(io::Error::last_os_error()),
            // SAFETY: as above.
            descriptor => unsafe { File::from_raw_fd(descriptor) },
        };
        file.write_all(&empty_library(&header, name, target, &symbols))?;
        // Leak the descriptor. The loader caches libraries by path, so it would mistake a later file with the same
        // descriptor number for this one.
        Ok(file.into_raw_fd())
    };
    let descriptor = write().map_err(LibraryError::WriteAlias)?;
    Library::open(Path::new(&format!("/proc/self/fd/{descriptor}")))
}

/// Sizes of the ELF64 structures.
const HEADER_BYTES: usize = 64;
const SEGMENT_BYTES: usize = 56;
const SYMBOL_BYTES: usize = 24;

/// The symbol table entry of a function at an absolute address. `name_at` is an offset into the string table.
fn absolute_function(name_at: usize, address: usize) -> Vec<u8> {
    const GLOBAL_FUNCTION: u8 = 0x12;
    const SHN_ABS: u16 = 0xFFF1;
    let mut entry = (name_at as u32).to_ne_bytes().to_vec();
    entry.extend([GLOBAL_FUNCTION, 0]);
    entry.extend(SHN_ABS.to_ne_bytes());
    entry.extend((address as u64).to_ne_bytes());
    entry.resize(SYMBOL_BYTES, 0);
    entry
}

/// Builds a 64-bit shared object without code, whose `symbols` have the given addresses. Its target machine is taken
/// from the ELF header `like`.
fn empty_library(like: &[u8; HEADER_BYTES], soname: &str, needed: &Path, symbols: &[(&CStr, usize)]) -> Vec<u8> {
    const DT_NULL: usize = 0;
    const DT_NEEDED: usize = 1;
    const DT_HASH: usize = 4;
    const DT_STRTAB: usize = 5;
    const DT_SYMTAB: usize = 6;
    const DT_STRSZ: usize = 10;
    const DT_SYMENT: usize = 11;
    const DT_SONAME: usize = 14;
    const SEGMENTS: usize = 3;
    const DYNAMIC_BYTES: usize = 8 * 16;
    /// A multiple of every page size.
    const PAGE: usize = 1 << 16;

    let mut strings = [b"\0", soname.as_bytes(), b"\0", needed.as_os_str().as_bytes(), b"\0"].concat();
    // The table starts with the null symbol.
    let mut table = vec![0; SYMBOL_BYTES];
    for (name, address) in symbols {
        table.extend(absolute_function(strings.len(), *address));
        strings.extend(name.to_bytes_with_nul());
    }
    // The hash table has one bucket, which holds the last symbol. Each symbol is chained to the one before it.
    let last = symbols.len() as u32;
    let hash: Vec<u8> = [1, last + 1, last, 0].into_iter().chain(0..last).flat_map(u32::to_ne_bytes).collect();
    let dynamic_at = HEADER_BYTES + SEGMENTS * SEGMENT_BYTES;
    let symbols_at = dynamic_at + DYNAMIC_BYTES;
    let hash_at = symbols_at + table.len();
    let strings_at = hash_at + hash.len();
    let words = |values: &[usize]| values.iter().flat_map(|value| (*value as u64).to_ne_bytes()).collect::<Vec<_>>();

    // The ELF header. Identification, type, machine and version are copied from `like`. The entry point and the offsets
    // of the segment and section tables follow, then the flags of `like`, and then the sizes and counts.
    let mut file = [&like[..24], &words(&[0, HEADER_BYTES, 0]), &like[48..52]].concat();
    file.extend([HEADER_BYTES, SEGMENT_BYTES, SEGMENTS, 0, 0, 0].iter().flat_map(|size| (*size as u16).to_ne_bytes()));
    let segments: [_; SEGMENTS] = [
        (libc::PT_LOAD, 0, strings_at + strings.len(), PAGE),
        (libc::PT_DYNAMIC, dynamic_at, DYNAMIC_BYTES, 8),
        // Without this segment, the loader would make every stack executable.
        (libc::PT_GNU_STACK, 0, 0, 16),
    ];
    for (kind, at, bytes, alignment) in segments {
        file.extend([kind, libc::PF_R | libc::PF_W].map(u32::to_ne_bytes).concat());
        file.extend(words(&[at, at, at, bytes, bytes, alignment]));
    }
    // The two names are given as offsets into `strings`.
    let dynamic = [
        [DT_SONAME, 1],
        [DT_NEEDED, soname.len() + 2],
        [DT_HASH, hash_at],
        [DT_SYMTAB, symbols_at],
        [DT_SYMENT, SYMBOL_BYTES],
        [DT_STRTAB, strings_at],
        [DT_STRSZ, strings.len()],
        [DT_NULL, 0],
    ];
    [file, words(dynamic.as_flattened()), table, hash, strings].concat()
}

/// Sets an environment variable while other threads run. `setenv` may free the array that another thread's `getenv` is
/// reading, so this publishes a new array and leaves the old one intact. A reader sees either array whole.
///
/// This bypasses the locks of std and libc, so a change that another thread makes at the same moment can be lost. The
/// only caller holds the toolchain's lock, and coel changes its environment nowhere else.
pub(super) fn set_variable(name: &str, value: &Path) {
    unsafe extern "C" {
        static mut environ: *mut *mut c_char;
    }
    let others = env::vars_os().filter(|(other, _)| other != name);
    let entries = others.chain([(name.into(), value.into())]).filter_map(|(name, value)| {
        CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()).ok().map(CString::into_raw)
    });
    let array = entries.chain([null_mut()]).collect::<Vec<_>>().leak();
    // SAFETY: `environ` is an aligned pointer that lives as long as the process. The new array ends with null, and
    // neither it nor its strings are ever freed.
    unsafe { AtomicPtr::from_ptr(&raw mut environ) }.store(array.as_mut_ptr(), Ordering::Release);
}

/// Allocates disk blocks for `bytes` beyond the end of `file`, without changing its length.
pub(super) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    let end = file.metadata()?.len();
    // SAFETY: the descriptor is open.
    match unsafe { libc::fallocate(file.as_raw_fd(), libc::FALLOC_FL_KEEP_SIZE, end as _, bytes as _) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes `path` impossible to open or create, as a link into a folder that does not exist.
pub(super) fn disable_file(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return Ok(());
    }
    _ = fs::remove_file(path);
    // Another process may create the link first.
    symlink("disabled/on-purpose", path).or_else(|error| if path.is_symlink() { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_env = "gnu")]
    fn an_alias_wins_over_the_library_path() {
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        let target = maps.split_whitespace().find(|word| word.ends_with("/libgcc_s.so.1")).unwrap();
        // glibc installs a library of this name, which lacks these symbols.
        let name = "libBrokenLocale.so.1";
        let redirects = [(c"_Unwind_GetIP", c"_Unwind_GetGR"), (c"_Unwind_SetIP", c"_Unwind_SetGR")];
        alias(name, Path::new(target), &redirects).unwrap();
        let address = |name, symbol| Library::open(Path::new(name)).unwrap().address(symbol).unwrap();
        for (symbol, replacement) in redirects.into_iter().chain([(c"_Unwind_Resume", c"_Unwind_Resume")]) {
            assert_eq!(address(name, symbol), address(target, replacement));
        }
        assert!(alias("libnothing.so", Path::new("/nonexistent/libnothing.so"), &[]).is_err());
    }

    #[test]
    fn set_variable_preserves_other_variables() {
        let (name, before) = ("COEL_TEST_BOUND_PATH", env::vars_os().count());
        for value in ["/first", "/second"] {
            set_variable(name, Path::new(value));
            assert_eq!(env::var(name).unwrap(), value);
            assert_eq!(env::vars_os().count(), before + 1);
        }
    }
}
