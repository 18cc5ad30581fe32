//! The device's memory for weights.
//!
//! Owns [`Arena`]: a few large slabs that hold every matrix, so that one launch reads the experts of a layer from
//! a few bindings, and [`SlabRange`], the words of one of them, given back when it is dropped. The arena grows by half of
//! what it has, within bounds, or by what is reserved, and never shrinks: what one expert leaves the next one takes. What is written goes through a
//! buffer of bounded size, so loading takes no second copy of a large matrix.

use std::sync::{Arc, Mutex, PoisonError};

use cubecl::Runtime;

use crate::{
    device::memory,
    launch::launch,
    queue::{Queue, Words, cubes},
    ranges::{ALIGNED, Range, Ranges},
};

/// Largest slab of what is reserved. Experts come and go anywhere in those, so a launch should bind them all.
const RESERVED_MOST: u64 = 2 << 30;
/// Smallest and largest other slab, in bytes.
const SLAB_LEAST: u64 = 16 << 20;
const SLAB_MOST: u64 = 256 << 20;
/// Slabs beside what was reserved are multiples of this.
const SLAB_STEP: u64 = 64 << 10;
/// Bytes written at once, and bytes that may be on their way.
const PIECE: usize = 16 << 20;
const PIECES_AHEAD: usize = 4;

/// Weights' memory on one device.
pub(crate) struct Arena {
    /// Most bytes that the device binds.
    binding_most: u64,
    slabs: Vec<Words>,
    ranges: Arc<Mutex<Ranges>>,
    /// Bytes written since the device was waited for.
    ahead: usize,
    /// Something was reserved: it grows by no more than is needed.
    bounded: bool,
}

/// Words of a slab, until this is dropped.
#[derive(Debug)]
pub(crate) struct SlabRange {
    range: Range,
    ranges: Arc<Mutex<Ranges>>,
}

impl SlabRange {
    pub(crate) fn slab(&self) -> usize {
        self.range.slab
    }

    /// The first word.
    pub(crate) fn at(&self) -> u32 {
        self.range.at
    }
}

impl Drop for SlabRange {
    fn drop(&mut self) {
        self.ranges.lock().unwrap_or_else(PoisonError::into_inner).give_back(self.range);
    }
}

impl Arena {
    pub(crate) fn new(binding_most: u64) -> Self {
        Self { binding_most, slabs: Vec::new(), ranges: Arc::default(), ahead: 0, bounded: false }
    }

    /// Most bytes of one place.
    pub(crate) fn place_most(&self) -> usize {
        // A device's limit may be any number; slabs are whole ranges.
        (SLAB_MOST.min(self.binding_most) & !0xFFFF) as usize
    }

    pub(crate) fn slab(&self, slab: usize) -> &Words {
        &self.slabs[slab]
    }

    /// Brings `parts`, one behind the other and each of whole words, to the device.
    pub(crate) fn put<R: Runtime>(&mut self, queue: &Queue<R>, parts: &[&[u8]]) -> SlabRange {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        assert!(bytes <= self.place_most() && parts.iter().all(|part| part.len().is_multiple_of(4)));
        let place = self.place(queue, (bytes / 4) as u32);
        let mut at = place.at();
        for piece in parts.iter().flat_map(|part| part.chunks(PIECE)) {
            self.write(queue, place.slab(), at, piece);
            at += (piece.len() / 4) as u32;
        }
        // A failed upload shows here, and not in an answer.
        queue.flush();
        place
    }

    /// The first `bytes` of a place, a whole number of words, as they were put there.
    pub(crate) fn get<R: Runtime>(&self, queue: &Queue<R>, place: &SlabRange, bytes: usize) -> Vec<u8> {
        let words = self.slabs[place.slab()].part(place.at() as usize, bytes / 4);
        bytemuck::cast_slice(&queue.read(vec![words])()[0][..]).to_vec()
    }

    /// What a matrix of `bytes` takes of the slabs, with its part of what is left at the end of one where several such lie.
    pub(crate) fn share(&self, bytes: u64) -> u64 {
        let slab = self.place_most() as u64;
        match slab / bytes.max(1) {
            0 => bytes.next_multiple_of(slab),
            // So many that the rest is next to nothing.
            each @ 1..64 => slab / each,
            _ => bytes,
        }
    }

    /// Takes slabs until `bytes` are free.
    pub(crate) fn reserve<R: Runtime>(&mut self, queue: &Queue<R>, bytes: u64) {
        self.bounded = true;
        let ranges = self.ranges.clone();
        let mut ranges = ranges.lock().unwrap_or_else(PoisonError::into_inner);
        let mut short = (bytes / 4).saturating_sub(ranges.free());
        let most = RESERVED_MOST.min(self.binding_most) / self.place_most() as u64 * self.place_most() as u64;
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
            free.take(words).expect("a place is no larger than a slab")
        });
        drop(free);
        SlabRange { range, ranges }
    }

    /// Adds a slab of at least `words` words, and says of how many.
    fn grow<R: Runtime>(&mut self, queue: &Queue<R>, words: u32) -> u32 {
        let held: u64 = self.slabs.iter().map(|slab| 4 * slab.len() as u64).sum();
        let most = self.place_most() as u64;
        let needed = 4 * u64::from(words);
        let wanted = match self.bounded {
            true => needed.next_multiple_of(SLAB_STEP).min(most),
            false => needed.max(held / 2).next_multiple_of(SLAB_LEAST).min(most),
        };
        let words = (wanted / 4) as u32;
        self.slabs.push(queue.reserve(words as usize));
        words
    }

    fn write<R: Runtime>(&mut self, queue: &Queue<R>, slab: usize, at: u32, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let words = bytes.len() / 4;
        let from = queue.upload(bytes);
        // SAFETY: the piece lies inside the place, and the place inside the slab.
        unsafe {
            launch!(
                memory::copy::Copy,
                queue,
                cubes(words.div_ceil(memory::THREADS)),
                memory::THREADS,
                [from.arg(), self.slab(slab).arg(), at, words as u32]
            );
        }
        self.ahead += bytes.len();
        if self.ahead >= PIECES_AHEAD * PIECE {
            self.ahead = 0;
            queue.wait();
        }
    }
}
