//! First-fit free-list allocator for the slabs of the [`Arena`](crate::arena::Arena).
//!
//! It only does the bookkeeping, so it is tested without a device. Every word is either free or in exactly one
//! allocated range. Adjacent free ranges are coalesced, so freed memory can be allocated whole again.

use std::collections::BTreeMap;

/// Alignment of ranges, in words. 256 bytes meet devices' binding alignment and are whole cache lines.
pub(crate) const ALIGNED: u32 = 64;

/// Words `at..at + words` of slab `slab`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) slab: usize,
    pub(crate) at: u32,
    pub(crate) words: u32,
}

/// Each slab's free list, mapping offset to length in words.
#[derive(Debug, Default)]
pub(crate) struct Ranges {
    slabs: Vec<BTreeMap<u32, u32>>,
}

impl Ranges {
    /// Adds a free slab of `words` words, and returns its index.
    pub(crate) fn add_slab(&mut self, words: u32) -> usize {
        self.slabs.push(BTreeMap::from([(0, words)]));
        self.slabs.len() - 1
    }

    /// The total number of free words.
    pub(crate) fn free(&self) -> u64 {
        self.slabs.iter().flat_map(BTreeMap::values).map(|words| u64::from(*words)).sum()
    }

    /// Allocates `words` words, first fit.
    pub(crate) fn take(&mut self, words: u32) -> Option<Range> {
        let words = words.max(1).checked_next_multiple_of(ALIGNED)?;
        for (slab, free) in self.slabs.iter_mut().enumerate() {
            let Some((&at, &free_words)) = free.iter().find(|(_, free_words)| **free_words >= words) else { continue };
            free.remove(&at);
            if free_words > words {
                free.insert(at + words, free_words - words);
            }
            return Some(Range { slab, at, words });
        }
        None
    }

    /// Frees a range from [`take`](Self::take).
    pub(crate) fn release(&mut self, range: Range) {
        let free = &mut self.slabs[range.slab];
        let mut at = range.at;
        let mut words = range.words;
        if let Some((&before, &size)) = free.range(..at).next_back() {
            assert!(before + size <= at, "double free of a range");
            if before + size == at {
                at = before;
                words += size;
            }
        }
        if let Some(size) = free.remove(&(range.at + range.words)) {
            words += size;
        }
        free.insert(at, words);
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn adjacent_free_ranges_coalesce() {
        let mut ranges = Ranges::default();
        assert_eq!(ranges.take(1), None);
        assert_eq!((ranges.add_slab(256), ranges.free()), (0, 256));
        let taken: Vec<Range> = [64, 1, 128].iter().map(|words| ranges.take(*words).unwrap()).collect();
        assert_eq!(
            taken.iter().map(|range| (range.at, range.words)).collect::<Vec<_>>(),
            [(0, 64), (64, 64), (128, 128)]
        );
        assert_eq!(ranges.take(1), None);
        for index in [0, 2, 1] {
            ranges.release(taken[index]);
        }
        assert_eq!(ranges.take(256), Some(Range { slab: 0, at: 0, words: 256 }));
        assert_eq!((ranges.add_slab(128), ranges.take(65)), (1, Some(Range { slab: 1, at: 0, words: 128 })));
        assert_eq!(ranges.take(u32::MAX), None);
    }

    proptest! {
        /// Under any sequence of allocations and frees, ranges never overlap and all memory is free at the end.
        #[test]
        fn ranges_never_overlap_or_leak(moves in vec((1u32..400, 0usize..6), 1..80)) {
            let mut ranges = Ranges::default();
            let slabs = [1024, 640];
            for words in slabs {
                ranges.add_slab(words);
            }
            let mut held = Vec::<Range>::new();
            for (words, which) in moves {
                match held.len() > which {
                    true => ranges.release(held.swap_remove(which)),
                    false => held.extend(ranges.take(words)),
                }
                let mut sorted = held.clone();
                sorted.sort_by_key(|range| (range.slab, range.at));
                for pair in sorted.windows(2) {
                    prop_assert!(pair[0].slab < pair[1].slab || pair[0].at + pair[0].words <= pair[1].at);
                }
                prop_assert!(sorted.iter().all(|range| range.at + range.words <= slabs[range.slab]));
            }
            for range in held {
                ranges.release(range);
            }
            prop_assert_eq!(ranges.take(1024), Some(Range { slab: 0, at: 0, words: 1024 }));
            prop_assert_eq!(ranges.take(640), Some(Range { slab: 1, at: 0, words: 640 }));
        }
    }
}
