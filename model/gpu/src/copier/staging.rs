//! The staging area, through which experts pass without evicting any from the cache.
//!
//! A wave of experts fills one of two slabs. The next wave takes the other, so it is copied while the first computes.
//! Both waves may be held at once.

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
    used_words: u32,
    wave: Vec<Weak<SlabRange>>,
}

impl Half {
    fn new(slab: usize, fence: Option<Fence>) -> Self {
        Self { slab, fence, used_words: 0, wave: Vec::new() }
    }

    fn is_idle(&self) -> bool {
        self.wave.iter().all(|place| place.strong_count() == 0)
    }
}

#[derive(Default)]
pub(super) struct Staging {
    /// The current half is the first.
    halves: Vec<Half>,
    half_words: u32,
}

impl Staging {
    pub(super) fn holds(&self, bytes: u64) -> bool {
        let half_bytes = 4 * u64::from(self.half_words);
        bytes <= 2 * half_bytes
    }

    /// Replaces the area with one of `bytes`. Returns false if it is in use, or if the device lacks the memory.
    pub(super) fn resize<R: Runtime>(&mut self, queue: &Queue<R>, arena: &mut Arena, bytes: u64) -> bool {
        let words = (bytes / 2 + PADDING).next_multiple_of(PADDING) as usize / 4;
        if !self.halves.iter().all(Half::is_idle) || 4 * words > arena.allocation_bytes_max() {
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
            halves.push(Half::new(slab, None));
        }
        *self = Self { halves, half_words: words as u32 };
        if !old.is_empty() {
            queue.release_memory();
        }
        true
    }

    /// Frees the halves whose waves have been dropped, and switches to the other half if that is free. Returns the
    /// fence that must precede the next copy.
    pub(super) fn begin_wave(&mut self, fence: impl Fn() -> Option<Fence>) -> Option<Fence> {
        for half in self.halves.iter_mut().filter(|half| half.used_words > 0 && half.is_idle()) {
            *half = Half::new(half.slab, fence());
        }
        if self.halves.get(1)?.used_words == 0 {
            self.halves.swap(0, 1);
        }
        self.halves[0].fence.take()
    }

    pub(super) fn take(&mut self, words: u32) -> Option<Arc<SlabRange>> {
        let half = self.halves.first_mut()?;
        let words = words.max(1).next_multiple_of(ALIGNED);
        let range = Range { slab: half.slab, at: half.used_words, words };
        let end = range.at + words;
        if end > self.half_words {
            return None;
        }
        half.used_words = end;
        let place = SlabRange::unmanaged(range);
        half.wave.push(Arc::downgrade(&place));
        Some(place)
    }
}
