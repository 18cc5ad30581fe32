//! Untyped device buffers, and their views as kernel arguments.

use cubecl::server::Handle;

use crate::scratch::resolve;

/// A device buffer of 32-bit words. Its handle may be [virtual](crate::scratch).
#[derive(Clone, Debug)]
pub(crate) struct Words(pub(crate) Handle);

impl Words {
    pub(crate) fn len(&self) -> usize {
        self.0.size_in_used() as usize / 4
    }

    /// A view of `count` words starting at `first`. To be bound to a kernel, `first` must be a multiple of
    /// the queue's alignment.
    pub(crate) fn part(&self, first: usize, count: usize) -> Self {
        Self(self.0.clone().offset_start(4 * first as u64).offset_end(4 * (self.len() - first - count) as u64))
    }

    /// The buffer as a kernel argument.
    pub(crate) fn arg(&self) -> Buffer<'_> {
        self.vectors(1)
    }

    /// The buffer as an argument whose elements have `words` words.
    pub(crate) fn vectors(&self, words: usize) -> Buffer<'_> {
        Buffer { words: self, length: self.len() / words }
    }

    /// The buffer's address, on CUDA.
    pub(crate) fn address(&self) -> u64 {
        self.0.offset_start.unwrap_or(0)
    }

    /// The handle that CubeCL knows for the buffer, on wgpu.
    pub(crate) fn resolved(&self) -> Handle {
        resolve(&self.0)
    }
}

/// A buffer as a kernel's array of `length` elements.
#[derive(Clone, Copy)]
pub(crate) struct Buffer<'a> {
    pub(crate) words: &'a Words,
    pub(crate) length: usize,
}
