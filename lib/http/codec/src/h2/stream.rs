//! HTTP/2 stream state: received data, send window and waker. The code that owns a stream's [`Handle`] serves the
//! stream. Dropping the handle ends the stream.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, io};

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Method, StatusCode};
use http_body::{Body as _, Frame};
use tokio::time::Instant;
use trireme_http_types::headers::Headers;

use super::connection::Connection;
use super::flow::Window;
use super::frame::{self, Reason, flag, kind};
use super::message::is_connection_specific;
use crate::body::Body;
use crate::h1::BodyError;
use crate::interim::InterimResponse;

/// Maximum number of 1xx responses before the final response. A peer that sends more is treated as abusive.
const MAX_INFORMATIONAL: u32 = 16;

/// Thresholds for merging received DATA chunks in a stream's queue. A chunk smaller than `SMALL_CHUNK_BYTES` is
/// appended to the previous chunk, until that chunk reaches `MERGED_CHUNK_BYTES`. Each queued chunk has a fixed memory
/// overhead. Without merging, a peer that sends one-byte frames could use far more memory than the flow-control window
/// allows.
const SMALL_CHUNK_BYTES: usize = 256;
const MERGED_CHUNK_BYTES: usize = 16 * 1024;

/// The reason that a stream ended prematurely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Lost {
    /// The peer reset the stream.
    #[error("reset by the peer with {0}")]
    Reset(Reason),
    /// The peer did not process the stream, so the request can be retried safely.
    #[error("refused by the peer")]
    Refused,
    /// The peer violated the protocol.
    #[error("protocol error: {0}")]
    Protocol(&'static str),
    /// The connection failed or closed.
    #[error("connection lost: {0}")]
    Connection(io::ErrorKind),
}

impl Lost {
    pub(super) fn body(self) -> BodyError {
        match self {
            Self::Reset(reason) => BodyError::Reset(reason.to_string()),
            Self::Refused => BodyError::Reset("refused".into()),
            Self::Protocol(_) => BodyError::Length,
            Self::Connection(kind) => BodyError::Connection(kind),
        }
    }
}

/// Time at which a stream was opened. The `Debug` output omits the time, so that tests can compare the `Debug` output
/// of streams from different runs.
pub(super) struct OpenedAt(Instant);

impl OpenedAt {
    #[inline]
    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

impl fmt::Debug for OpenedAt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("OpenedAt")
    }
}

/// State of one stream, stored in its connection.
#[derive(Debug)]
pub struct Stream {
    pub(super) method: Method,
    pub(super) send_window: Window,
    pub(super) receive_window: Window,
    pub(super) unreported: u32,
    /// True once the peer has ended its side of the stream.
    pub(super) received: bool,
    /// True once the local side of the stream has ended.
    pub(super) sent: bool,
    /// True once the peer's request or response head has arrived.
    pub(super) head_received: bool,
    /// True once the local response head has been sent.
    pub(super) response_started: bool,
    /// True if the stream counts towards the peer's limit of concurrent streams.
    pub(super) counted: bool,
    /// True if the stream is waiting for the connection window or for output buffer space.
    pub(super) blocked: bool,
    /// True if the reader has been dropped, so incoming data is discarded.
    pub(super) discards_data: bool,
    /// On a server, the client waits for a 100 response. On a client, one has arrived and is yet to be passed on.
    pub(super) pending_continue: bool,
    /// On a client, an interim response that is yet to be passed on.
    pub(super) interim: Option<Box<InterimResponse>>,
    /// Number of body bytes still expected according to `Content-Length`.
    pub(super) remaining: Option<u64>,
    pub(super) trailers: Option<Box<HeaderMap>>,
    pub(super) lost: Option<Lost>,
    pub(super) opened_at: OpenedAt,
    informational: u32,
    locally_initiated: bool,
    head: Option<(StatusCode, Headers)>,
    queue: VecDeque<Bytes>,
    queued: usize,
    waker: Option<Waker>,
}

impl Stream {
    /// Creates a stream for a `method` request. `peer_initiated` is true if the request was received rather than sent.
    pub(super) fn new(send: Window, receive: Window, method: Method, peer_initiated: bool) -> Self {
        Self {
            method,
            send_window: send,
            receive_window: receive,
            unreported: 0,
            received: false,
            sent: false,
            head_received: peer_initiated,
            response_started: false,
            counted: false,
            blocked: false,
            discards_data: false,
            pending_continue: false,
            interim: None,
            remaining: None,
            trailers: None,
            lost: None,
            opened_at: OpenedAt(Instant::now()),
            informational: 0,
            locally_initiated: !peer_initiated,
            head: None,
            queue: VecDeque::new(),
            queued: 0,
            waker: None,
        }
    }

