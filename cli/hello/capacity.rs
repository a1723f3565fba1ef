//! Limits the number of concurrent requests. The others wait in order, like the queue of a thread pool.

use std::sync::{Condvar, Mutex, PoisonError};

/// The number of requests that have arrived, and the number that have finished.
static COUNTS: Mutex<(u64, u64)> = Mutex::new((0, 0));
/// A waiting request uses the entry for its turn, so that a finished request does not wake all of them.
static TURNS: [Condvar; crate::MAX_CONNECTIONS] = [const { Condvar::new() }; crate::MAX_CONNECTIONS];

pub struct Slot(());

impl Slot {
    pub fn acquire(capacity: u64) -> Slot {
        let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        counts.0 += 1;
        let turn = counts.0.saturating_sub(capacity);
        drop(TURNS[turn as usize % TURNS.len()].wait_while(counts, |it| it.1 < turn));
        Slot(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        counts.1 += 1;
        TURNS[counts.1 as usize % TURNS.len()].notify_all();
    }
}
