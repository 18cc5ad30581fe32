//! The staging area, through which experts pass without evicting any from the cache.
//!
//! A wave of experts fills one of two slabs. The next wave takes the other, so it is copied while the first computes.

use std::sync::{Arc, Weak};

use cubecl::Runtime;

use crate::{
    arena::{Arena, SlabRange},
    queue::{Fence, Queue},
    ranges::{ALIGNED, Range},
};

/// Extra bytes in each half, for the alignment of its matrices.
const PADDING: u64 = 64 << 10;

struct Half {
    slab: usize,
    /// Passes once the launches of the half's previous wave have ended.
    fence: Option<Fence>,
}

#[derive(Default)]
pub(super) struct Staging {
    /// The current half is the first.
    halves: Vec<Half>,
    half_words: u32,
    used_words: u32,
    wave: Vec<Weak<SlabRange>>,
}

impl Staging {
    pub(super) fn holds(&self, bytes: u64) -> bool {
        let half_bytes = 4 * u64::from(self.half_words);
        bytes <= 2 * half_bytes
    }

    fn is_idle(&self) -> bool {
        self.wave.iter().all(|place| place.strong_count() == 0)
    }

    /// Replaces the area with one of `bytes`. Returns false if it is in use, or if the device lacks the memory.
    pub(super) fn resize<R: Runtime>(&mut self, queue: &Queue<R>, arena: &mut Arena, bytes: u64) -> bool {
        let words = (bytes / 2 + PADDING).next_multiple_of(PADDING) as usize / 4;
        if !self.is_idle() || 4 * words > arena.allocation_bytes_max() {
            return false;
        }
        let memory: Vec<_> = (0..2).map_while(|_| queue.try_reserve(words)).collect();
        if memory.len() < 2 {
            drop(memory);
            queue.release_memory();
            return false;
        }
        let old: Vec<usize> = self.halves.iter().map(|half| half.slab).collect();
        let mut halves = Vec::new();
        for (index, buffer) in memory.into_iter().enumerate() {
            let slab = arena.set_aside(old.get(index).copied(), buffer);
            halves.push(Half { slab, fence: None });
        }
        *self = Self { halves, half_words: words as u32, ..Self::default() };
        if !old.is_empty() {
            queue.release_memory();
        }
        true
    }

    /// Switches halves if the current wave has been dropped. Returns the fence that must precede the next copy.
    pub(super) fn turn(&mut self, fence: impl FnOnce() -> Option<Fence>) -> Option<Fence> {
        if self.wave.is_empty() || !self.is_idle() {
            return None;
        }
        self.wave.clear();
        self.used_words = 0;
        self.halves[0].fence = fence();
        self.halves.swap(0, 1);
        self.halves[0].fence.take()
    }

    pub(super) fn take(&mut self, words: u32) -> Option<Arc<SlabRange>> {
        let words = words.max(1).next_multiple_of(ALIGNED);
        let range = Range { slab: self.halves.first()?.slab, at: self.used_words, words };
        let end = range.at + words;
        if end > self.half_words {
            return None;
        }
        self.used_words = end;
        let place = SlabRange::unmanaged(range);
        self.wave.push(Arc::downgrade(&place));
        Some(place)
    }
}
