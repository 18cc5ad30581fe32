//! Files on Linux and macOS.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
pub use std::os::unix::fs::{FileExt, symlink as link_file, symlink as link_folder};
use std::path::Path;

use super::{Space, Stamp, Stat};
use crate::access::{Open, open_private};

/// The path of a file that is always empty.
pub const NULL: &str = "/dev/null";

/// Like [`File::open`], but accepts `/dev/stdin` on every system.
pub fn open(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// Like [`File::create`], but accepts `/dev/stdout` on every system.
pub fn create(path: &Path) -> io::Result<File> {
    File::create(path)
}

/// Ends stdout and stderr, so that the reader of a pipe need not wait for this process. Later output is discarded.
pub fn close_output() {
    let _ = io::stdout().flush();
    if let Ok(null) = File::create(NULL) {
        for descriptor in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
            // SAFETY: `null` is open, and the descriptor stays valid, since it is replaced atomically.
            unsafe { libc::dup2(null.as_raw_fd(), descriptor) };
        }
    }
}

/// Opens a file whose lock serves as the lock of `folder`. Nothing is created in the folder.
pub fn folder_lock(folder: &Path) -> io::Result<File> {
    File::open(folder)
}

/// Extends an empty file to `bytes` and allocates its disk blocks.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
}

/// Marks a file as sparse, if the file system supports that. A no-op on Unix, where files are sparse by default.
pub fn make_sparse(_: &File) {}

pub fn space(folder: &Path) -> io::Result<Space> {
    #[cfg(not(target_os = "macos"))]
    let (unit, found) = rustix::fs::statvfs(folder).map(|found| (found.f_frsize, found))?;
    // macOS's statvfs counts blocks in 32 bits, so use statfs.
    #[cfg(target_os = "macos")]
    let (unit, found) = rustix::fs::statfs(folder).map(|found| (u64::from(found.f_bsize), found))?;
    Ok(Space {
        total_bytes: found.f_blocks.saturating_mul(unit),
        used_bytes: found.f_blocks.saturating_sub(found.f_bfree).saturating_mul(unit),
        available_bytes: found.f_bavail.saturating_mul(unit),
    })
}

pub fn is_link_loop(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ELOOP)
}

pub(super) fn stat(path: &Path) -> io::Result<Stat> {
    fs::metadata(path).map(|found| Stat {
        stamp: Stamp {
            device: found.dev(),
            inode: found.ino(),
            allocated_bytes: found.blocks() * 512,
            changed_ns: i128::from(found.ctime()) * 1_000_000_000 + i128::from(found.ctime_nsec()),
        },
        bytes: found.len(),
        modified_ns: i128::from(found.mtime()) * 1_000_000_000 + i128::from(found.mtime_nsec()),
    })
}

pub(super) fn temporary(path: &Path) -> io::Result<File> {
    let file = open_private(path, Open::New)?;
    fs::remove_file(path)?;
    Ok(file)
}
