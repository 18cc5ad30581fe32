//! Page-locked host memory, which the device copies without blocking the host.

use std::slice;

use coel_kernels::tally::{Tallied, Tally};
use cudarc::driver::result::{self, DriverError};

/// The alignment of each copy within a buffer, in bytes.
pub(super) const ALIGNMENT: usize = 64;

/// It is never freed, because it belongs to a stream.
pub(crate) struct Pinned {
    memory: *mut u8,
    len: usize,
    _tally: Tally,
}

// SAFETY: this is the only owner of the memory.
unsafe impl Send for Pinned {}

impl Pinned {
    pub(crate) fn new(len: usize) -> Result<Self, DriverError> {
        // SAFETY: the memory is initialized before it is read.
        unsafe {
            let memory = result::malloc_host(len, 0)?.cast::<u8>();
            memory.write_bytes(0, len);
            Ok(Self { memory, len, _tally: Tally::new(Tallied::Scratch, len) })
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// # Safety
    /// No copy may write these bytes while they are borrowed.
    pub(crate) unsafe fn bytes(&self, first: usize, count: usize) -> &[u8] {
        assert!(first + count <= self.len);
        // SAFETY: the range is within the memory.
        unsafe { slice::from_raw_parts(self.memory.add(first), count) }
    }

    /// # Safety
    /// No earlier copy may still use these bytes.
    pub(crate) unsafe fn bytes_mut(&mut self, first: usize, count: usize) -> &mut [u8] {
        assert!(first + count <= self.len);
        // SAFETY: the range is within the memory.
        unsafe { slice::from_raw_parts_mut(self.memory.add(first), count) }
    }
}
