//! Mutex locking that ignores poisoning.

use std::sync::{Mutex, MutexGuard};

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic while holding one of these leaves a consistent value.
    mutex.lock().unwrap_or_else(|poison| poison.into_inner())
}
