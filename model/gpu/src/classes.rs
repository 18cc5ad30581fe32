//! Size classes for weights that are swapped in and out of a fixed reservation. Pure bookkeeping.
//!
//! With first fit alone, small matrices split the holes that large ones leave, and the remainders fit nothing. Here a
//! freed slot keeps its size and waits for a matrix of that size. Idle slots are merged only if allocations keep
//! failing, so memory still moves between classes when the mix of sizes changes.

use std::{collections::BTreeMap, mem};

use crate::ranges::{ALIGNED, Range, Ranges};

/// The failed allocations after which idle slots are merged.
const MISSES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct SizeClasses {
    ranges: Ranges,
    /// Freed slots by their size in words.
    idle: BTreeMap<u32, Vec<Range>>,
    misses: usize,
}

impl SizeClasses {
    /// Adds a free slab of `words` words, and returns its index.
    pub(crate) fn add_slab(&mut self, words: u32) -> usize {
        self.ranges.add_slab(words)
    }

    /// The total number of free words.
    pub(crate) fn free(&self) -> u64 {
        self.ranges.free() + self.idle.values().flatten().map(|slot| u64::from(slot.words)).sum::<u64>()
    }

    /// Allocates for a caller that can handle failure. Merges idle slots only after [`MISSES_MAX`] failures.
    pub(crate) fn try_take(&mut self, words: u32) -> Option<Range> {
        self.find(words).or_else(|| {
            self.misses += 1;
            if self.misses < MISSES_MAX { None } else { self.take(words) }
        })
    }

    /// Allocates if any contiguous free memory is large enough.
    pub(crate) fn take(&mut self, words: u32) -> Option<Range> {
        self.find(words).or_else(|| {
            self.merge();
            self.ranges.take(words)
        })
    }

    pub(crate) fn release(&mut self, slot: Range) {
        self.idle.entry(slot.words).or_default().push(slot);
    }

    /// Makes idle slots available to every class.
    pub(crate) fn merge(&mut self) {
        self.misses = 0;
        for slot in mem::take(&mut self.idle).into_values().flatten() {
            self.ranges.release(slot);
        }
    }

    fn find(&mut self, words: u32) -> Option<Range> {
        let words = words.max(1).checked_next_multiple_of(ALIGNED)?;
        self.idle.get_mut(&words).and_then(Vec::pop).or_else(|| self.ranges.take(words))
    }
}

#[cfg(test)]
mod tests {
    use coel_weights::packed::Encoding;
    use rand::prelude::*;
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::pools::reservation_slack_bytes;

    const MIB_WORDS: u64 = 1 << 18;

    #[test]
    fn a_slot_serves_another_class_only_after_repeated_misses() {
        let mut classes = SizeClasses::default();
        classes.add_slab(192);
        let large = classes.try_take(192).unwrap();
        classes.release(large);
        assert!((1..MISSES_MAX).all(|_| classes.try_take(128).is_none()));
        let small = classes.try_take(128).unwrap();
        classes.release(small);
        assert_eq!(classes.take(192), Some(large));
    }

    /// Qwen3.6-35B-A3B at Q4_K_M, with 5.3 GiB for experts. About half of the down matrices are Q6_K, and their share
    /// of the demand drifts. Like the expert cache, the test evicts by bytes alone.
    #[test]
    fn a_hundred_thousand_swaps_leave_little_memory_unused() {
        let [q4, q6] = [Encoding::Q4_K, Encoding::Q6_K].map(|it| (2048 * it.row_bytes(512).unwrap() / 4) as u32);
        let capacity = 5427 * MIB_WORDS;
        let reserved = capacity + reservation_slack_bytes(4 * capacity) / 4;
        let mut classes = SizeClasses::default();
        for words in [2048 * MIB_WORDS, 2048 * MIB_WORDS, reserved - 4096 * MIB_WORDS] {
            classes.add_slab(words as u32);
        }
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut resident = Vec::<Vec<Range>>::new();
        let mut used = 0;
        let mut swaps = 0;
        let mut skipped = 0;
        while swaps < 100_000 {
            let down = if rng.random_bool([0.5, 0.6, 0.4, 0.5][swaps / 25_000]) { q6 } else { q4 };
            let words = u64::from(2 * q4 + down);
            let evicts = used + words > capacity;
            while used + words > capacity {
                for slot in resident.swap_remove(rng.random_range(0..resident.len())) {
                    used -= u64::from(slot.words);
                    classes.release(slot);
                }
            }
            let slots: Vec<Range> = [q4, q4, down].into_iter().map_while(|words| classes.try_take(words)).collect();
            if slots.len() == 3 {
                resident.push(slots);
                used += words;
                swaps += usize::from(evicts);
            } else {
                slots.into_iter().for_each(|slot| classes.release(slot));
                skipped += 1;
                assert!(skipped < 25_000, "too many promotions found no slot within {swaps} swaps");
            }
        }
        println!("{} MiB unused, {skipped} promotions skipped", classes.free() / MIB_WORDS);
        assert_eq!(classes.free(), reserved - used);
        assert!(classes.free() < 150 * MIB_WORDS);
    }
}
