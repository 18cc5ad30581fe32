//! Direct I/O for ranges that are not in the page cache.
//!
//! Weights that are loaded or uploaded are read once, and caching them costs more CPU time than the read. If the model
//! nearly fills the machine's memory, caching also evicts the weights that are read next.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

use rustix::fs::{OFlags, fcntl_setfl};

use crate::sync::lock;

/// The minimum length for direct I/O. Shorter reads benefit more from readahead.
const BYTES_MIN: usize = 128 << 10;
/// A multiple of common disks' block sizes.
const ALIGN: usize = 4096;
/// `cachestat`, since Linux 6.5.
const SYS_CACHESTAT: libc::c_long = 451;

const HUGE_PAGE: usize = 2 << 20;

/// Buffers for unaligned reads, mapped on first use. A virtual disk reads into a huge page five times as fast as into
/// scattered small pages.
static BUFFERS: [Mutex<Option<&mut [u8]>>; 4] = [const { Mutex::new(None) }; 4];

fn huge_page() -> Option<&'static mut [u8]> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANON;
    // SAFETY: the mapping is new, zeroed and never unmapped, and it is long enough to contain an aligned huge page.
    unsafe {
        let start = libc::mmap(std::ptr::null_mut(), 2 * HUGE_PAGE, access, flags, -1, 0);
        let start = (start != libc::MAP_FAILED).then_some(start.cast::<u8>())?;
        let page = start.add(start.align_offset(HUGE_PAGE));
        libc::madvise(page.cast(), HUGE_PAGE, libc::MADV_HUGEPAGE);
        Some(std::slice::from_raw_parts_mut(page, HUGE_PAGE))
    }
}

/// Fills `target` with direct I/O if most of it is not cached. If this returns false, the caller must do an ordinary
/// read. No other thread may use `file` meanwhile.
pub fn read(file: &File, offset: u64, target: &mut [u8]) -> io::Result<bool> {
    if_cold(file, offset, target.len(), || read_aligned(file, offset, target))
}

/// Like [`read`], for a `target` in huge pages, which the disk can fill without an intermediate buffer.
pub fn read_resident(file: &File, offset: u64, target: &mut [u8]) -> io::Result<bool> {
    if_cold(file, offset, target.len(), || read_in_place(file, offset, target))
}

fn if_cold(file: &File, offset: u64, len: usize, read: impl FnOnce() -> bool) -> io::Result<bool> {
    let is_cold = len >= BYTES_MIN && cached_bytes(file, offset, len).is_some_and(|bytes| bytes < len / 2);
    if !is_cold || fcntl_setfl(file, OFlags::DIRECT).is_err() {
        return Ok(false);
    }
    let is_read = read();
    fcntl_setfl(file, OFlags::empty())?;
    if is_read {
        // Some file systems accept direct reads and cache them anyway.
        super::evict(file, offset, len as u64);
    }
    Ok(is_read)
}

/// Writes the whole blocks of `bytes` with direct I/O if they are aligned, and returns how many bytes it wrote. The
/// caller must write the rest, which also reports any fault of the disk. No other thread may use `file` meanwhile.
pub fn write(file: &File, offset: u64, bytes: &[u8]) -> io::Result<usize> {
    if bytes.len() < BYTES_MIN || fcntl_setfl(file, OFlags::DIRECT).is_err() {
        return Ok(0);
    }
    let written = file.write_at(&bytes[..bytes.len() / ALIGN * ALIGN], offset).unwrap_or(0);
    fcntl_setfl(file, OFlags::empty())?;
    Ok(written)
}

/// The bytes of a range that are in the page cache. `None` before Linux 6.5, and for another user's read-only file.
fn cached_bytes(file: &File, offset: u64, len: usize) -> Option<usize> {
    let range = [offset, len as u64];
    let mut counts = [0u64; 5];
    // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`. sysconf has no preconditions.
    unsafe {
        let status = libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0);
        (status == 0).then_some(counts[0] as usize * libc::sysconf(libc::_SC_PAGESIZE) as usize)
    }
}

fn read_aligned(file: &File, offset: u64, target: &mut [u8]) -> bool {
    let skip = (offset % ALIGN as u64) as usize;
    let end = skip + target.len();
    let len = end.next_multiple_of(ALIGN);
    let fill = |blocks: &mut [u8]| file.read_at(blocks, offset - skip as u64).is_ok_and(|read| read >= end);
    if len == target.len() && target.as_ptr().addr().is_multiple_of(ALIGN) {
        return fill(target);
    }
    let free = BUFFERS.iter().find_map(|buffer| buffer.try_lock().ok());
    let mut buffer = free.unwrap_or_else(|| lock(&BUFFERS[file.as_raw_fd() as usize % BUFFERS.len()]));
    if buffer.is_none() {
        *buffer = huge_page();
    }
    let Some(blocks) = buffer.as_mut().and_then(|page| page.get_mut(..len)) else { return false };
    let is_read = fill(blocks);
    target.copy_from_slice(&blocks[skip..end]);
    is_read
}

/// Reads into the whole blocks of `target` and a small buffer for the rest, then shifts the bytes into position.
fn read_in_place(file: &File, offset: u64, target: &mut [u8]) -> bool {
    #[repr(align(4096))]
    struct Rest([u8; 3 * ALIGN]);

    let skip = (offset % ALIGN as u64) as usize;
    let start = target.as_ptr().align_offset(ALIGN);
    let end = skip + target.len();
    let inside = (target.len() - start) / ALIGN * ALIGN;
    let rest = &mut Rest([0; 3 * ALIGN]).0[..end.next_multiple_of(ALIGN) - inside];
    let mut buffers = [&mut target[start..start + inside], &mut *rest].map(IoSliceMut::new);
    let is_read = rustix::io::preadv(file, &mut buffers, offset - skip as u64).is_ok_and(|read| read >= end);
    if start + skip > 0 {
        target.copy_within(start + skip..start + inside, 0);
    }
    target[inside - skip..].copy_from_slice(&rest[..end - inside]);
    is_read
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_in_place_fills_only_its_target_at_any_alignment() {
        let content: Vec<u8> = (0..BYTES_MIN + 2 * ALIGN - 2).map(|index| (index % 251 + 1) as u8).collect();
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&content, 0).unwrap();
        // Not every file system has direct I/O.
        let _ = fcntl_setfl(&file, OFlags::DIRECT);
        for case in 0..64 {
            let [offset, shift, extra] = [case % 4, case / 4 % 4, case / 16].map(|at| [0, 1, ALIGN - 2, ALIGN - 1][at]);
            let (mut memory, len) = (vec![0; BYTES_MIN + 4 * ALIGN], BYTES_MIN + extra);
            let (start, mut expected) = (memory.as_ptr().align_offset(ALIGN) + shift, memory.clone());
            expected[start..start + len].copy_from_slice(&content[offset..offset + len]);
            assert!(read_in_place(&file, offset as u64, &mut memory[start..start + len]), "{case}");
            assert!(memory == expected, "{case}");
        }
        assert!(!read_in_place(&file, 1, &mut vec![0; content.len()]), "the file is too short");
    }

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
