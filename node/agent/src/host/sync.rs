//! Mutex locking that ignores poisoning.

use std::sync::{Mutex, MutexGuard};

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The agent's mutexes guard values that stay consistent if a thread panics while it holds the lock.
    mutex.lock().unwrap_or_else(|poison| poison.into_inner())
}
