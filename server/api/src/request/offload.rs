//! Moves expensive requests off the async runtime, which also serves Lease renewals and health checks.
//!
//! A request starts on the runtime, so small requests have no overhead. Before doing work whose cost depends on the
//! client's input, a request calls [`leave_runtime`]; from then on, each poll of its future runs on an [`Executor`]. A
//! request that waits (for a commit, a webhook or a flow control seat) holds no thread. Without an executor, as in the
//! simulator, all requests stay on the runtime.

mod stream;

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use tokio::sync::{Notify, Semaphore, oneshot};

/// A request moves off the async runtime if its body or the stored object has at least this size. Smaller inputs take
/// only milliseconds to process, regardless of their content. Requests for ordinary pods, leases and nodes are below
/// this size, so they avoid the cost of switching threads.
pub(crate) const MIN_BYTES: usize = 32 * 1024;

/// A list or watch moves off the async runtime if it processes stored objects of at least this total size in one step.
/// This is more than [`MIN_BYTES`], because a read runs neither validation nor admission.
pub(crate) const MIN_READ_BYTES: usize = 256 * 1024;

/// Returns the maximum number of offloaded requests that executor threads poll at the same time, which bounds their CPU
/// and memory use. The limit is at least two so that a single slow request does not block all others.
fn max_parallel_polls() -> usize {
    std::thread::available_parallelism()
        .map_or(0, |cores| cores.get() / 2)
        .max(2)
}

/// Runs CPU-bound work on another thread, within the context of the caller's tokio runtime.
pub trait Executor: Send + Sync {
    fn execute(&self, work: Box<dyn FnOnce() + Send>);
}

/// An executor backed by Tokio's blocking thread pool.
pub struct BlockingPool;

impl Executor for BlockingPool {
    fn execute(&self, work: Box<dyn FnOnce() + Send>) {
        // The join handle is not needed, because the request receives the result through a channel.
        drop(tokio::task::spawn_blocking(work));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Placement {
    /// The request that this thread is polling cannot be moved off the async runtime. Either it does not run under
    /// an [`Offloader`], or it already runs on an executor thread.
    Fixed,
    OnRuntime,
    Leaving,
}

thread_local! {
    static PLACEMENT: Cell<Placement> = const { Cell::new(Placement::Fixed) };
}

/// A guard that resets the thread-local `PLACEMENT` to [`Placement::Fixed`] after a request has been polled, even if
/// the poll panics.
struct Polling;

impl Drop for Polling {
    fn drop(&mut self) {
        PLACEMENT.set(Placement::Fixed);
    }
}

/// Moves the current request off the async runtime, so that it continues on the executor for CPU-bound work. Does
/// nothing if no executor is configured.
pub(crate) async fn leave_runtime() {
    poll_fn(|context| {
        if PLACEMENT.get() == Placement::Fixed {
            return Poll::Ready(());
        }
        PLACEMENT.set(Placement::Leaving);
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Returns true if the current request runs on the async runtime and [`leave_runtime`] would move it.
pub(crate) fn can_leave_runtime() -> bool {
    PLACEMENT.get() != Placement::Fixed
}

/// Moves the current request off the async runtime with [`leave_runtime`] if the size of its input, `bytes`, is at
/// least [`MIN_BYTES`].
pub(crate) async fn if_large(bytes: usize) {
    if bytes >= MIN_BYTES {
        leave_runtime().await;
    }
}

/// Moves the current read request off the async runtime with [`leave_runtime`] if the size of the objects that it
/// processes, `bytes`, is at least [`MIN_READ_BYTES`].
pub(crate) async fn if_large_read(bytes: usize) {
    if bytes >= MIN_READ_BYTES {
        leave_runtime().await;
    }
}

/// Calls `poll`, which polls a future or stream on the async runtime. Returns `None` if that future or stream has
/// called [`leave_runtime`], in which case its next poll must run on the executor.
fn poll_on_runtime<T>(poll: impl FnOnce() -> Poll<T>) -> Option<Poll<T>> {
    let _polling = Polling;
    PLACEMENT.set(Placement::OnRuntime);
    match poll() {
        Poll::Pending if PLACEMENT.get() == Placement::Leaving => None,
        polled => Some(polled),
    }
}

/// A shared handle to the executor for CPU-bound work. Until an executor is enabled, all work stays on the runtime.
#[derive(Clone, Default)]
pub(crate) struct Offloader(Arc<OnceLock<Arc<Offload>>>);

impl Offloader {
    /// Sets the executor. Only the first call has an effect.
    pub fn enable(&self, executor: Arc<dyn Executor>) {
        self.0.get_or_init(|| Arc::new(Offload::new(executor)));
    }

    /// Runs a request, which moves to the executor when it calls [`leave_runtime`].
    pub async fn run<T: Send + 'static>(&self, request: BoxFuture<'static, T>) -> T {
        match self.0.get() {
            Some(offload) => offload.run(request).await,
            None => request.await,
        }
    }

    /// Wraps a response stream so that it can call [`leave_runtime`] before an expensive step.
    pub fn stream<T: Send + 'static>(&self, items: BoxStream<'static, T>) -> BoxStream<'static, T> {
        match self.0.get() {
            Some(offload) => Box::pin(stream::OffloadedStream::new(offload.clone(), items)),
            None => items,
        }
    }

    /// Runs the work of a background task on the executor. It does not queue behind expensive requests, so only a fixed
    /// number of tasks may call this method.
    pub async fn background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        match self.0.get() {
            Some(offload) => offload.execute(work).await,
            None => work(),
        }
    }
}

struct Offload {
    executor: Arc<dyn Executor>,
    permits: Arc<Semaphore>,
}

#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Offload {
    pub fn new(executor: Arc<dyn Executor>) -> Offload {
        Offload {
            executor,
            permits: Arc::new(Semaphore::new(max_parallel_polls())),
        }
    }

