//! Limits the number of concurrent requests. The others wait in order, like the queue of a thread pool.

use std::sync::{Condvar, Mutex, PoisonError};

/// The numbers of requests since the start.
struct Counts {
    arrived: u64,
    finished: u64,
}

static COUNTS: Mutex<Counts> = Mutex::new(Counts { arrived: 0, finished: 0 });
/// A waiting request uses the entry for its turn, so that a finished request does not wake all of them.
static TURNS: [Condvar; crate::MAX_CONNECTIONS] = [const { Condvar::new() }; crate::MAX_CONNECTIONS];

pub struct Slot(());

impl Slot {
    pub fn acquire(capacity: u64) -> Slot {
        let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        counts.arrived += 1;
        let turn = counts.arrived.saturating_sub(capacity);
        drop(TURNS[turn as usize % TURNS.len()].wait_while(counts, |counts| counts.finished < turn));
        Slot(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        counts.finished += 1;
        TURNS[counts.finished as usize % TURNS.len()].notify_all();
    }
}
