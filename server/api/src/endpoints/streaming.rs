//! Sends a large response body with backpressure, and aborts it if the client stalls.
//!
//! hyper does not poll a body while its client is not reading, so a timer inside the body would never fire. A separate
//! task therefore produces the body. When the task ends, it frees its buffers and its flow control seats.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use http::Request;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Handler;
use crate::filters::flowcontrol::Permit;
use crate::request::offload::Offloader;
use crate::request::respond::{Body, BodyError};

/// Size of the frames in which a body is passed to hyper. The frames of a large part are copies, so that the few
/// frames that a stalled connection holds do not keep its buffer alive.
pub(super) const FRAME_BYTES: usize = (64 << 10) - FRAME_OFFSET;
/// Unused bytes at the start of a frame's buffer. Large buffers start at page boundaries, and rustls copies a frame to a
/// few bytes after one. On AMD Zen CPUs, glibc's `memcpy` is twenty times slower if the destination's offset in its page
/// is just above the source's.
const FRAME_OFFSET: usize = 256;
/// A smaller part, such as a typical watch event, is sent without a copy.
const MIN_COPIED_BYTES: usize = 16 << 10;
/// A response is aborted if its client accepts no frame for the request timeout divided by this number.
const STALL_TIMEOUT_DIVISOR: u32 = 2;
/// Maximum time for sending a list. It bounds how long a slow client holds flow control seats, and equals the default
/// history retention, after which the list's revision may be compacted anyway.
const LIST_TIMEOUT: Duration = Duration::from_secs(300);

/// The consecutive parts of a response body. An error aborts the response.
pub(crate) type Parts = BoxStream<'static, Result<Bytes, BodyError>>;

/// A request extension that closes the request's connection when cancelled. Only HTTP/1 requests have it, because other
/// requests share an HTTP/2 connection.
#[derive(Clone)]
pub(crate) struct CloseConnection(pub CancellationToken);

/// The settings for streaming one response.
pub(crate) struct Streaming {
    offloader: Offloader,
    stall_timeout: Duration,
    connection: Option<CloseConnection>,
}

impl Streaming {
    pub fn new(handler: &Handler) -> Streaming {
        Streaming {
            offloader: handler.registry.store.offloader().clone(),
            stall_timeout: handler.limits.request_timeout / STALL_TIMEOUT_DIVISOR,
            connection: None,
        }
    }

    /// Returns settings that also close the HTTP/1 connection of `request` if its client stalls.
    pub fn for_request(handler: &Handler, request: &Request<Bytes>) -> Streaming {
        Streaming {
            connection: request.extensions().get().cloned(),
            ..Streaming::new(handler)
        }
    }

    /// Streams a list, and holds the request's flow control seats until the list has been sent or aborted.
    pub fn list(self, parts: Parts, permit: Permit) -> Body {
        body(|sender| async move {
            let _permit = permit;
            let sent = timeout(LIST_TIMEOUT, self.send(parts, sender)).await;
            sent.unwrap_or_else(|_| Err(self.too_slow("read the whole list", LIST_TIMEOUT)))
        })
    }

    /// Streams a response of unlimited duration, such as a watch, and aborts it if the client stalls.
    pub fn with_stall_timeout(self, parts: Parts) -> Body {
        body(|sender| async move { self.send(parts, sender).await })
    }

    /// Streams a response that holds little memory while its client stalls, without the cost of a separate task.
    pub fn without_timeout(self, parts: Parts) -> Body {
        let frames = self.offloader.stream(parts).map_ok(Frame::data);
        StreamBody::new(frames).boxed_unsync()
    }

    async fn send(&self, parts: Parts, sender: mpsc::Sender<Bytes>) -> Result<(), BodyError> {
        let mut parts = self.offloader.stream(parts);
        while let Some(part) = parts.next().await {
            let part = part?;
            for frame in part.chunks(FRAME_BYTES) {
                let sent = sender.send(match part.len() < MIN_COPIED_BYTES {
                    true => part.clone(),
                    false => copy_frame(frame),
                });
                match timeout(self.stall_timeout, sent).await {
                    Ok(Ok(())) => {}
                    // The client has disconnected.
                    Ok(Err(_)) => return Ok(()),
                    Err(_) => return Err(self.too_slow("read any data", self.stall_timeout)),
                }
            }
        }
        Ok(())
    }

    /// Closes the client's connection if it uses HTTP/1, and returns the error that aborts the response.
    fn too_slow(&self, action: &str, limit: Duration) -> BodyError {
        if let Some(CloseConnection(connection)) = &self.connection {
            connection.cancel();
        }
        format!("the client did not {action} within {} s", limit.as_secs()).into()
    }
}

fn copy_frame(frame: &[u8]) -> Bytes {
    let buffer = [&[0; FRAME_OFFSET], frame].concat();
    Bytes::from(buffer).slice(FRAME_OFFSET..)
}

/// Spawns `produce`, and returns a body with the frames that it sends. The body ends normally only if `produce`
/// succeeds. Dropping the body aborts the task.
fn body<Task>(produce: impl FnOnce(mpsc::Sender<Bytes>) -> Task) -> Body
where
    Task: Future<Output = Result<(), BodyError>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(1);
    let producing = produce(sender);
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        let result = producing.await;
        result.inspect_err(|error| tracing::warn!(%error, "aborted a streamed response"))
    }));
    let frames = stream::try_unfold((receiver, task), |(mut receiver, task)| async move {
        match receiver.recv().await {
            Some(bytes) => Ok(Some((Frame::data(bytes), (receiver, task)))),
            None => task.await?.map(|()| None),
        }
    });
    StreamBody::new(frames).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::sleep;

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(30);
    const FRAMES: usize = 8;

    /// Returns a body whose source holds a reference to `buffer`, and the token that closes its connection.
    fn streamed(buffer: &Arc<()>) -> (Body, CancellationToken) {
        let connection = CancellationToken::new();
        let streaming = Streaming {
            offloader: Offloader::default(),
            stall_timeout: STALL_TIMEOUT,
            connection: Some(CloseConnection(connection.clone())),
        };
        let parts = stream::repeat(buffer.clone()).take(FRAMES);
        let parts = parts.map(|_| Ok(Bytes::from(vec![0; FRAME_BYTES])));
        (streaming.with_stall_timeout(parts.boxed()), connection)
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_loses_its_buffers_and_gets_an_error() {
        let buffer = Arc::new(());
        let (body, connection) = streamed(&buffer);
        sleep(STALL_TIMEOUT / 2).await;
        assert!(Arc::strong_count(&buffer) > 1 && !connection.is_cancelled());
        sleep(STALL_TIMEOUT).await;
        assert!(Arc::strong_count(&buffer) == 1 && connection.is_cancelled());
        let error = body.collect().await.unwrap_err().to_string();
        assert_eq!(error, "the client did not read any data within 30 s");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_the_whole_response() {
        let (mut body, connection) = streamed(&Arc::new(()));
        for _ in 0..FRAMES {
            sleep(STALL_TIMEOUT / 2).await;
            body.frame().await.unwrap().unwrap();
        }
        assert!(body.frame().await.is_none() && !connection.is_cancelled());
    }
}
