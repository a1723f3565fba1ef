//! Counters through which the hollow nodes report to the workload.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::propagation::Propagation;

pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct Counter(AtomicU32);

impl Counter {
    pub fn get(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns the previous value.
    pub fn increment(&self) -> u32 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }

    pub async fn wait_for(&self, count: u32) {
        while self.get() < count {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[derive(Default)]
pub struct Progress {
    pub started_nodes: Counter,
    pub bound_pods: Counter,
    pub started_pods: Counter,
    pub deleted_pods: Counter,
    pub propagation: Propagation,
}
