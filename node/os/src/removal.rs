//! Deletes and replaces files that may be mapped.
//!
//! Windows may refuse to delete such a file, but lets it be renamed. So it is moved aside, which frees its name, and is
//! deleted when its mapping ends. After a crash, [`sweep`] deletes it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::{fs, io};

use crate::durable::rename;
use crate::sync::lock;
#[cfg(windows)]
use crate::windows::is_in_use;

const PREFIX: &str = ".coel-deleted-";

#[cfg(unix)]
fn is_in_use(_: &io::Error) -> bool {
    false
}

/// The files that were moved aside and await deletion, keyed by their former path.
fn pending() -> MutexGuard<'static, BTreeMap<PathBuf, Vec<PathBuf>>> {
    static PENDING: Mutex<BTreeMap<PathBuf, Vec<PathBuf>>> = Mutex::new(BTreeMap::new());
    lock(&PENDING)
}

/// Removes a file's name. Its mappings stay readable.
pub fn remove_file(path: &Path) -> io::Result<()> {
    // Even if Windows accepts the deletion, the file may keep its name for as long as it is open.
    if cfg!(windows) && path.is_file() && move_aside(path).is_ok() {
        finish(path);
        return Ok(());
    }
    fs::remove_file(path)
}

/// Renames `from` over `to`. The caller must be able to recreate `to`: on Windows, a crash may leave it missing if it
/// was in use.
pub fn rename_over(from: &Path, to: &Path) -> io::Result<()> {
    if cfg!(windows) && to.is_file() && from.is_file() {
        if fs::rename(from, to).is_ok() {
            return Ok(());
        }
        remove_file(to)?;
    }
    rename(from, to)
}

fn move_aside(path: &Path) -> io::Result<()> {
    let aside = path.with_file_name(format!("{PREFIX}{:016x}", rand::random::<u64>()));
    rename(path, &aside)?;
    pending().entry(path.into()).or_default().push(aside);
    Ok(())
}

/// Tries again to delete the files that were at `path`.
pub(crate) fn finish(path: &Path) {
    let mut pending = pending();
    let Some(mut files) = pending.remove(path) else { return };
    files.retain(|file| fs::remove_file(file).is_err_and(|error| is_in_use(&error)));
    if !files.is_empty() {
        pending.insert(path.into(), files);
    }
}

/// Returns whether this entry of a folder is a removed file, and if so tries to delete it.
pub fn sweep(entry: &fs::DirEntry) -> bool {
    let is_removed = entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes());
    if is_removed {
        let _ = fs::remove_file(entry.path());
    }
    is_removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::MappedFile;

    #[test]
    fn mapped_files_are_unlinked_at_once_and_deleted_when_unmapped() {
        let dir = tempfile::tempdir().unwrap();
        let [path, draft] = ["blob", "draft"].map(|name| dir.path().join(name));
        let put = |text| {
            fs::write(&draft, text).and_then(|()| rename_over(&draft, &path)).unwrap();
            MappedFile::open(&path).unwrap().unwrap()
        };
        let (replaced, removed) = (put("a"), put("b"));
        remove_file(&path).unwrap();
        assert_eq!(remove_file(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        let moved = put("c");
        move_aside(&path).unwrap();
        assert_eq!([replaced, removed, moved].map(|file| file.as_slice()[0]), *b"abc");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn sweep_deletes_files_left_by_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        ["kept", "removed"].iter().for_each(|name| fs::write(dir.path().join(name), "x").unwrap());
        move_aside(&dir.path().join("removed")).unwrap();
        let entries = || fs::read_dir(dir.path()).unwrap().flatten();
        assert_eq!(entries().filter(sweep).count(), 1);
        assert_eq!(Vec::from_iter(entries().map(|entry| entry.file_name())), ["kept"]);
    }
}
