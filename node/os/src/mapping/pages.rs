//! Anonymous memory, in huge pages on Linux.

use std::{io, ptr, slice};

#[cfg(windows)]
use windows_sys::Win32::System::Memory::{
    MEM_COMMIT, MEM_RELEASE, MEM_RESERVE, PAGE_READWRITE, VirtualAlloc, VirtualFree,
};

/// Zeroed, page-aligned memory that is not resident until it is written. Dropping it returns the pages to the system.
#[derive(Debug)]
pub struct Pages {
    address: usize,
    bytes: usize,
    /// Whether its ends may share huge pages with neighboring `Pages`.
    #[cfg(target_os = "linux")]
    is_split: bool,
}

impl Pages {
    pub fn new(bytes: usize) -> io::Result<Self> {
        let start = if bytes == 0 { ptr::dangling_mut::<u128>().cast() } else { map(bytes)? };
        Ok(Self {
            address: start.expose_provenance(),
            bytes,
            #[cfg(target_os = "linux")]
            is_split: false,
        })
    }

    #[inline]
    fn start(&self) -> *mut u8 {
        ptr::with_exposed_provenance_mut(self.address)
    }

    /// Splits off the first `bytes`, a multiple of the page size.
    #[cfg(target_os = "linux")]
    pub(super) fn split(&mut self, bytes: usize) -> Option<Self> {
        self.bytes = self.bytes.checked_sub(bytes)?;
        self.address += bytes;
        self.is_split = true;
        Some(Self { address: self.address - bytes, bytes, is_split: true })
    }

    /// Changes the size and keeps the pages that remain, which may move. Returns false, and changes nothing, if the
    /// system cannot do that. Only Linux can.
    pub fn resize(&mut self, bytes: usize) -> bool {
        #[cfg(target_os = "linux")]
        if bytes != self.bytes && bytes.min(self.bytes) > 0 && !self.is_split {
            // SAFETY: the range is this value's own mapping, and nothing borrows it. Added pages are zeroed.
            let start = unsafe { libc::mremap(self.start().cast(), self.bytes, bytes, libc::MREMAP_MAYMOVE) };
            if start != libc::MAP_FAILED {
                self.address = start.expose_provenance();
                self.bytes = bytes;
            }
        }
        bytes == self.bytes
    }

    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the pages are initialized, and mapped for as long as `self` lives.
        unsafe { slice::from_raw_parts(self.start(), self.bytes) }
    }

    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        // SAFETY: as in `as_slice`, and no other value refers to the pages.
        unsafe { slice::from_raw_parts_mut(self.start(), self.bytes) }
    }
}

#[cfg(unix)]
fn map(bytes: usize) -> io::Result<*mut u8> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANON;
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
    Ok(start.cast())
}

/// Calls `VirtualAlloc` directly. `memmap2` would create a section object, which does not count as this process's
/// private memory.
#[cfg(windows)]
fn map(bytes: usize) -> io::Result<*mut u8> {
    // SAFETY: a new allocation at an address of the system's choice overlaps nothing.
    let start = unsafe { VirtualAlloc(ptr::null(), bytes, MEM_RESERVE | MEM_COMMIT, PAGE_READWRITE) };
    if start.is_null() { Err(io::Error::last_os_error()) } else { Ok(start.cast()) }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }
        // SAFETY: nothing else refers to these pages.
        unsafe {
            #[cfg(target_os = "linux")]
            if self.is_split {
                // This splits the huge pages at both ends. Linux would otherwise free their unmapped parts only under
                // memory pressure.
                libc::madvise(self.start().cast(), self.bytes, libc::MADV_COLD);
            }
            #[cfg(unix)]
            libc::munmap(self.start().cast(), self.bytes);
            #[cfg(windows)]
            VirtualFree(self.start().cast(), 0, MEM_RELEASE);
        }
    }
}
