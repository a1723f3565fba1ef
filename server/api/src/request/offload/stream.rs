//! Moves the expensive steps of a streamed response, such as a large list or watch event, off the async runtime.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Stream, StreamExt as _};

use super::{Offload, poll_on_runtime};

/// A stream that is polled on the async runtime. Each time it calls [`leave_runtime`](super::leave_runtime), it is
/// polled once on the executor and then returns to the runtime, so a watch stays cheap after a large event.
pub(super) struct OffloadedStream<T> {
    offload: Arc<Offload>,
    /// The stream. `None` while the executor has it.
    stream: Option<BoxStream<'static, T>>,
    /// The poll that is in progress on the executor. It returns the stream together with the result.
    executing: Option<BoxFuture<'static, (BoxStream<'static, T>, Poll<Option<T>>)>>,
}

impl<T> OffloadedStream<T> {
    pub fn new(offload: Arc<Offload>, stream: BoxStream<'static, T>) -> Self {
        OffloadedStream {
            offload,
            stream: Some(stream),
            executing: None,
        }
    }
}

impl<T: Send + 'static> Stream for OffloadedStream<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        loop {
            if let Some(executing) = &mut self.executing {
                let (stream, polled) = ready!(executing.as_mut().poll(context));
                self.executing = None;
                self.stream = Some(stream);
                if polled.is_ready() {
                    return polled;
                }
            }
            let Some(mut stream) = self.stream.take() else {
                return Poll::Ready(None);
            };
            if let Some(polled) = poll_on_runtime(|| stream.poll_next_unpin(context)) {
                self.stream = Some(stream);
                return polled;
            }
            let offload = self.offload.clone();
            self.executing = Some(Box::pin(async move {
                let poll_once = move || {
                    // No waker is needed here. A pending stream is polled again on the runtime, with the task's waker.
                    let polled = stream.poll_next_unpin(&mut Context::from_waker(Waker::noop()));
                    (stream, polled)
                };
                offload.execute_limited(poll_once).await
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use futures_util::stream;

    use super::super::{BlockingPool, Offloader, leave_runtime};
    use super::*;

    #[tokio::test]
    async fn only_the_expensive_steps_of_a_stream_leave_the_runtime() {
        let offloader = Offloader::default();
        offloader.enable(Arc::new(BlockingPool));
        let runtime = thread::current().id();
        let steps = [(false, false), (true, false), (false, false), (true, true)];
        let on_runtime = stream::iter(steps).then(move |(leaves, waits)| async move {
            if leaves {
                leave_runtime().await;
            }
            if waits {
                let mut timer = Box::pin(tokio::time::sleep(Duration::from_millis(1)));
                // A stream that is pending on the executor returns to the runtime, and its timer must wake it there.
                let _ = futures_util::poll!(&mut timer);
                tokio::task::yield_now().await;
                timer.await;
            }
            thread::current().id() == runtime
        });
        let on_runtime: Vec<bool> = offloader.stream(on_runtime.boxed()).collect().await;
        assert_eq!(on_runtime, [true, false, true, true]);
    }
}
