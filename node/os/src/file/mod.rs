//! Positioned I/O, links, the identity of a file, temporary files and disk space.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

pub use system::{
    FileExt, NULL, allocate, close_output, create, folder_lock, is_link_loop, link_file, link_folder, make_sparse,
    open, space,
};

/// Distinguishes a file from its copies and from its earlier contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub device: u64,
    pub inode: u64,
    pub allocated_bytes: u64,
    /// The change time since the Unix epoch. Every write updates it, and copying does not preserve it.
    pub changed_ns: i128,
}

impl Stamp {
    /// Reads the stamp of a file or folder, following links.
    pub fn of(path: &Path) -> io::Result<Self> {
        Stat::of(path).map(|stat| stat.stamp)
    }
}

/// A file's stamp, length and modification time.
#[derive(Clone, Copy, Debug)]
pub struct Stat {
    pub stamp: Stamp,
    pub bytes: u64,
    /// The modification time since the Unix epoch.
    pub modified_ns: i128,
}

impl Stat {
    /// Follows links.
    pub fn of(path: &Path) -> io::Result<Self> {
        system::stat(path)
    }
}

/// File system usage. Blocks that are reserved for other users are neither used nor available.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// 0 if the file system reports no sizes.
    pub total_bytes: u64,
    pub used_bytes: u64,
    pub available_bytes: u64,
}

/// Whether the file's exclusive lock is held. Creates nothing.
pub fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn temporary_name(folder: &Path) -> PathBuf {
    folder.join(format!(".coel-{:016x}", rand::random::<u64>()))
}

/// Creates a private file in `folder` that is deleted on close, even if the process is killed.
pub fn temporary(folder: &Path) -> io::Result<File> {
    system::temporary(&temporary_name(folder))
}

/// A [`temporary`] file that can be opened again while this value lives. On macOS, a killed process leaves it behind.
#[derive(Debug)]
pub struct Scratch {
    file: File,
    path: PathBuf,
}

impl Scratch {
    pub fn new(folder: &Path) -> io::Result<Self> {
        let path = temporary_name(folder);
        // macOS's /dev/fd would share the position among readers.
        let file = if cfg!(target_os = "macos") {
            crate::access::open_private(&path, crate::access::Open::New)?
        } else {
            system::temporary(&path)?
        };
        #[cfg(target_os = "linux")]
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file)).into();
        Ok(Self { file, path })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(target_os = "macos")]
impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs;

    use super::*;

    #[test]
    fn a_scratch_file_is_read_at_any_position_and_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (scratch, mut bytes) = (Scratch::new(dir.path()).unwrap(), [9; 3]);
        scratch.file().write_all_at(b"cd", 2).unwrap();
        scratch.file().write_all_at(b"a", 0).unwrap();
        scratch.file().read_exact_at(&mut bytes, 1).unwrap();
        assert_eq!(&bytes, b"\0cd");
        assert_eq!(scratch.file().read_exact_at(&mut bytes, 2).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        (0..2).for_each(|_| assert_eq!(fs::read(scratch.path()).unwrap(), b"a\0cd"));
        drop((scratch, temporary(dir.path()).unwrap()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_link_is_the_same_file_and_a_copy_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        fs::create_dir(path("sub")).unwrap();
        fs::write(path("file"), "x").unwrap();
        fs::copy(path("file"), path("copy")).unwrap();
        link_file("../file", path("sub/link")).unwrap();
        assert!(link_file("file", path("copy")).is_err());
        let [file, link, copy] = ["file", "sub/link", "copy"].map(|name| Stamp::of(&path(name)).unwrap());
        assert!(file == link && file.inode != copy.inode && file.device == Stamp::of(dir.path()).unwrap().device);
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        assert!((file.changed_ns / 1_000_000_000).abs_diff(now.into()) < 600);
    }

    #[test]
    fn folder_lock_is_exclusive_and_creates_no_file_in_the_folder() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = [(); 2].map(|()| folder_lock(dir.path()).unwrap());
        first.try_lock().unwrap();
        assert_matches!(second.try_lock(), Err(TryLockError::WouldBlock));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn space_is_reported_and_allocated() {
        let folder = std::env::temp_dir();
        let (found, file) = (space(&folder).unwrap(), temporary(&folder).unwrap());
        assert!((1..=found.total_bytes).contains(&found.available_bytes), "{found:?}");
        allocate(&file, 1 << 20).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 1 << 20);
    }
}
