//! Shared libraries that stay loaded for the life of the process.

use std::{
    error::Error,
    ffi::{CStr, c_void},
    mem::ManuallyDrop,
    path::Path,
};

pub(super) struct Library(ManuallyDrop<libloading::Library>);

impl Library {
    /// Loads a library. The error is the dynamic loader's message.
    pub(super) fn open(name: &Path) -> Result<Self, String> {
        // SAFETY: the initializers of NVIDIA's libraries have no preconditions.
        match unsafe { libloading::Library::new(name) } {
            Ok(library) => Ok(Self(ManuallyDrop::new(library))),
            Err(error) => Err(error.source().unwrap_or(&error).to_string()),
        }
    }

    pub(super) fn address(&self, name: &CStr) -> Result<*mut c_void, String> {
        // SAFETY: every symbol is an address.
        unsafe { self.function(name) }
    }

    /// # Safety
    /// `F` must be the pointer type of the symbol.
    pub(super) unsafe fn function<F: Copy>(&self, name: &CStr) -> Result<F, String> {
        // SAFETY: the caller guarantees the symbol's type.
        let symbol = unsafe { self.0.get::<F>(name) };
        symbol.map(|symbol| *symbol).map_err(|_| format!("it lacks {}", name.to_string_lossy()))
    }
}
