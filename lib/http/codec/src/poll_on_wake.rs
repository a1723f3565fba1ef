//! Future adapter for awaiting a rare event in a task that is polled frequently.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Waker that records that the inner future has woken its task.
struct Signal {
    woken: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

/// A future wrapper that skips polling the inner future unless that future has signalled a wake-up. This saves work
/// when a task is polled often for other reasons and the inner future is expensive to poll. For example, polling a
/// listener's drain signal takes two locks that all worker threads share, whereas checking for a wake-up takes no lock.
/// Once the inner future has completed, every later poll returns `Ready`.
pub struct PollOnWake<'a, F> {
    future: Option<Pin<&'a mut F>>,
    signal: Option<Arc<Signal>>,
}

impl<'a, F> PollOnWake<'a, F> {
    /// Wraps `future`.
    pub fn new(future: Pin<&'a mut F>) -> Self {
        Self {
            future: Some(future),
            signal: None,
        }
    }
}

impl<F: Future<Output = ()>> Future for PollOnWake<'_, F> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let Some(future) = &mut this.future else {
            return Poll::Ready(());
        };
        if let Some(signal) = &this.signal
            && !signal.woken.load(Ordering::Acquire)
            && signal.task.will_wake(context.waker())
        {
            return Poll::Pending;
        }
        let signal = this.signal.insert(Arc::new(Signal {
            woken: AtomicBool::new(false),
            task: context.waker().clone(),
        }));
        let waker = Waker::from(signal.clone());
        std::task::ready!(future.as_mut().poll(&mut Context::from_waker(&waker)));
        this.future = None;
        Poll::Ready(())
    }
}
