//! Slabs that hold the temporary buffers of an engine.
//!
//! CubeCL's pools would reserve pages several times their size. CubeCL counts references per allocation, so it cannot
//! tell when a part of one is free. Each temporary therefore gets a *virtual* handle, which has its own reference
//! count and no memory, and whose offset is an address. Only these kernels can use a tensor with such a handle.
//!
//! On CUDA, every handle of a queue is virtual, and has its device address. On wgpu, an address names a slab and a
//! position in it, and [`resolve`] translates it whenever a buffer is bound or read.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use coel_os::sync::lock;
use cubecl::{server::Handle, stream_id::StreamId};

use crate::{
    pools::SCRATCH_ALIGNMENT,
    ranges::{Range, Ranges},
};

/// The size of every virtual handle, which no real allocation has.
const ADDRESS_SPACE: u64 = 1 << 62;
const SLAB_BYTES_MAX: u64 = 2 << 30;
/// Slabs beyond the planned size are multiples of this.
const OVERFLOW_STEP: u64 = 16 << 20;

/// The slabs of all engines on wgpu, by their first address.
static SLABS: Mutex<BTreeMap<u64, Handle>> = Mutex::new(BTreeMap::new());

/// A virtual handle for `bytes` from `address` on. It keeps the memory of `owner` allocated.
fn virtual_handle(owner: Handle, address: u64, bytes: u64) -> Handle {
    let address_space = Handle::from_memory(owner.memory, owner.stream, ADDRESS_SPACE);
    address_space.offset_start(address).offset_end(ADDRESS_SPACE - address - bytes)
}

/// The virtual handle of an allocation on CUDA.
pub(crate) fn at_address(allocation: Handle, address: u64) -> Handle {
    let bytes = allocation.size_in_used();
    virtual_handle(allocation, address, bytes)
}

/// The part of a slab that has `bytes` from `address` on.
fn in_slab(address: Option<u64>, bytes: u64) -> Handle {
    let address = address.unwrap_or(0);
    // Slabs are `SLAB_BYTES_MAX` apart in the address space.
    let start = address % SLAB_BYTES_MAX;
    let slab = lock(&SLABS).get(&(address - start)).cloned().expect("rows do not outlive their kernels");
    let bytes_after = slab.size_in_used() - start - bytes;
    slab.offset_start(start).offset_end(bytes_after)
}

/// The handle that CubeCL knows for the memory of `handle`, on wgpu.
pub(crate) fn resolve(handle: &Handle) -> Handle {
    if handle.size() == ADDRESS_SPACE { in_slab(handle.offset_start, handle.size_in_used()) } else { handle.clone() }
}

struct Slab {
    memory: Handle,
    address: u64,
    bytes: u64,
    /// Whether the slab is beyond the planned size. [`Scratch::trim`] drops such a slab once it is unused.
    is_overflow: bool,
    ranges: Ranges,
    /// Each temporary with two clones of its handle, so that `can_mut` is true once nobody else has one.
    lent: Vec<(Range, [Handle; 2])>,
    /// The clones of dropped temporaries, whose reference counts serve the next ones.
    returned: Vec<[Handle; 2]>,
}

impl Slab {
    /// Frees the dropped temporaries. Queued launches may still use them, which is safe because launches run in order.
    fn collect(&mut self) {
        for (range, handles) in self.lent.extract_if(.., |(_, handles)| handles[0].can_mut()) {
            self.ranges.release(range);
            self.returned.push(handles);
        }
    }

    fn take(&mut self, bytes: u64) -> Option<Handle> {
        self.collect();
        let range = self.ranges.take((bytes.next_multiple_of(SCRATCH_ALIGNMENT) / 4) as u32)?;
        let start = self.address + 4 * u64::from(range.at);
        let clones = self.returned.pop().unwrap_or_else(|| std::array::repeat(Handle::new(StreamId::current(), 0)));
        let handle = virtual_handle(clones[0].clone(), start, bytes);
        self.lent.push((range, clones));
        Some(handle)
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        if self.memory.size() != ADDRESS_SPACE {
            lock(&SLABS).remove(&self.address);
        }
    }
}

