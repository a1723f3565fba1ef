//! Cooperative scheduling for background tasks that share the async runtime with Lease renewals and health checks.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

/// Time after which a task yields. It is long enough for dozens of small objects, so ordinary work rarely yields.
const MAX_POLL_TIME: Duration = Duration::from_millis(2);

/// Measures how long the current poll of a task has run. Time that the task spends waiting does not count.
pub(crate) struct TimeSlice {
    poll_started_at: Mutex<Instant>,
}

impl TimeSlice {
    pub fn new() -> TimeSlice {
        TimeSlice {
            poll_started_at: Mutex::new(Instant::now()),
        }
    }

    /// Runs `task`, and starts a new time slice at each poll. The other methods may only be used within `task`.
    pub async fn run<T>(&self, task: impl Future<Output = T>) -> T {
        let mut task = pin!(task);
        poll_fn(|context| {
            *trireme_sync::lock(&self.poll_started_at) = Instant::now();
            task.as_mut().poll(context)
        })
        .await
    }

    fn is_exhausted(&self) -> bool {
        trireme_sync::lock(&self.poll_started_at).elapsed() >= MAX_POLL_TIME
    }

    pub async fn yield_if_exhausted(&self) {
        if self.is_exhausted() {
            tokio::task::yield_now().await;
        }
    }

    /// Runs one of several concurrent futures of the task, and polls it only while the time slice is not exhausted.
    pub async fn limit<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            let output = poll_fn(|context| match self.is_exhausted() {
                true => Poll::Ready(None),
                false => future.as_mut().poll(context).map(Some),
            });
            if let Some(output) = output.await {
                return output;
            }
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn a_poll_runs_at_most_one_slow_future() {
        let slice = TimeSlice::new();
        let finished = Cell::new(0);
        let slow = || async {
            std::thread::sleep(MAX_POLL_TIME);
            finished.set(finished.get() + 1);
        };
        let mut all = pin!(slice.run(join_all([slice.limit(slow()), slice.limit(slow())])));
        assert!(futures_util::poll!(all.as_mut()).is_pending());
        assert!(finished.get() <= 1);
        all.await;
        assert_eq!(finished.get(), 2);
    }
}