    pub(super) fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }

    fn register(&mut self, context: &Context<'_>) {
        match &mut self.waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => self.waker = Some(context.waker().clone()),
        }
    }

    /// Marks the stream as aborted and drops its unread data.
    pub(super) fn abort(&mut self, cause: Lost) {
        self.wake();
        if self.locally_initiated && self.received {
            // The response has been received completely, so the reset is not an error. It only means that the peer does
            // not need the rest of the request (§8.1).
            self.sent = true;
            return;
        }
        if self.lost.is_none() {
            self.lost = Some(cause);
        }
        self.queue.clear();
        self.queued = 0;
    }

    pub(super) fn queue(&mut self, data: Bytes) {
        self.queued += data.len();
        if data.len() < SMALL_CHUNK_BYTES
            && let Some(last) = self.queue.back_mut()
            && last.len() < MERGED_CHUNK_BYTES
        {
            let mut joined = match std::mem::take(last).try_into_mut() {
                Ok(unique) => unique,
                Err(shared) => BytesMut::from(&*shared),
            };
            joined.extend_from_slice(&data);
            *last = joined.freeze();
            return;
        }
        self.queue.push_back(data);
    }

    /// Accounts for received body bytes. Returns false if the body's length contradicts `Content-Length` (§8.1.1).
    pub(super) fn check_length(&mut self, bytes: usize, end: bool) -> bool {
        let Some(remaining) = &mut self.remaining else {
            return true;
        };
        match remaining.checked_sub(bytes as u64) {
            Some(left) => {
                *remaining = left;
                !end || left == 0
            }
            None => false,
        }
    }

    pub(super) fn informational(&mut self) -> bool {
        self.informational += 1;
        self.informational <= MAX_INFORMATIONAL
    }

    pub(super) fn set_response_head(&mut self, status: StatusCode, headers: Headers) {
        self.head_received = true;
        self.head = Some((status, headers));
    }

    fn is_finished(&self) -> bool {
        self.received && self.queue.is_empty() && self.trailers.is_none() && self.lost.is_none()
    }
}

/// An HTTP/2 connection's state, shared by the task that performs its socket I/O and the handles of its streams.
pub type Shared = Rc<RefCell<Connection>>;

/// The owning handle of a stream. Dropping the handle releases the stream, and resets the stream if it is unfinished.
pub struct Handle {
    pub(super) connection: Shared,
    pub(super) stream_id: u32,
    /// Error code to send if the handle is dropped before everything has been sent.
    pub(super) abort_reason: Reason,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.connection
            .borrow_mut()
            .release(self.stream_id, self.abort_reason);
    }
}

