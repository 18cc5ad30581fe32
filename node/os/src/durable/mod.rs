//! Writes that survive a power cut: [`sync`] the file, [`rename`] it, then [`sync_folder`].

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

#[cfg(windows)]
use windows_sys::Win32::{
    Foundation::{ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_INVALID_HANDLE, ERROR_NOT_SUPPORTED},
    Storage::FileSystem::{MOVEFILE_REPLACE_EXISTING, MOVEFILE_WRITE_THROUGH, MoveFileExW},
};

#[cfg(windows)]
use crate::windows::{check, has_code, open_any, retry, wide_path};

mod writeback;

pub use writeback::{begin_writing, check_written, sync_together};

/// Makes a file durable. It must be open for writing.
pub fn sync(file: &File) -> io::Result<()> {
    // On macOS this is F_FULLFSYNC, which also flushes the drive's cache. Network shares have only fsync.
    let synced = file.sync_all();
    #[cfg(target_os = "macos")]
    if synced.as_ref().is_err_and(is_unsupported) {
        return Ok(rustix::fs::fsync(file)?);
    }
    synced
}

/// Like [`sync`], but the file's timestamps may not be durable.
pub fn sync_data(file: &File) -> io::Result<()> {
    if cfg!(target_os = "macos") { sync(file) } else { file.sync_data() }
}

/// A write barrier: the file reaches the disk before any later write. It is durable after the next [`sync`] or
/// [`sync_folder`] on that disk.
pub fn sync_ordered(file: &File) -> io::Result<()> {
    #[cfg(target_os = "macos")]
    {
        // SAFETY: the descriptor is open, and the command takes no argument.
        let status = unsafe { libc::fcntl(std::os::fd::AsRawFd::as_raw_fd(file), libc::F_BARRIERFSYNC) };
        match (status == -1).then(io::Error::last_os_error) {
            Some(error) if is_unsupported(&error) || error.kind() == ErrorKind::Interrupted => {}
            error => return error.map_or(Ok(()), Err),
        }
    }
    sync(file)
}

/// Makes the file at `path` durable.
pub fn sync_path(path: &Path) -> io::Result<()> {
    sync(&File::options().read(true).write(cfg!(windows)).open(path)?)
}

/// Makes the entries of a folder durable. An empty path is the working directory.
pub fn sync_folder(path: &Path) -> io::Result<()> {
    sync_folder_with(path, sync)
}

/// Like [`sync_folder`], for several folders of one file system.
pub fn sync_folders(folders: &[PathBuf]) -> io::Result<()> {
    let Some((last, others)) = folders.split_last() else { return Ok(()) };
    if sync_together(last, folders.len()) {
        return Ok(());
    }
    for folder in others {
        sync_folder_with(folder, sync_ordered)?;
    }
    sync_folder(last)
}

fn sync_folder_with(path: &Path, sync: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    #[cfg(unix)]
    let synced = sync(&File::open(path)?);
    #[cfg(windows)]
    let synced = open_any(path, File::options().write(true)).and_then(|folder| sync(&folder));
    // Some network shares and shared folders of virtual machines cannot sync a folder.
    synced.or_else(|error| if is_unsupported(&error) { Ok(()) } else { Err(error) })
}

fn is_unsupported(error: &io::Error) -> bool {
    #[cfg(unix)]
    let by_code = matches!(error.raw_os_error(), Some(libc::ENOTSUP | libc::ENOTTY));
    // Access denied is tolerated: syncing a folder needs write access, which the parent of a data folder may not grant.
    #[cfg(windows)]
    let by_code =
        has_code(error, &[ERROR_ACCESS_DENIED, ERROR_INVALID_FUNCTION, ERROR_INVALID_HANDLE, ERROR_NOT_SUPPORTED]);
    by_code || matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
}

/// Renames a file or a folder, and replaces a file at `to` atomically.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    #[cfg(unix)]
    return fs::rename(from, to);
    #[cfg(windows)]
    retry(|| {
        let old = wide_path(from.as_ref())?;
        let new = wide_path(to.as_ref())?;
        // SAFETY: both names are terminated.
        let moved = check(unsafe {
            MoveFileExW(old.as_ptr(), new.as_ptr(), MOVEFILE_REPLACE_EXISTING | MOVEFILE_WRITE_THROUGH)
        });
        // The standard library does not write through, but can replace a file that is open.
        moved.or_else(|_| fs::rename(&from, &to))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_a_long_path_is_replaced_despite_a_brief_reader() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("a".repeat(150)).join("b".repeat(150));
        fs::create_dir_all(&folder).unwrap();
        let [old, new] = ["old", "new"].map(|name| folder.join(name));
        fs::write(&old, "old").and_then(|()| fs::write(&new, "new")).and_then(|()| sync_path(&new)).unwrap();
        let reader = File::open(&old).unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_millis(30));
            drop(reader);
        });
        rename(&new, &old).and_then(|()| sync_folders(&[folder, dir.path().into()])).unwrap();
        assert_eq!(fs::read(&old).unwrap(), b"new");
        for missing in [rename(&new, &old), sync_path(&new), sync_folder(&new)] {
            assert_eq!(missing.unwrap_err().kind(), ErrorKind::NotFound);
        }
    }
}
