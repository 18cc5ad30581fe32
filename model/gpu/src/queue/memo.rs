//! Caches of values on the device. Their entries are rebuilt after a fault, because an upload may have failed.

use std::sync::{Arc, atomic::Ordering};

use super::Words;
use crate::watch::FAULTS;

/// The latest value, with the key that it was made for.
#[derive(Debug)]
pub(crate) struct Memo<K, V>(Option<Entry<K, Arc<V>>>);

#[derive(Debug)]
struct Entry<K, V> {
    key: K,
    /// The fault count when the value was made.
    faults: u64,
    value: V,
}

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(None)
    }
}

impl<K: PartialEq, V> Memo<K, V> {
    pub(crate) fn get(&mut self, key: K, make: impl FnOnce(&K) -> V) -> Arc<V> {
        let faults = FAULTS.load(Ordering::Relaxed);
        self.0.take_if(|entry| entry.key != key || entry.faults != faults);
        self.0.get_or_insert_with(|| Entry { value: Arc::new(make(&key)), key, faults }).value.clone()
    }
}

/// Sets of tables that were uploaded together, by their contents, up to `MAX` of them. The oldest comes first.
#[derive(Default)]
pub(super) struct RecentTables<const MAX: usize>(Vec<Entry<Vec<Vec<u32>>, Vec<Words>>>);

impl<const MAX: usize> RecentTables<MAX> {
    pub(super) fn find(&self, tables: &[&[u32]]) -> Option<&[Words]> {
        let faults = FAULTS.load(Ordering::Relaxed);
        self.0.iter().find(|entry| entry.faults == faults && entry.key == tables).map(|entry| &entry.value[..])
    }

    pub(super) fn add(&mut self, tables: &[&[u32]], uploaded: &[Words]) {
        if self.0.len() == MAX {
            self.0.remove(0);
        }
        let key = tables.iter().map(|table| table.to_vec()).collect();
        self.0.push(Entry { key, faults: FAULTS.load(Ordering::Relaxed), value: uploaded.to_vec() });
    }
}
