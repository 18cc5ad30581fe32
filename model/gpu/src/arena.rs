//! Slab allocator for weights in device memory.
//!
//! An [`Arena`] stores every matrix in a few large slabs, so one launch can read a layer's experts through a few
//! bindings. A [`SlabRange`] is an allocation, freed on drop. After a reservation, the arena grows only as much as
//! needed. Without one, it grows by half its size, within the slab size limits. It never shrinks: later experts reuse
//! freed ranges. Uploads pass through bounded staging buffers, so loading needs no second copy of a large matrix.

use std::sync::{Arc, Mutex, PoisonError};

use cubecl::Runtime;

use crate::{
    device::memory,
    launch::launch,
    queue::{Queue, Words, cubes},
    ranges::{ALIGNED, Range, Ranges},
};

/// Largest slab of a reservation, in bytes. A cached expert can be in any of these slabs, so one launch should bind
/// them all.
const RESERVED_SLAB_BYTES_MAX: u64 = 2 << 30;
/// Smallest and largest slab that is added on demand, in bytes.
const SLAB_BYTES_MIN: u64 = 16 << 20;
const SLAB_BYTES_MAX: u64 = 256 << 20;
/// After a reservation, further slabs are multiples of this many bytes.
const SLAB_STEP: u64 = 64 << 10;
/// Bytes per staging upload, and the most such uploads in flight.
const UPLOAD_BYTES_MAX: usize = 16 << 20;
const UPLOADS_IN_FLIGHT_MAX: usize = 4;

/// The weight memory of one device.
pub(crate) struct Arena {
    /// The device's largest binding, in bytes.
    binding_bytes_max: u64,
    slabs: Vec<Words>,
    ranges: Arc<Mutex<Ranges>>,
    /// Bytes uploaded since the arena last waited for the device.
    ahead: usize,
    /// Whether [`Self::reserve`] has been called. The arena then grows only as much as needed.
    bounded: bool,
}

/// An allocation in a slab, freed on drop.
#[derive(Debug)]
pub(crate) struct SlabRange {
    range: Range,
    ranges: Arc<Mutex<Ranges>>,
}

impl SlabRange {
    pub(crate) fn slab(&self) -> usize {
        self.range.slab
    }

    /// The offset in the slab, in words.
    pub(crate) fn at(&self) -> u32 {
        self.range.at
    }
}

impl Drop for SlabRange {
    fn drop(&mut self) {
        self.ranges.lock().unwrap_or_else(PoisonError::into_inner).release(self.range);
    }
}

impl Arena {
    pub(crate) fn new(binding_bytes_max: u64) -> Self {
        Self { binding_bytes_max, slabs: Vec::new(), ranges: Arc::default(), ahead: 0, bounded: false }
    }

    /// The largest single allocation, in bytes.
    pub(crate) fn allocation_bytes_max(&self) -> usize {
        // The device's limit can be any number, so round it down to an aligned slab size.
        (SLAB_BYTES_MAX.min(self.binding_bytes_max) & !0xFFFF) as usize
    }

    pub(crate) fn slab(&self, slab: usize) -> &Words {
        &self.slabs[slab]
    }

    /// Uploads `parts` back to back into a new allocation. Each must be a whole number of words.
    pub(crate) fn put<R: Runtime>(&mut self, queue: &Queue<R>, parts: &[&[u8]]) -> SlabRange {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        assert!(bytes <= self.allocation_bytes_max() && parts.iter().all(|part| part.len().is_multiple_of(4)));
        let place = self.place(queue, (bytes / 4) as u32);
        let mut at = place.at();
        for piece in parts.iter().flat_map(|part| part.chunks(UPLOAD_BYTES_MAX)) {
            self.write(queue, place.slab(), at, piece);
            at += (piece.len() / 4) as u32;
        }
        // Flush so that a failed upload is reported during loading, not during a request.
        queue.flush();
        place
    }

