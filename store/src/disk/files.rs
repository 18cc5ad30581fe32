//! Atomic, durable file replacement.
//!
//! Writes a temporary file beside the target, fsyncs it, renames it and fsyncs the folder. Several renames can share
//! the last step.

use coel_os::access::{Open, open_private};
use coel_os::{durable, removal};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Renames within one file system that become durable together, in [`Renames::sync`].
#[derive(Default)]
#[must_use = "a rename is durable only after sync()"]
pub(crate) struct Renames(BTreeSet<PathBuf>);

impl Renames {
    /// Renames `from`, which must be synced already, over `to`, which may be memory-mapped.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        removal::rename_over(from, to)?;
        if let Some(folder) = to.parent() {
            self.0.insert(folder.to_owned());
        }
        Ok(())
    }

    /// Makes every rename durable.
    pub fn sync(self) -> io::Result<()> {
        durable::sync_folders(&Vec::from_iter(self.0))
    }
}

/// Replaces the content of `path` by `bytes`: after a crash at any point the file is the old one or the new one.
/// Only its owner may read it.
///
/// # Errors
/// Any I/O error. A temporary file may remain beside `path`, and the next call overwrites it.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, bytes, |path| open_private(path, Open::Truncate))
}

/// Like [`replace_file`], but with the usual permissions, for output outside a data folder.
///
/// # Errors
/// Those of [`replace_file`].
pub fn replace_output_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, bytes, |path| File::create(path))
}

fn replace(path: &Path, bytes: &[u8], create: fn(&Path) -> io::Result<File>) -> io::Result<()> {
    let mut name = path.file_name().map_or_else(OsString::new, ToOwned::to_owned);
    name.push(".tmp");
    let temporary = path.with_file_name(name);
    let mut file = create(&temporary)?;
    file.write_all(bytes)?;
    durable::sync_ordered(&file)?;
    durable::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), durable::sync_folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn replacing_a_file_leaves_no_temporary_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("member");
        replace_file(&path, b"first").unwrap();
        replace_file(&path, b"second").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "no temporary file is left");
        assert!(replace_file(&folder.path().join("nowhere/member"), b"x").is_err());
    }

    #[test]
    fn a_replaced_file_is_readable_by_its_owner_only() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        replace_file(&path, b"secret").unwrap();
        assert!(coel_os::access::is_private(&path).unwrap());
    }
}
