//! Resident weights that share huge pages.
//!
//! A mapping per expert gets no huge page if the expert is smaller than one. Filling it then takes a page fault per 4 KiB, and each
//! token misses the TLB. So [`Resident`] ranges are cut from large mappings without gaps, and each is unmapped on its own. The unused
//! rest of the current mapping takes at most one huge page of memory.

use std::sync::{Mutex, PoisonError};
use std::{io, ptr, slice};

const SLAB_BYTES: usize = 256 << 20;
/// Anything larger gets its own mapping.
const SHARED_BYTES_MAX: usize = SLAB_BYTES / 8;

static SLAB: Mutex<Option<Pages>> = Mutex::new(None);

/// Anonymous pages that only this value refers to.
#[derive(Debug)]
struct Pages {
    address: usize,
    bytes: usize,
}

impl Pages {
    fn map(bytes: usize) -> io::Result<Self> {
        let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANON);
        // SAFETY: a new anonymous mapping at an address of the kernel's choice overlaps nothing.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the range is mapped, and this advice does not change its content.
        #[cfg(target_os = "linux")]
        unsafe {
            libc::madvise(start, bytes, libc::MADV_HUGEPAGE);
        }
        Ok(Self { address: start.expose_provenance(), bytes })
    }

    fn start(&self) -> *mut u8 {
        ptr::with_exposed_provenance_mut(self.address)
    }

    /// Splits off the first `bytes`, a multiple of the page size.
    fn split(&mut self, bytes: usize) -> Option<Self> {
        self.bytes = self.bytes.checked_sub(bytes)?;
        self.address += bytes;
        Some(Self { address: self.address - bytes, bytes })
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: nothing else refers to these pages. For an empty range both calls do nothing.
        unsafe {
            // This splits the huge pages at both ends. Linux would otherwise free their unmapped parts only under pressure.
            #[cfg(target_os = "linux")]
            libc::madvise(self.start().cast(), self.bytes, libc::MADV_COLD);
            libc::munmap(self.start().cast(), self.bytes);
        }
    }
}

/// Page-aligned zeros that are about to be filled. Dropping them returns them to the system.
#[derive(Debug)]
pub struct Resident {
    pages: Pages,
    len: usize,
}

impl Resident {
    pub fn new(len: usize) -> io::Result<Self> {
        Self::cut(&mut SLAB.lock().unwrap_or_else(PoisonError::into_inner), len)
    }

    fn cut(slab: &mut Option<Pages>, len: usize) -> io::Result<Self> {
        if len > SHARED_BYTES_MAX {
            return Ok(Self { pages: Pages::map(len)?, len });
        }
        // SAFETY: sysconf has no preconditions.
        let bytes = len.next_multiple_of(unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize);
        loop {
            match slab.as_mut().and_then(|rest| rest.split(bytes)) {
                Some(pages) => return Ok(Self { pages, len }),
                None => *slab = Some(Pages::map(SLAB_BYTES).or_else(|_| Pages::map(bytes))?),
            }
        }
    }

    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the pages are initialized, at least `len` bytes long, and mapped for as long as `self` lives.
        unsafe { slice::from_raw_parts(self.pages.start(), self.len) }
    }
}

impl AsMut<[u8]> for Resident {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `as_slice`, and no other value refers to the pages.
        unsafe { slice::from_raw_parts_mut(self.pages.start(), self.len) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_leave_no_gap_and_outlive_each_other() {
        let mut slab = None;
        let [first, second, empty, third] = [(1 << 20, 1), (70_001, 2), (0, 0), (5, 3)].map(|(len, value)| {
            let mut resident = Resident::cut(&mut slab, len).unwrap();
            assert_eq!(resident.as_slice(), vec![0; len]);
            resident.as_mut().fill(value);
            resident
        });
        assert_eq!(first.as_slice().as_ptr_range().end, second.as_slice().as_ptr());
        drop((second, empty));
        for len in [SHARED_BYTES_MAX; 9].into_iter().chain([SLAB_BYTES + 1]) {
            assert_eq!(Resident::cut(&mut slab, len).unwrap().as_slice()[len - 1], 0);
        }
        drop(slab);
        assert!(first.as_slice().iter().all(|byte| *byte == 1));
        assert_eq!(third.as_slice(), [3; 5]);
    }
}