    /// Downloads the first `bytes` of an allocation, a whole number of words.
    pub(crate) fn get<R: Runtime>(&self, queue: &Queue<R>, place: &SlabRange, bytes: usize) -> Vec<u8> {
        let words = self.slabs[place.slab()].part(place.at() as usize, bytes / 4);
        bytemuck::cast_slice(&queue.read(vec![words])()[0][..]).to_vec()
    }

    /// The slab memory charged for a matrix of `bytes`. It includes the matrix's share of the space left over at the
    /// end of a slab that is filled with matrices of this size.
    pub(crate) fn share(&self, bytes: u64) -> u64 {
        let slab = self.allocation_bytes_max() as u64;
        match slab / bytes.max(1) {
            0 => bytes.next_multiple_of(slab),
            // With 64 or more matrices per slab, the leftover space is negligible.
            each @ 1..64 => slab / each,
            _ => bytes,
        }
    }

    /// Allocates slabs until `bytes` are free.
    pub(crate) fn reserve<R: Runtime>(&mut self, queue: &Queue<R>, bytes: u64) {
        self.bounded = true;
        let ranges = self.ranges.clone();
        let mut ranges = ranges.lock().unwrap_or_else(PoisonError::into_inner);
        let mut short = (bytes / 4).saturating_sub(ranges.free());
        let most = RESERVED_SLAB_BYTES_MAX.min(self.binding_bytes_max) / self.allocation_bytes_max() as u64
            * self.allocation_bytes_max() as u64;
        while short > 0 {
            let words = short.min(most / 4).next_multiple_of(u64::from(ALIGNED)) as u32;
            self.slabs.push(queue.reserve(words as usize));
            ranges.add_slab(words);
            short = short.saturating_sub(u64::from(words));
        }
    }

    fn place<R: Runtime>(&mut self, queue: &Queue<R>, words: u32) -> SlabRange {
        let ranges = self.ranges.clone();
        let mut free = ranges.lock().unwrap_or_else(PoisonError::into_inner);
        let range = free.take(words).unwrap_or_else(|| {
            let slab = free.add_slab(self.grow(queue, words));
            debug_assert_eq!(slab + 1, self.slabs.len());
            free.take(words).expect("an allocation fits in a new slab")
        });
        drop(free);
        SlabRange { range, ranges }
    }

    /// Adds a slab of at least `words` words, and returns its size in words.
    fn grow<R: Runtime>(&mut self, queue: &Queue<R>, words: u32) -> u32 {
        let held: u64 = self.slabs.iter().map(|slab| 4 * slab.len() as u64).sum();
        let most = self.allocation_bytes_max() as u64;
        let needed = 4 * u64::from(words);
        let wanted = match self.bounded {
            true => needed.next_multiple_of(SLAB_STEP).min(most),
            false => needed.max(held / 2).next_multiple_of(SLAB_BYTES_MIN).min(most),
        };
        let words = (wanted / 4) as u32;
        self.slabs.push(queue.reserve(words as usize));
        words
    }

    fn write<R: Runtime>(&mut self, queue: &Queue<R>, slab: usize, at: u32, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        write_words(queue, self.slab(slab), at as usize, bytes);
        self.ahead += bytes.len();
        if self.ahead >= UPLOADS_IN_FLIGHT_MAX * UPLOAD_BYTES_MAX {
            self.ahead = 0;
            queue.wait();
        }
    }
}

/// Uploads `bytes`, a whole number of words, into `to` from word `at` on.
pub(crate) fn write_words<R: Runtime>(queue: &Queue<R>, to: &Words, at: usize, bytes: &[u8]) {
    let words = bytes.len() / 4;
    assert!(at + words <= to.len().min(u32::MAX as usize));
    let from = queue.upload(bytes);
    // SAFETY: the words are within `to`, as asserted above.
    unsafe {
        launch!(
            memory::copy::Copy,
            queue,
            cubes(words.div_ceil(memory::THREADS)),
            memory::THREADS,
            [from.arg(), to.arg(), at as u32, words as u32]
        );
    }
}
