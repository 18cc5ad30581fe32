//! Syncs many files with one device flush.
//!
//! An fsync costs about as much for 10 KiB as for 1 MiB. `syncfs` covers any number of files, but also waits for what
//! other programs have written, and some file systems ignore it. Callers fall back to one fsync per file.

use std::fs::File;
use std::path::Path;

/// Starts writeback of the file's dirty pages, and leaves them in the page cache. This makes nothing durable.
pub fn begin_writing(_file: &File) {
    // SAFETY: the call takes only numbers, and the descriptor is open.
    #[cfg(target_os = "linux")]
    unsafe {
        libc::sync_file_range(std::os::fd::AsRawFd::as_raw_fd(_file), 0, 0, libc::SYNC_FILE_RANGE_WRITE);
    }
}

/// Syncs the file system of `path` if that is cheaper than `count` fsyncs. Returns whether it was synced.
pub fn sync_together(_path: &Path, _count: usize) -> bool {
    #[cfg(target_os = "linux")]
    return linux::sync_together(_path, _count).unwrap_or(false);
    #[cfg(not(target_os = "linux"))]
    false
}

/// Checks for a writeback error on a file that was [synced together](sync_together) with others. This is needed because
/// `syncfs` reports each error to only one caller.
pub fn check_written(_file: &File) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(_file);
        // SAFETY: the call takes only numbers, and the descriptor is open.
        if unsafe { libc::sync_file_range(descriptor, 0, 0, libc::SYNC_FILE_RANGE_WAIT_AFTER) } != 0 {
            return Err(std::io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(target_os = "linux")]
mod linux {
    use std::os::fd::AsRawFd;

    use super::{File, Path};

    const COUNT_MIN: usize = 12;
    /// System-wide dirty data that is tolerated per fsync saved.
    const DIRTY_KIB_PER_FILE: u64 = 4 << 10;
    /// ext4, XFS, Btrfs and F2FS.
    const FILE_SYSTEMS: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010];

    pub(super) fn sync_together(path: &Path, count: usize) -> std::io::Result<bool> {
        if count < COUNT_MIN || !is_quiet(&std::fs::read_to_string("/proc/meminfo")?, count) {
            return Ok(false);
        }
        let file = File::open(path)?;
        let is_supported = FILE_SYSTEMS.contains(&(rustix::fs::fstatfs(&file)?.f_type as u32));
        // SAFETY: the descriptor is open.
        let is_written = is_supported && unsafe { libc::syncfs(file.as_raw_fd()) } == 0;
        // Without a journal, ext4 writes some metadata after it has flushed the device.
        Ok(is_written && file.sync_all().is_ok())
    }

    fn is_quiet(meminfo: &str, count: usize) -> bool {
        let dirty =
            meminfo.lines().find_map(|line| line.strip_prefix("Dirty:")?.split_whitespace().next()?.parse().ok());
        dirty.is_some_and(|kib: u64| kib <= count as u64 * DIRTY_KIB_PER_FILE)
    }

    #[test]
    fn syncfs_is_skipped_when_much_data_is_dirty() {
        let quiet = ["Cached: 9 kB\nDirty:  900 kB", "Dirty: 2000000 kB", ""].map(|meminfo| is_quiet(meminfo, 32));
        assert_eq!(quiet, [true, false, false]);
    }
}
