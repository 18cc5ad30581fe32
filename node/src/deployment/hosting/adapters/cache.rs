//! An LRU cache of loaded adapters. Pure: time is an argument.
//!
//! An entry that a session or call still holds is never evicted, so [`Cache::bytes`] counts every adapter in memory.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::BlobId;

pub(super) struct Cache<T> {
    entries: Vec<Entry<T>>,
}

struct Entry<T> {
    id: BlobId,
    layers: Range<usize>,
    adapter: Arc<T>,
    bytes: u64,
    used: Instant,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self { entries: Vec::new() }
    }
}

impl<T> Cache<T> {
    /// A cached adapter of the version `id` that covers at least `layers`.
    pub fn get(&mut self, id: BlobId, layers: &Range<usize>, now: Instant) -> Option<Arc<T>> {
        let covers = |entry: &&mut Entry<T>| entry.layers.start <= layers.start && layers.end <= entry.layers.end;
        // Prefer the newest entry. Older entries, loaded before this node's layers changed, then go idle and can be
        // evicted.
        let entry = self.entries.iter_mut().filter(|entry| entry.id == id).rfind(covers)?;
        entry.used = now;
        Some(entry.adapter.clone())
    }

    pub fn insert(&mut self, id: BlobId, layers: Range<usize>, adapter: Arc<T>, bytes: u64, now: Instant) {
        self.entries.push(Entry { id, layers, adapter, bytes, used: now });
    }

    pub fn bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.bytes).sum()
    }

    pub fn bytes_of(&self, id: BlobId) -> u64 {
        self.entries.iter().filter(|entry| entry.id == id).map(|entry| entry.bytes).sum()
    }

    /// Evicts the least recently used entries until at most `bytes_max` are left. An entry is kept if it is still
    /// referenced, or if it has been unused for less than `idle(version)`.
    pub fn evict(&mut self, bytes_max: u64, idle: impl Fn(BlobId) -> Duration, now: Instant) {
        for entry in &mut self.entries {
            if Arc::strong_count(&entry.adapter) > 1 {
                entry.used = now;
            }
        }
        while self.bytes() > bytes_max {
            let is_idle =
                |entry: &Entry<T>| Arc::strong_count(&entry.adapter) == 1 && entry.used + idle(entry.id) <= now;
            let evictable = self.entries.iter().enumerate().filter(|(_, entry)| is_idle(entry));
            let Some((oldest, _)) = evictable.min_by_key(|(_, entry)| entry.used) else { return };
            self.entries.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entries_are_evicted_unless_they_are_held() {
        let ([a, b, c], start) = ([1, 2, 3].map(|byte| BlobId([byte; 32])), Instant::now());
        let (mut cache, at) = (Cache::default(), |seconds| start + Duration::from_secs(seconds));
        for (id, second) in [(a, 0), (b, 1), (c, 2)] {
            cache.insert(id, 2..6, Arc::new(()), 10, at(second));
        }
        assert!(cache.get(a, &(1..3), at(3)).is_none() && cache.get(a, &(5..7), at(3)).is_none());
        let held = cache.get(a, &(3..4), at(0)).unwrap();
        cache.evict(20, |_| Duration::ZERO, at(3));
        assert_eq!([a, b, c].map(|id| cache.bytes_of(id)), [10, 0, 10]);
        cache.evict(0, |_| Duration::from_secs(5), at(6));
        assert_eq!(cache.bytes(), 20);
        drop(held);
        cache.evict(0, |_| Duration::from_secs(5), at(7));
        assert_eq!([a, c].map(|id| cache.bytes_of(id)), [10, 0], "an entry is idle from when it was last seen held");
    }
}
