//! Keeps weights out of the page cache. If a file system ignores these hints, reads are still correct, but may be
//! slower or fill the cache.

use std::fs::File;
use std::io;
use std::path::Path;

#[cfg(target_os = "linux")]
mod uncached;

#[cfg(target_os = "linux")]
pub use uncached::{read as read_uncached, write as write_uncached};

#[cfg(not(target_os = "linux"))]
pub use read_uncached as read_resident;
#[cfg(target_os = "linux")]
pub use uncached::read_resident;

/// A stub that makes callers fall back to an ordinary read, because only Linux reports what is cached.
#[cfg(not(target_os = "linux"))]
pub fn read_uncached(_: &File, _: u64, _: &mut [u8]) -> io::Result<bool> {
    Ok(false)
}

/// A stub that leaves everything to an ordinary write.
#[cfg(not(target_os = "linux"))]
pub fn write_uncached(_: &File, _: u64, _: &[u8]) -> io::Result<usize> {
    Ok(0)
}

/// Opens a file for reads that bypass the cache. Their offsets, lengths and addresses must be multiples of 4096.
///
/// Some file systems cache such reads anyway, for example compressed btrfs and ext4 with `data=journal`. Readahead is
/// therefore off, so that [`evict`] after a read leaves nothing behind.
pub fn open_direct(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(target_os = "linux")]
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, libc::O_DIRECT);
    #[cfg(windows)]
    std::os::windows::fs::OpenOptionsExt::custom_flags(
        &mut options,
        windows_sys::Win32::Storage::FileSystem::FILE_FLAG_NO_BUFFERING,
    );
    let file = options.read(true).open(path)?;
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
    #[cfg(target_os = "macos")]
    rustix::fs::fcntl_nocache(&file, true)?;
    Ok(file)
}

/// Opens a file without readahead.
pub fn open_random(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(windows)]
    std::os::windows::fs::OpenOptionsExt::custom_flags(
        &mut options,
        windows_sys::Win32::Storage::FileSystem::FILE_FLAG_RANDOM_ACCESS,
    );
    let file = options.read(true).open(path)?;
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
    // SAFETY: the descriptor is open, and the command takes a number.
    #[cfg(target_os = "macos")]
    unsafe {
        libc::fcntl(std::os::fd::AsRawFd::as_raw_fd(&file), libc::F_RDAHEAD, 0);
    }
    Ok(file)
}

/// Drops a range from the cache, on Linux. A length of 0 means the rest of the file.
pub fn evict(_file: &File, _offset: u64, _bytes: u64) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(_file, _offset, std::num::NonZeroU64::new(_bytes), rustix::fs::Advice::DontNeed);
}
