//! Acquires the locks of the standard library and ignores poisoning.
//!
//! A lock is poisoned when a thread panics while it holds the lock. If every later caller panicked too, a bug in one
//! request or task would disable all others that share the lock.
//!
//! Invariant: callers keep the guarded value usable wherever they can panic. Code that cannot do so must handle
//! [`PoisonError`] itself.
//!
//! Non-goals: asynchronous locks, and new lock types.

#![forbid(unsafe_code)]

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Locks `mutex`, even if it is poisoned.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Locks `rw_lock` for shared access, even if it is poisoned.
pub fn read<T: ?Sized>(rw_lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    rw_lock.read().unwrap_or_else(PoisonError::into_inner)
}

/// Locks `rw_lock` for exclusive access, even if it is poisoned.
pub fn write<T: ?Sized>(rw_lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    rw_lock.write().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn poisoned_mutex_can_be_locked() {
        let mutex = Mutex::new(1);
        let _ = catch_unwind(|| {
            let _guard = lock(&mutex);
            panic!("poison the lock");
        });

        assert!(mutex.is_poisoned());
        assert_eq!(*lock(&mutex), 1);
    }

    #[test]
    fn poisoned_rw_lock_can_be_read_and_written() {
        let rw_lock = RwLock::new(1);
        let _ = catch_unwind(|| {
            let _guard = write(&rw_lock);
            panic!("poison the lock");
        });

        assert!(rw_lock.is_poisoned());
        *write(&rw_lock) = 2;
        assert_eq!(*read(&rw_lock), 2);
    }
}
