//! Paces the controllers' deletions by the load of the API server.
//!
//! Marking a pod for deletion is cheap, but makes the API server notify the pod's node and serve its response. Without
//! pacing, a mass deletion queues thousands of those requests ahead of every other client's.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// The number of writes that may start for each pass through the API server's run queue.
const WRITES_PER_PASS: usize = 8;
/// A slow pass is followed by a pause of this many times its duration, in which the queue drains.
const PAUSE_FACTOR: u32 = 3;
/// The resolution of timers. Shorter pauses are skipped.
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// Keeps deletions going while other clients saturate the API server.
const MAX_PAUSE: Duration = Duration::from_millis(20);

pub struct Pacer {
    api_runtime: Handle,
    remaining_writes: Mutex<usize>,
}

impl Pacer {
    pub fn new(api_runtime: Handle) -> Pacer {
        Pacer {
            api_runtime,
            remaining_writes: Mutex::new(WRITES_PER_PASS),
        }
    }

    /// Waits until a write may start. This takes microseconds if the API server is idle.
    pub async fn wait(&self) {
        let mut remaining_writes = self.remaining_writes.lock().await;
        if *remaining_writes == 0 {
            let start = Instant::now();
            // A task from another thread can overtake the run queue, and yielding moves it to the end. The task fails
            // only during shutdown.
            let _ = self.api_runtime.spawn(tokio::task::yield_now()).await;
            let pause = start.elapsed() * PAUSE_FACTOR;
            if pause >= MIN_PAUSE {
                sleep(pause.min(MAX_PAUSE)).await;
            }
            *remaining_writes = WRITES_PER_PASS;
        }
        *remaining_writes -= 1;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn writes_wait_for_the_queued_tasks_after_a_burst() {
        let pacer = Pacer::new(Handle::current());
        let queued: Vec<_> = (0..1000).map(|_| tokio::spawn(async {})).collect();
        for _ in 0..WRITES_PER_PASS {
            assert!(pacer.wait().now_or_never().is_some());
        }

        pacer.wait().await;
        assert!(queued.iter().all(|task| task.is_finished()));
    }
}
