//! Locking that ignores poisoning.
//!
//! No critical section in this crate can leave a value half updated, so a poisoned lock is safe to use.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
