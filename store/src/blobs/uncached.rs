//! Reads that bypass the page cache for what is not in it.
//!
//! Weights that are loaded or uploaded are read once. Caching them costs more CPU time than the read, and on a machine that the model
//! nearly fills it evicts the weights that come next.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{OFlags, fcntl_setfl};

/// Shorter reads gain more from readahead.
const BYTES_MIN: usize = 128 << 10;
/// A multiple of common disks' block sizes.
const ALIGN: usize = 4096;
/// `cachestat`, since Linux 6.5.
const SYS_CACHESTAT: libc::c_long = 451;

/// Fills `target` straight from the disk if most of it is not cached. Returns whether it did; if not, an ordinary read is next.
pub(super) fn read(file: &File, offset: u64, target: &mut [u8]) -> io::Result<bool> {
    let is_cold = target.len() >= BYTES_MIN
        && cached_bytes(file, offset, target.len()).is_some_and(|bytes| bytes < target.len() / 2);
    if !is_cold || fcntl_setfl(file, OFlags::DIRECT).is_err() {
        return Ok(false);
    }
    let is_read = read_aligned(file, offset, target);
    fcntl_setfl(file, OFlags::empty())?;
    Ok(is_read)
}

/// `None` on older kernels, and for another user's read-only file.
fn cached_bytes(file: &File, offset: u64, len: usize) -> Option<usize> {
    let (range, mut counts) = ([offset, len as u64], [0u64; 5]);
    // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`. sysconf has no preconditions.
    unsafe {
        let status = libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0);
        (status == 0).then_some(counts[0] as usize * libc::sysconf(libc::_SC_PAGESIZE) as usize)
    }
}

fn read_aligned(file: &File, offset: u64, target: &mut [u8]) -> bool {
    let skip = (offset % ALIGN as u64) as usize;
    let (end, len) = (skip + target.len(), (skip + target.len()).next_multiple_of(ALIGN));
    let fill = |blocks: &mut [u8]| file.read_at(blocks, offset - skip as u64).is_ok_and(|read| read >= end);
    if len == target.len() && target.as_ptr().addr().is_multiple_of(ALIGN) {
        return fill(target);
    }
    let mut memory = vec![0u8; len + ALIGN];
    let start = memory.as_ptr().align_offset(ALIGN);
    let blocks = &mut memory[start..start + len];
    let is_read = fill(blocks);
    target.copy_from_slice(&blocks[skip..end]);
    is_read
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_range_is_read_whole_or_left_to_an_ordinary_read() {
        let content: Vec<u8> = (0..3 * BYTES_MIN + 77).map(|index| (index % 251) as u8).collect();
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&content, 0).unwrap();
        assert!(!read(&file, 0, &mut vec![0; BYTES_MIN]).unwrap(), "it is cached");
        file.sync_all().unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        for range in [0..BYTES_MIN, 33..2 * BYTES_MIN + 1, BYTES_MIN + 5..content.len()] {
            let (offset, mut target) = (range.start as u64, vec![0; range.len()]);
            assert!(read(&file, offset, &mut target).unwrap() || read_aligned(&file, offset, &mut target));
            assert!(target == content[range]);
        }
        assert!(!read(&file, 2 * BYTES_MIN as u64 + 78, &mut vec![0; BYTES_MIN]).unwrap(), "the file is too short");
        file.read_exact_at(&mut [0; 3], 1).unwrap();
    }
}
