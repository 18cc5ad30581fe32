//! An installed NVRTC, loaded so that it can be queried and tested before cudarc commits to it.

use std::{
    ffi::{CString, NulError, c_char, c_int, c_void},
    io,
    path::{Path, PathBuf},
    ptr::{null, null_mut},
};

use super::{
    library::{Library, LibraryError},
    rules::{Target, Version},
    system,
};
use crate::compiler_log::first_error;

/// A failure to load an NVRTC, or to compile a kernel with it.
#[derive(Debug, thiserror::Error)]
pub(super) enum NvrtcError {
    #[error(transparent)]
    Library(#[from] LibraryError),
    #[error("it does not report its version")]
    NoVersion,
    #[error("{0}")]
    Resolve(io::Error),
    #[error("the path is not UTF-8")]
    PathNotUtf8,
    #[error("{0}")]
    Nul(NulError),
    /// The status of a call that failed without an error in the log.
    #[error("NVRTC error {0}")]
    Status(c_int),
    /// The first error in NVRTC's log.
    #[error("{0}")]
    Logged(String),
}

pub(super) struct Nvrtc {
    pub(super) library: Library,
    /// The file, with symbolic links resolved.
    pub(super) path: PathBuf,
    pub(super) version: Version,
}

impl Nvrtc {
    /// Loads a file, or a soname from the dynamic loader's path.
    pub(super) fn open(name: &Path) -> Result<Self, NvrtcError> {
        let library = Library::open(name)?;
        let mut major = 0;
        let mut minor = 0;
        // SAFETY: this is the documented signature, and the pointers are valid.
        let file = unsafe {
            let version: unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int = library.function(c"nvrtcVersion")?;
            let file = system::loaded_file(name, version as *const c_void).ok_or(NvrtcError::NoVersion)?;
            if version(&mut major, &mut minor) != 0 {
                return Err(NvrtcError::NoVersion);
            }
            file
        };
        let path = coel_os::path::canonicalize(file).map_err(NvrtcError::Resolve)?;
        let version = Version(major as u32, minor as u32);
        // NVRTC opens its builtins library by name when it compiles. Older releases do not search their own folder, so
        // preload it.
        let _ = Library::open(&path.with_file_name(system::builtins(version)));
        Ok(Self { library, path, version })
    }

    /// The compute capabilities that this NVRTC supports. Empty if it cannot list them.
    pub(super) fn architectures(&self) -> Vec<u32> {
        type List = unsafe extern "C" fn(*mut c_int) -> c_int;
        // SAFETY: these are the documented signatures, and the list is as long as NVRTC says.
        unsafe {
            let functions = [c"nvrtcGetNumSupportedArchs", c"nvrtcGetSupportedArchs"];
            let [Ok(count_of), Ok(list)] = functions.map(|name| self.library.function::<List>(name)) else {
                return Vec::new();
            };
            let mut count = 0;
            if count_of(&mut count) != 0 {
                return Vec::new();
            }
            let mut architectures = vec![0u32; count.max(0) as usize];
            if list(architectures.as_mut_ptr().cast()) == 0 { architectures } else { Vec::new() }
        }
    }

    /// The machine code of `source`, with the headers under `root`. Only explicit multiply-adds are fused, so that results
    /// do not depend on the compiler's version.
    pub(super) fn compile(&self, target: Target, root: &Path, source: &str) -> Result<Vec<u8>, NvrtcError> {
        type Program = *mut c_void;
        type Text = *const c_char;
        type Create = unsafe extern "C" fn(*mut Program, Text, Text, c_int, *const Text, *const Text) -> c_int;
        type Compile = unsafe extern "C" fn(Program, c_int, *const Text) -> c_int;
        type Size = unsafe extern "C" fn(Program, *mut usize) -> c_int;
        type Read = unsafe extern "C" fn(Program, *mut u8) -> c_int;
        type Destroy = unsafe extern "C" fn(*mut Program) -> c_int;

        let root = root.to_str().ok_or(NvrtcError::PathNotUtf8)?;
        let folders = [format!("{root}/include"), format!("{root}/include/cccl")];
        let mut options = vec![CString::new(target.option()).map_err(NvrtcError::Nul)?, c"--fmad=false".into()];
        for folder in folders.iter().filter(|folder| Path::new(folder).exists()) {
            options.push(CString::new(format!("--include-path={folder}")).map_err(NvrtcError::Nul)?);
        }
        let source = CString::new(source).map_err(NvrtcError::Nul)?;
        let option_pointers: Vec<Text> = options.iter().map(|option| option.as_ptr()).collect();
        // SAFETY: these are the documented signatures, every string outlives the calls, and the output's buffer has the
        // size that NVRTC asks for.
        let (code, output) = unsafe {
            let create: Create = self.library.function(c"nvrtcCreateProgram")?;
            let compile: Compile = self.library.function(c"nvrtcCompileProgram")?;
            let machine_code: (Size, Read) =
                (self.library.function(c"nvrtcGetCUBINSize")?, self.library.function(c"nvrtcGetCUBIN")?);
            let log: (Size, Read) =
                (self.library.function(c"nvrtcGetProgramLogSize")?, self.library.function(c"nvrtcGetProgramLog")?);
            let destroy: Destroy = self.library.function(c"nvrtcDestroyProgram")?;
            let mut program = null_mut();
            match create(&mut program, source.as_ptr(), null(), 0, null(), null()) {
                0 => {}
                code => return Err(NvrtcError::Status(code)),
            }
            let code = compile(program, option_pointers.len() as c_int, option_pointers.as_ptr());
            let (size_of, read) = if code == 0 { machine_code } else { log };
            let mut size = 0;
            let mut output = Vec::new();
            if size_of(program, &mut size) == 0 {
                output.resize(size + 1, 0);
                read(program, output.as_mut_ptr());
            }
            destroy(&mut program);
            (code, output)
        };
        if code == 0 {
            return Ok(output);
        }
        let log = String::from_utf8_lossy(&output);
        Err(first_error(&log).map_or(NvrtcError::Status(code), NvrtcError::Logged))
    }
}
