//! Resident weights that share huge pages.
//!
//! A separate mapping for each expert gets no huge page if the expert is smaller than one. Filling it then faults on
//! every page, and each token misses the TLB. So [`Resident`] ranges are allocated contiguously from large slabs, and
//! each is unmapped on its own. The unused tail of the current slab wastes at most one huge page. Only Linux has
//! transparent huge pages, so other systems use separate mappings.

use std::io;

use super::Pages;

#[cfg(target_os = "linux")]
const SLAB_BYTES: usize = 256 << 20;
/// Anything larger gets its own mapping.
#[cfg(target_os = "linux")]
const SHARED_BYTES_MAX: usize = SLAB_BYTES / 8;

/// A zeroed, page-aligned buffer that is about to be filled. Dropping it returns its pages to the system.
#[derive(Debug)]
pub struct Resident {
    pages: Pages,
    len: usize,
}

impl Resident {
    #[cfg(not(target_os = "linux"))]
    pub fn new(len: usize) -> io::Result<Self> {
        Ok(Self { pages: Pages::new(len)?, len })
    }

    #[cfg(target_os = "linux")]
    pub fn new(len: usize) -> io::Result<Self> {
        use std::sync::Mutex;
        static SLAB: Mutex<Option<Pages>> = Mutex::new(None);
        Self::cut(&mut crate::sync::lock(&SLAB), len)
    }

    #[cfg(target_os = "linux")]
    fn cut(slab: &mut Option<Pages>, len: usize) -> io::Result<Self> {
        if len > SHARED_BYTES_MAX {
            return Ok(Self { pages: Pages::new(len)?, len });
        }
        // SAFETY: sysconf has no preconditions.
        let bytes = len.next_multiple_of(unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize);
        loop {
            match slab.as_mut().and_then(|rest| rest.split(bytes)) {
                Some(pages) => return Ok(Self { pages, len }),
                None => *slab = Some(Pages::new(SLAB_BYTES).or_else(|_| Pages::new(bytes))?),
            }
        }
    }

    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        &self.pages.as_slice()[..self.len]
    }
}

impl AsMut<[u8]> for Resident {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.pages.as_mut_slice()[..self.len]
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_contiguous_and_freed_independently() {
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