impl Handle {
    /// Returns `Ready` when the stream has ended prematurely.
    #[inline]
    pub(super) fn poll_lost(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut connection = self.connection.borrow_mut();
        match connection.streams.get_mut(&self.stream_id) {
            Some(stream) if stream.lost.is_none() => {
                stream.register(context);
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    /// Returns true if the peer reset the stream, as opposed to the connection failing.
    #[inline]
    pub(super) fn was_reset(&self) -> bool {
        let connection = self.connection.borrow();
        let lost = connection
            .streams
            .get(&self.stream_id)
            .and_then(|stream| stream.lost);
        matches!(lost, Some(Lost::Reset(_) | Lost::Refused))
    }

    /// Polls for the response head. The boolean is true if the response has no body.
    /// An interim response that has arrived is moved to `interim`.
    pub(super) fn poll_head(
        &self,
        interim: &mut Option<Box<InterimResponse>>,
        context: &mut Context<'_>,
    ) -> Poll<Result<(StatusCode, Headers, bool), Lost>> {
        let mut connection = self.connection.borrow_mut();
        let Some(stream) = connection.streams.get_mut(&self.stream_id) else {
            return Poll::Ready(Err(Lost::Connection(io::ErrorKind::NotConnected)));
        };
        if stream.interim.is_some() {
            *interim = stream.interim.take();
        }
        if let Some(head) = stream.head.take() {
            return Poll::Ready(Ok((head.0, head.1, stream.is_finished())));
        }
        if let Some(lost) = stream.lost {
            return Poll::Ready(Err(lost));
        }
        stream.register(context);
        Poll::Pending
    }
}

/// A body received on an HTTP/2 stream.
pub struct Incoming {
    connection: Shared,
    stream_id: u32,
    /// Set only if this is a response body. Holds the handle that keeps the stream open, and any part of the request
    /// body that still has to be sent.
    owner: Option<Box<(Handle, Option<Outgoing>)>>,
}

impl Incoming {
    pub(crate) fn send_continue(&self) {
        let connection = &mut *self.connection.borrow_mut();
        if connection.take_continue(self.stream_id) {
            let output = &mut connection.transport.output;
            let at = frame::begin_headers(output);
            connection.encoder.begin(output);
            connection.encoder.status(output, StatusCode::CONTINUE);
            frame::finish_headers(output, at, self.stream_id, false);
            connection.wake_driver();
        }
    }

    /// Creates the body of a request received on `stream_id`. The body does not own the stream: the code that sends the
    /// response keeps the stream's `Handle`.
    #[inline]
    pub(super) fn for_request(connection: &Shared, stream_id: u32) -> Self {
        Self {
            connection: connection.clone(),
            stream_id,
            owner: None,
        }
    }

    /// Creates a response body, which takes ownership of the stream.
    pub(super) fn for_response(handle: Handle, outgoing: Option<Outgoing>) -> Self {
        Self {
            connection: handle.connection.clone(),
            stream_id: handle.stream_id,
            owner: Some(Box::new((handle, outgoing))),
        }
    }

    pub(crate) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(owner) = &mut self.owner
            && let (handle, Some(outgoing)) = &mut **owner
        {
            match outgoing.poll(handle, context) {
                Poll::Ready(Err(SendBodyError::Body(error))) => {
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(_) => owner.1 = None,
                Poll::Pending => {}
            }
        }

        let mut connection = self.connection.borrow_mut();
        let Some(stream) = connection.streams.get_mut(&self.stream_id) else {
            return Poll::Ready(Some(Err(BodyError::Cancelled)));
        };
        if let Some(data) = stream.queue.pop_front() {
            stream.queued -= data.len();
            connection.consumed(self.stream_id, data.len());
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        if let Some(lost) = stream.lost {
            return Poll::Ready(Some(Err(lost.body())));
        }
        if stream.received {
            let trailers = stream.trailers.take();
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(*trailers))));
        }
        stream.register(context);
        Poll::Pending
    }

    #[inline]
    pub(crate) fn is_done(&self) -> bool {
        match self.connection.borrow().streams.get(&self.stream_id) {
            Some(stream) => stream.is_finished(),
            None => false,
        }
    }

    /// Returns whether the peer has ended the stream, even if part of its data is still unread.
    #[inline]
    pub(crate) fn is_received(&self) -> bool {
        let connection = self.connection.borrow();
        let stream = connection.streams.get(&self.stream_id);
        stream.is_some_and(|stream| stream.received)
    }

    #[inline]
    pub(crate) fn remaining(&self) -> Option<u64> {
        let connection = self.connection.borrow();
        let stream = connection.streams.get(&self.stream_id)?;
        Some(stream.remaining? + stream.queued as u64)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if self.owner.is_some() {
            return;
        }
        let mut connection = self.connection.borrow_mut();
        if let Some(stream) = connection.streams.get_mut(&self.stream_id) {
            stream.discards_data = true;
            stream.queue.clear();
            let queued = std::mem::take(&mut stream.queued);
            connection.consumed(self.stream_id, queued);
        }
    }
}

/// The reason that a body could not be sent.
pub enum SendBodyError {
    /// Reading the body failed.
    Body(BodyError),
    /// The stream ended prematurely.
    Lost,
}

/// A body that is being sent on a stream.
pub struct Outgoing {
    body: Body,
    chunk: Bytes,
}

impl Outgoing {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body,
            chunk: Bytes::new(),
        }
    }

    /// Passes a 100 response from the upstream on to the client that sends this body.
    pub(super) fn relay_continue(&self, handle: &Handle) {
        if handle
            .connection
            .borrow_mut()
            .take_continue(handle.stream_id)
        {
            self.body.send_continue();
        }
    }

    /// Sends the available body data, as far as flow control allows. Returns `Ready` when the whole body has been sent.
    pub(super) fn poll(
        &mut self,
        handle: &Handle,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), SendBodyError>> {
        loop {
            if !self.chunk.is_empty() {
                // Call `is_end_stream` before borrowing the connection. The body may belong to the same connection, in
                // which case that call borrows the connection too.
                let last = self.body.is_end_stream();
                let mut borrowed = handle.connection.borrow_mut();
                let connection = &mut *borrowed;
                let limit = connection.sendable(handle.stream_id);
                let Some(stream) = connection.streams.get_mut(&handle.stream_id) else {
                    return Poll::Ready(Err(SendBodyError::Lost));
                };
                if stream.lost.is_some() {
                    return Poll::Ready(Err(SendBodyError::Lost));
                }
                if stream.sent {
                    return Poll::Ready(Ok(()));
                }
                if limit == 0 {
                    stream.register(context);
                    drop(borrowed);
                    let expired = self.body.poll_expired(context);
                    return expired.map(|()| Err(SendBodyError::Body(BodyError::Cancelled)));
                }
                let length = limit.min(self.chunk.len());
                let end = last && length == self.chunk.len();
                // Deduct the frame's length from the flow-control windows of the stream and the connection. This cannot
                // fail, because `length` is within the limit that `Connection::sendable` returned.
                let _ = stream.send_window.take(length) && connection.send_window.take(length);
                if connection.send_window.available() == 0 {
                    connection.exhausted_since = Some(Instant::now());
                }
                let output = &mut connection.transport.output;
                let flags = if end { flag::END_STREAM } else { 0 };
                frame::put_head(output, length, kind::DATA, flags, handle.stream_id);
                output.extend_from_slice(&self.chunk[..length]);
                self.chunk.advance(length);
                stream.sent = end;
                connection.last_sender = handle.stream_id;
                connection.wake_driver();
                if end {
                    return Poll::Ready(Ok(()));
                }
                continue;
            }

            let trailers = match Pin::new(&mut self.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => {
                        self.chunk = data;
                        continue;
                    }
                    Err(frame) => frame.into_trailers().ok(),
                },
                Poll::Ready(None) => None,
                Poll::Ready(Some(Err(error))) => {
                    return Poll::Ready(Err(SendBodyError::Body(error)));
                }
                Poll::Pending => {
                    return handle.poll_lost(context).map(|()| Err(SendBodyError::Lost));
                }
            };
            handle.end(trailers.as_ref());
            return Poll::Ready(Ok(()));
        }
    }
}