    /// Runs a request's future to completion. The future starts on the async runtime. When it calls [`leave_runtime`],
    /// it moves to the executor for CPU-bound work.
    pub async fn run<T: Send + 'static>(&self, mut request: BoxFuture<'static, T>) -> T {
        let on_runtime = poll_fn(|context| {
            let polled = poll_on_runtime(|| request.as_mut().poll(context));
            polled.map_or(Poll::Ready(None), |polled| polled.map(Some))
        });
        if let Some(output) = on_runtime.await {
            return output;
        }
        let wakeup = Arc::new(Wakeup::default());
        loop {
            let waker = Waker::from(wakeup.clone());
            let poll_once = move || {
                let polled = request.as_mut().poll(&mut Context::from_waker(&waker));
                (request, polled)
            };
            request = match self.execute_limited(poll_once).await {
                (_, Poll::Ready(output)) => return output,
                (request, Poll::Pending) => request,
            };
            wakeup.0.notified().await;
        }
    }

    /// Runs `work` on the executor as soon as fewer than [`max_parallel_polls`] other calls of this method are running.
    async fn execute_limited<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let permit = self.permits.clone().acquire_owned().await;
        let with_permit = move || {
            let _permit = permit;
            work()
        };
        self.execute(with_permit).await
    }

    /// Runs `work` on the executor and returns its result. A panic in `work` is resumed in the calling task.
    async fn execute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = oneshot::channel();
        self.executor.execute(Box::new(move || {
            // If the client has disconnected, the send fails and the result is dropped here.
            drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
        }));
        match receiver.await {
            Ok(Ok(output)) => output,
            Ok(Err(panic)) => resume_unwind(panic),
            // The executor dropped the work without running it. That happens only during runtime shutdown, which also
            // drops this task, so just wait.
            Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn the_runtime_stays_responsive_while_a_large_request_computes() {
        let offload = Offload::new(Arc::new(BlockingPool));
        let (started, has_started) = oneshot::channel();
        let (finish, may_finish) = std::sync::mpsc::channel();
        let request = offload.run(Box::pin(async move {
            if_large(MIN_BYTES).await;
            // Check that tokio timers still work after the request has moved off the async runtime.
            tokio::time::sleep(Duration::from_millis(1)).await;
            started.send(()).expect("the runtime task is still waiting");
            may_finish.recv_timeout(Duration::from_secs(60))
        }));
        let other_task = async {
            has_started.await.expect("the request starts");
            finish
                .send(())
                .expect("the request still blocks its thread");
        };
        assert_eq!(tokio::join!(request, other_task).0, Ok(()));
    }

    #[tokio::test]
    async fn a_small_request_and_one_without_an_executor_stay_on_the_runtime() {
        let offload = Offload::new(Arc::new(BlockingPool));
        let request = |bytes| async move {
            if_large(bytes).await;
            thread::current().id()
        };
        let runtime = thread::current().id();
        assert_eq!(offload.run(Box::pin(request(MIN_BYTES - 1))).await, runtime);
        assert_ne!(offload.run(Box::pin(request(MIN_BYTES))).await, runtime);
        assert_eq!(request(MIN_BYTES).await, runtime);
    }

    #[tokio::test]
    async fn waiting_requests_hold_no_thread() {
        let count = 4 * max_parallel_polls();
        let offload = Offload::new(Arc::new(BlockingPool));
        let barrier = Arc::new(tokio::sync::Barrier::new(count));
        let requests = (0..count).map(|_| {
            let barrier = barrier.clone();
            offload.run(Box::pin(async move {
                leave_runtime().await;
                barrier.wait().await;
            }))
        });
        let all = futures_util::future::join_all(requests);
        let finished = tokio::time::timeout(Duration::from_secs(60), all).await;
        finished.expect("all requests reach the barrier");
    }
}
