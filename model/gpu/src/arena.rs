//! Slab allocator for weights in device memory.
//!
//! An [`Arena`] stores every matrix in a few large slabs, so one launch can read a layer's experts through a few
//! bindings. A [`SlabRange`] is an allocation, freed on drop. After a reservation, the arena grows only as much as
//! needed. Without one, it grows by half its size, within the slab size limits. It never shrinks: later experts reuse
//! freed slots. Uploads pass through bounded staging buffers, so loading needs no second copy of a large matrix.

use std::sync::{Arc, Mutex};

use coel_kernels::fault::DeviceFault;
use coel_os::sync::lock;
use cubecl::Runtime;

use crate::{
    classes::SizeClasses,
    pools::{PIECE_BYTES, reservation_slack_bytes},
    queue::{Queue, Words},
    ranges::{ALIGNED, Range},
};

/// Largest slab of a reservation, in bytes. A cached expert can be in any of these slabs, so one launch should bind
/// them all.
const RESERVED_SLAB_BYTES_MAX: u64 = 2 << 30;
/// Smallest and largest slab that is added on demand, in bytes.
const SLAB_BYTES_MIN: u64 = 16 << 20;
const SLAB_BYTES_MAX: u64 = 256 << 20;
/// After a reservation, further slabs are multiples of this many bytes.
const SLAB_STEP: u64 = 64 << 10;
/// The most bytes that are uploaded before waiting for the device, which frees their staging buffers.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;

/// The weight memory of one device.
pub(crate) struct Arena {
    /// The device's largest binding, in bytes.
    binding_bytes_max: u64,
    slabs: Vec<Words>,
    classes: Arc<Mutex<SizeClasses>>,
    /// Bytes uploaded since the arena last waited for the device.
    in_flight_bytes: usize,
    /// Whether [`Self::reserve`] has been called. The arena then grows only as much as needed.
    has_reservation: bool,
}

/// An allocation in a slab, freed on drop.
#[derive(Debug)]
pub(crate) struct SlabRange {
    range: Range,
    classes: Option<Arc<Mutex<SizeClasses>>>,
}

impl SlabRange {
    /// A range of a slab that is [set aside](Arena::set_aside).
    pub(crate) fn unmanaged(range: Range) -> Arc<Self> {
        Arc::new(Self { range, classes: None })
    }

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
        if let Some(classes) = &self.classes {
            lock(classes).release(self.range);
        }
    }
}

impl Arena {
    pub(crate) fn new(binding_bytes_max: u64) -> Self {
        Self {
            binding_bytes_max,
            slabs: Vec::new(),
            classes: Arc::default(),
            in_flight_bytes: 0,
            has_reservation: false,
        }
    }

    /// The largest single allocation, in bytes.
    pub(crate) fn allocation_bytes_max(&self) -> usize {
        // The device's limit can be any number, so round it down to an aligned slab size.
        (SLAB_BYTES_MAX.min(self.binding_bytes_max) & !0xFFFF) as usize
    }

    pub(crate) fn slab(&self, slab: usize) -> &Words {
        &self.slabs[slab]
    }

    /// The memory of an allocation.
    pub(crate) fn words(&self, place: &SlabRange) -> Words {
        self.slabs[place.slab()].part(place.at() as usize, place.range.words as usize)
    }

