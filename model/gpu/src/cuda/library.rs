//! Shared libraries that stay loaded for the life of the process.

use std::{
    error::Error,
    ffi::{CStr, c_void},
    io,
    mem::ManuallyDrop,
    path::Path,
};

/// A failure to load a library, to load it under another name, or to find a symbol in it.
#[derive(Debug, thiserror::Error)]
pub(super) enum LibraryError {
    #[error("{}", loader_error(.cause))]
    Open { cause: libloading::Error },
    #[error("it lacks {0}")]
    MissingSymbol(String),
    #[cfg(not(windows))]
    #[error("cannot write an alias for it: {0}")]
    WriteAlias(io::Error),
    #[cfg(windows)]
    #[error("cannot copy it to the cache folder: {0}")]
    WriteAlias(io::Error),
    #[cfg(windows)]
    #[error("cannot change its exports: {0}")]
    Redirect(io::Error),
    #[error("another {name} is already loaded")]
    Shadowed { name: &'static str },
}

/// The dynamic loader's own error. The message of its wrapper names only the call that failed.
fn loader_error(error: &libloading::Error) -> &(dyn Error + 'static) {
    error.source().unwrap_or(error)
}

pub(super) struct Library(ManuallyDrop<libloading::Library>);

impl Library {
    pub(super) fn open(name: &Path) -> Result<Self, LibraryError> {
        // SAFETY: the initializers of NVIDIA's libraries have no preconditions.
        match unsafe { libloading::Library::new(name) } {
            Ok(library) => Ok(Self(ManuallyDrop::new(library))),
            Err(cause) => Err(LibraryError::Open { cause }),
        }
    }

    pub(super) fn address(&self, name: &CStr) -> Result<*mut c_void, LibraryError> {
        // SAFETY: every symbol is an address.
        unsafe { self.function(name) }
    }

    /// # Safety
    /// `F` must be the pointer type of the symbol.
    pub(super) unsafe fn function<F: Copy>(&self, name: &CStr) -> Result<F, LibraryError> {
        // SAFETY: the caller guarantees the symbol's type.
        let symbol = unsafe { self.0.get::<F>(name) };
        symbol.map(|symbol| *symbol).map_err(|_| LibraryError::MissingSymbol(name.to_string_lossy().into_owned()))
    }
}
