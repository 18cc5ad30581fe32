//! Keeps a computed value for as long as its inputs stay the same.

use std::sync::{Arc, Mutex, Weak};

use coel_os::sync::lock;

/// A cache key that compares `Arc`s by pointer. It does not keep the value alive. A change through [`Arc::make_mut`]
/// gives the value a new version.
#[derive(Debug)]
pub(crate) struct Version<T>(Weak<T>);

impl<T> Version<T> {
    pub fn of(value: &Arc<T>) -> Self {
        Self(Arc::downgrade(value))
    }
}

impl<T> PartialEq for Version<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

/// Caches the value for the most recent key.
#[derive(Debug)]
pub(crate) struct Memo<K, V>(Mutex<Option<(K, Arc<V>)>>);

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: PartialEq, V> Memo<K, V> {
    pub fn get(&self, key: K, compute: impl FnOnce(&K) -> V) -> Arc<V> {
        let mut latest = lock(&self.0);
        if let Some((_, value)) = latest.as_ref().filter(|(known, _)| *known == key) {
            return value.clone();
        }
        let value = Arc::new(compute(&key));
        *latest = Some((key, value.clone()));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_computed_again_after_a_change_in_place() {
        let (memo, mut input) = (Memo::default(), Arc::new(1));
        assert_eq!(*memo.get(Version::of(&input), |_| "first"), "first");
        assert_eq!(*memo.get(Version::of(&input), |_| "second"), "first");
        *Arc::make_mut(&mut input) = 2;
        assert_eq!(*memo.get(Version::of(&input), |_| "third"), "third");
    }
}
