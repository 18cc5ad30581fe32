//! A queue's memory. Only slabs and long-lived buffers come from CubeCL, whose allocations wait for its thread.

use std::cell::RefCell;

use coel_kernels::fault::DeviceFault;
use cubecl::{Runtime, server::Handle};

use super::{Driver, Queue, Words};
use crate::{
    pools::{KEPT_WORDS_MAX, SMALL_SLAB_BYTES},
    scratch::{Scratch, at_address},
    stream::Stream,
    watch::{attempt, block_on, checked},
};

/// Buffers are apart by size and by lifetime, so that none fragments the memory of the others.
#[derive(Default)]
pub(super) struct Buffers {
    large: RefCell<Scratch>,
    small: RefCell<Scratch>,
    /// Small buffers that outlast a step.
    lasting: RefCell<Scratch>,
}

impl<R: Runtime> Queue<R> {
    /// Takes large temporary buffers from a scratch buffer of `bytes`, which is allocated on first use.
    pub(crate) fn plan_scratch(&self, bytes: u64) {
        self.buffers.large.borrow_mut().plan(bytes, self.client.properties().memory.max_page_size);
    }

    /// Allocates the planned scratch buffer now.
    pub(crate) fn reserve_scratch(&self) {
        let mut scratch = self.buffers.large.borrow_mut();
        while scratch.missing_bytes() > 0 {
            scratch.grow(0, |bytes| self.reserve(bytes as usize / 4).0);
        }
    }

    /// Returns the memory of dropped buffers to the driver.
    pub(crate) fn release_memory(&self) {
        self.wait();
        self.recurring.take();
        let Buffers { large, small, lasting } = &self.buffers;
        for scratch in [large, small, lasting] {
            scratch.borrow_mut().trim();
        }
        self.clean_up();
    }

    /// Frees what CubeCL holds for dropped buffers. No queued work may use them.
    fn clean_up(&self) {
        let Driver::Cuda(_) = self.driver else { return self.client.memory_cleanup() };
        self.on_stream(|stream| {
            Stream::finish_retired(stream.device());
            stream.forget_graphs();
            Ok(())
        });
        self.client.memory_cleanup();
        checked(|| block_on(self.client.sync(), &self.lost));
    }

    /// An uninitialized temporary buffer.
    pub(crate) fn empty(&self, words: usize) -> Words {
        self.allocate(&self.buffers.small, words)
    }

    /// An uninitialized buffer that outlasts a step.
    pub(super) fn lasting(&self, words: usize) -> Words {
        self.allocate(&self.buffers.lasting, words)
    }

    fn allocate(&self, if_small: &RefCell<Scratch>, words: usize) -> Words {
        assert!(u32::try_from(words).is_ok(), "kernels count words in 32 bits");
        let bytes = 4 * words.max(1) as u64;
        if words <= KEPT_WORDS_MAX {
            let mut scratch = if_small.borrow_mut();
            return Words(scratch.take(bytes).unwrap_or_else(|| {
                scratch.add_slab(self.pooled(SMALL_SLAB_BYTES), true);
                scratch.take(bytes).expect("a buffer fits in a new slab")
            }));
        }
        if bytes > self.client.properties().memory.max_page_size {
            DeviceFault::Full { bytes }.raise();
        }
        let is_planned = self.buffers.large.borrow().accepts(bytes);
        Words(if is_planned { self.in_scratch(bytes) } else { self.pooled(bytes) })
    }

    /// Allocates in the scratch buffer. If nothing fits, unused overflow slabs are released before one is added.
    fn in_scratch(&self, bytes: u64) -> Handle {
        let mut scratch = self.buffers.large.borrow_mut();
        if let Some(handle) = scratch.take(bytes) {
            return handle;
        }
        if scratch.trim() {
            self.wait();
            self.clean_up();
        }
        scratch.grow(bytes, |bytes| self.reserve(bytes as usize / 4).0);
        scratch.take(bytes).expect("a buffer fits in a new slab")
    }

    /// Allocates in CubeCL's pools.
    fn pooled(&self, bytes: u64) -> Handle {
        let handle = self.client.empty(bytes as usize);
        self.usable(handle).unwrap_or_else(|why| DeviceFault::Failed(why).raise())
    }

    /// Allocates a long-lived buffer outside CubeCL's pools. Raises [`DeviceFault::Full`] on failure.
    pub(crate) fn reserve(&self, words: usize) -> Words {
        self.try_reserve(words).unwrap_or_else(|| DeviceFault::Full { bytes: 4 * words as u64 }.raise())
    }

    /// Like [`Self::reserve`], but returns `None` if the device is full.
    pub(crate) fn try_reserve(&self, words: usize) -> Option<Words> {
        self.flush();
        let client = &self.client;
        let reserved = attempt(|| {
            let handle = client.memory_persistent_allocation((), |()| client.empty(4 * words.max(1)))?;
            client.flush().map(|()| handle)
        });
        let reserved = reserved.and_then(|handle| self.usable(handle));
        if reserved.is_err() {
            // Allocation also fails on a lost device. In that case the wait raises `Failed`.
            self.wait();
        }
        reserved.ok().map(Words)
    }

    /// Prepares a new allocation of CubeCL for this queue. On CUDA, that finds its address.
    fn usable(&self, handle: Handle) -> Result<Handle, String> {
        let Driver::Cuda(_) = self.driver else { return Ok(handle) };
        // The memory may have served a dropped queue, and CubeCL allocates in the order of its own stream.
        Stream::finish_retired(self.on_stream(|stream| Ok(stream.device())));
        attempt(|| block_on(self.client.sync(), &self.lost))?;
        let address = attempt(|| Stream::address(&self.client, handle.clone()))?;
        Ok(at_address(handle, address))
    }
}
