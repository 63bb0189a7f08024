//! Locking of mutexes.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning: a panic cannot leave the state behind any of our mutexes inconsistent.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