/// One slab of the planned size, if the device can bind that much. A batch that needs more adds overflow slabs. The
/// default accepts no buffer.
#[derive(Default)]
pub(crate) struct Scratch {
    planned_bytes: u64,
    slab_bytes_max: u64,
    slabs: Vec<Slab>,
}

impl Scratch {
    pub(crate) fn plan(&mut self, bytes: u64, binding_bytes_max: u64) {
        self.planned_bytes = bytes;
        self.slab_bytes_max = binding_bytes_max.min(SLAB_BYTES_MAX) / SCRATCH_ALIGNMENT * SCRATCH_ALIGNMENT;
    }

    pub(crate) fn accepts(&self, bytes: u64) -> bool {
        bytes <= self.slab_bytes_max
    }

    pub(crate) fn take(&mut self, bytes: u64) -> Option<Handle> {
        self.slabs.iter_mut().find_map(|slab| slab.take(bytes))
    }

    /// The planned bytes that have no slab yet.
    pub(crate) fn missing_bytes(&self) -> u64 {
        self.planned_bytes.saturating_sub(self.slabs.iter().map(|slab| slab.bytes).sum())
    }

    /// Adds a slab that holds at least `bytes`. `allocate` takes the slab's size in bytes.
    pub(crate) fn grow(&mut self, bytes: u64, allocate: impl FnOnce(u64) -> Handle) {
        let is_overflow = bytes > self.missing_bytes();
        let wanted = if is_overflow { bytes.next_multiple_of(OVERFLOW_STEP) } else { self.missing_bytes() };
        let slab_bytes = wanted.min(self.slab_bytes_max).next_multiple_of(SCRATCH_ALIGNMENT);
        self.add_slab(allocate(slab_bytes), is_overflow);
    }

    pub(crate) fn add_slab(&mut self, memory: Handle, is_overflow: bool) {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let address = if memory.size() == ADDRESS_SPACE {
            memory.offset_start.unwrap_or(0)
        } else {
            let address = NEXT.fetch_add(SLAB_BYTES_MAX, Ordering::Relaxed);
            lock(&SLABS).insert(address, memory.clone());
            address
        };
        let bytes = memory.size_in_used();
        let mut ranges = Ranges::default();
        ranges.add_slab((bytes / 4) as u32);
        self.slabs.push(Slab { memory, address, bytes, is_overflow, ranges, lent: Vec::new(), returned: Vec::new() });
    }

    /// Drops the unused overflow slabs, and returns whether there were any.
    pub(crate) fn trim(&mut self) -> bool {
        let before = self.slabs.len();
        self.slabs.iter_mut().for_each(Slab::collect);
        self.slabs.retain(|slab| !slab.is_overflow || !slab.lent.is_empty());
        self.slabs.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_reused_only_after_its_last_view_is_dropped() {
        let allocate = |bytes| Handle::new(StreamId::current(), bytes);
        let mut scratch = Scratch::default();
        scratch.plan(2048, u64::MAX);
        scratch.grow(1000, allocate);
        let _first = scratch.take(1000).unwrap();
        let view = scratch.take(1000).unwrap().offset_start(512);
        let real = resolve(&view);
        assert_eq!((real.size(), real.offset_start, real.size_in_used()), (2048, Some(1536), 488));
        assert!(scratch.take(4).is_none());
        drop(view);
        assert_eq!(resolve(&scratch.take(1024).unwrap()).offset_start, Some(1024));

        scratch.grow(4096, allocate);
        let overflow = scratch.take(4096).unwrap();
        assert!(!scratch.trim());
        drop(overflow);
        assert!(scratch.trim());
        assert!(scratch.take(4096).is_none() && scratch.take(1024).is_some());
    }
}