impl Handle {
    /// Ends the local side of the stream, with trailers if there are any.
    fn end(&self, trailers: Option<&HeaderMap>) {
        let mut connection = self.connection.borrow_mut();
        let connection = &mut *connection;
        let Some(stream) = connection
            .streams
            .get_mut(&self.stream_id)
            .filter(|stream| !stream.sent && stream.lost.is_none())
        else {
            return;
        };
        stream.sent = true;
        let output = &mut connection.transport.output;
        match trailers.filter(|trailers| !trailers.is_empty()) {
            None => frame::put_head(output, 0, kind::DATA, flag::END_STREAM, self.stream_id),
            Some(trailers) => {
                let at = frame::begin_headers(output);
                connection.encoder.begin(output);
                for (name, value) in trailers {
                    if !is_connection_specific(name) {
                        connection.encoder.header(output, name, value);
                    }
                }
                frame::finish_headers(output, at, self.stream_id, true);
            }
        }
        connection.wake_driver();
    }
}

impl Connection {
    fn take_continue(&mut self, stream_id: u32) -> bool {
        self.streams.get_mut(&stream_id).is_some_and(|stream| {
            std::mem::take(&mut stream.pending_continue) && stream.lost.is_none()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_frames_are_merged() {
        let window = || Window::new(65_535);
        let mut stream = Stream::new(window(), window(), Method::POST, true);
        let sent: Vec<u8> = (0..=u8::MAX).cycle().take(60_000).collect();
        for byte in &sent {
            stream.queue(Bytes::copy_from_slice(&[*byte]));
        }
        assert_eq!(stream.queued, sent.len());
        assert_eq!(stream.queue.len(), sent.len().div_ceil(MERGED_CHUNK_BYTES));
        assert_eq!(
            stream.queue.iter().flatten().copied().collect::<Vec<u8>>(),
            sent
        );
        // Large chunks are not merged.
        stream.queue(Bytes::from(vec![0; SMALL_CHUNK_BYTES]));
        stream.queue(Bytes::from(vec![0; SMALL_CHUNK_BYTES]));
        assert_eq!(
            stream.queue.len(),
            sent.len().div_ceil(MERGED_CHUNK_BYTES) + 2
        );
    }
}
