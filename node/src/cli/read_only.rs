//! A writable substitute for a data folder on a read-only disk.
//!
//! The index is copied, because its database cannot be opened read-only. Blobs are read in place. The log is not
//! copied, so the mesh's state is unavailable.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A temporary folder that is deleted on drop.
pub struct ShadowFolder(PathBuf);

impl ShadowFolder {
    /// Creates the substitute for `data` in the system's temporary folder.
    ///
    /// # Errors
    /// File system errors.
    pub fn of(data: &Path) -> io::Result<Self> {
        let own = Self(std::env::temp_dir().join(format!("coel-{:016x}", rand::random::<u64>())));
        copy(&data.join("index"), &own.0.join("index"))?;
        coel_os::file::link_folder(std::path::absolute(data.join("blobs"))?, own.0.join("blobs"))?;
        Ok(own)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ShadowFolder {
    fn drop(&mut self) {
        // This deletes the link, not what it points to.
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        if source.is_dir() {
            copy(&source, &target)?;
        } else {
            fs::copy(&source, &target)?;
        }
    }
    Ok(())
}