    /// Uploads `pieces` back to back into a new allocation, and grows if necessary.
    pub(crate) fn put<R: Runtime>(&mut self, queue: &Queue<R>, pieces: &[&[u8]]) -> Arc<SlabRange> {
        let words = word_count(pieces);
        let full = DeviceFault::Full { bytes: 4 * u64::from(self.slab_words_for(words)) };
        let place = self.place(queue, words).unwrap_or_else(|| full.raise());
        let mut at = place.at() as usize;
        for piece in pieces.iter().flat_map(|piece| piece.chunks(PIECE_BYTES)) {
            queue.write(self.slab(place.slab()), at, piece);
            at += piece.len() / 4;
            self.in_flight_bytes += piece.len();
            if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
                self.in_flight_bytes = 0;
                queue.wait();
            }
        }
        // Flush so that a failed upload is reported during loading, not during a request.
        queue.flush();
        place
    }

    /// Queues the upload of `pieces` into `place`, without waiting for the device.
    pub(crate) fn fill<R: Runtime>(&self, queue: &Queue<R>, place: &SlabRange, pieces: &[&[u8]]) {
        let mut at = place.at() as usize;
        for piece in pieces {
            queue.write(self.slab(place.slab()), at, piece);
            at += piece.len() / 4;
        }
    }

    /// Allocates a slot if there is one. After a reservation, this never adds a slab.
    pub(crate) fn try_place<R: Runtime>(&mut self, queue: &Queue<R>, words: u32) -> Option<Arc<SlabRange>> {
        if !self.has_reservation {
            return self.place(queue, words);
        }
        let range = lock(&self.classes).try_take(words)?;
        Some(self.managed(range))
    }

    /// Adds a slab that the caller divides, or replaces the `old` one. Returns its index.
    pub(crate) fn set_aside(&mut self, old: Option<usize>, memory: Words) -> usize {
        if let Some(slab) = old {
            self.slabs[slab] = memory;
            return slab;
        }
        self.slabs.push(memory);
        // Registering it as empty gives the slab an index, but nothing is allocated from it.
        lock(&self.classes).add_slab(0)
    }

    /// The slab memory charged for a matrix of `bytes`. It includes the matrix's share of the space left over at the
    /// end of a slab that is filled with matrices of this size.
    pub(crate) fn share(&self, bytes: u64) -> u64 {
        let slab_bytes = self.allocation_bytes_max() as u64;
        match slab_bytes / bytes.max(1) {
            0 => bytes.next_multiple_of(slab_bytes),
            // With 64 or more matrices per slab, the leftover space is negligible.
            matrices_per_slab @ 1..64 => slab_bytes / matrices_per_slab,
            _ => bytes,
        }
    }

    /// Allocates slabs until `bytes` and some slack are free.
    pub(crate) fn reserve<R: Runtime>(&mut self, queue: &Queue<R>, bytes: u64) {
        self.has_reservation = true;
        let mut classes = lock(&self.classes);
        classes.merge();
        let wanted_words = bytes.saturating_add(reservation_slack_bytes(bytes)) / 4;
        let mut missing_words = wanted_words.saturating_sub(classes.free());
        // A full-size slab is a multiple of the largest allocation.
        let allocation_bytes = self.allocation_bytes_max() as u64;
        let slab_bytes_max = RESERVED_SLAB_BYTES_MAX.min(self.binding_bytes_max) / allocation_bytes * allocation_bytes;
        while missing_words > 0 {
            let words = missing_words.min(slab_bytes_max / 4).next_multiple_of(u64::from(ALIGNED)) as u32;
            self.slabs.push(queue.reserve(words as usize));
            classes.add_slab(words);
            missing_words = missing_words.saturating_sub(u64::from(words));
        }
    }

    fn managed(&self, range: Range) -> Arc<SlabRange> {
        Arc::new(SlabRange { range, classes: Some(self.classes.clone()) })
    }

    /// Allocates, and adds a slab if necessary. `None` if the device is full.
    fn place<R: Runtime>(&mut self, queue: &Queue<R>, words: u32) -> Option<Arc<SlabRange>> {
        assert!(4 * words as usize <= self.allocation_bytes_max());
        let mut classes = lock(&self.classes);
        if let Some(range) = classes.take(words) {
            return Some(self.managed(range));
        }
        let slab_words = self.slab_words_for(words);
        self.slabs.push(queue.try_reserve(slab_words as usize)?);
        classes.add_slab(slab_words);
        Some(self.managed(classes.take(words).expect("an allocation fits in a new slab")))
    }

    /// The size of the next slab, which must hold `words`.
    fn slab_words_for(&self, words: u32) -> u32 {
        let held: u64 = self.slabs.iter().map(|slab| 4 * slab.len() as u64).sum();
        let most = self.allocation_bytes_max() as u64;
        let needed = 4 * u64::from(words);
        let wanted = if self.has_reservation {
            needed.next_multiple_of(SLAB_STEP).min(most)
        } else {
            needed.max(held / 2).next_multiple_of(SLAB_BYTES_MIN).min(most)
        };
        (wanted / 4) as u32
    }
}

/// The total size of `pieces`, each of which must be a whole number of words.
pub(crate) fn word_count(pieces: &[&[u8]]) -> u32 {
    assert!(pieces.iter().all(|piece| piece.len().is_multiple_of(4)));
    pieces.iter().map(|piece| (piece.len() / 4) as u32).sum()
}
