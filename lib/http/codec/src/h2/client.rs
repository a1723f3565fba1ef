//! HTTP/2 upstream connection. Each request's task encodes the request into the connection's output buffer and waits
//! for the response head. A single driver task performs the socket I/O for all streams.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use http::header::CONTENT_LENGTH;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use http_body::Body as _;
use trireme_http_types::Http2Options;
use trireme_http_types::head::RequestHead;
use trireme_http_types::headers::Headers;

use super::connection::{Connection, Options, Role};
use super::frame::{self, Reason};
use super::message::{Limits, is_connection_specific};
use super::server::{Ended, Timers};
use super::stream::{Handle, Incoming, Lost, Outgoing, SendBodyError, Shared};
use super::write_coalescing::WriteCoalescer;
use super::{CONNECTION_WINDOW_BYTES, KEEPALIVE_TIMEOUT, STREAM_WINDOW_BYTES};
use crate::body::Body;
use crate::h1::Transport;
use crate::h1::head::{MAX_HEAD_BYTES, MAX_HEADERS};
use crate::interim::InterimResponse;
use crate::stream::Stream;

/// Maximum number of reads per poll, so that other tasks on the worker are not starved.
const MAX_READS_PER_POLL: u32 = 4;
/// How long an upstream may leave its connection-level flow control window at zero before the connection counts as
/// stalled. The threshold is longer than a typical round trip. If a healthy connection is wrongly considered stalled,
/// the only cost is that the pool opens one more connection.
const WINDOW_STALL_THRESHOLD: Duration = Duration::from_millis(250);

/// Handle for sending requests on a connection.
#[derive(Clone)]
pub struct Sender(Shared);

impl Drop for Sender {
    fn drop(&mut self) {
        // Wake the connection's I/O task, so that it can exit if this was the last handle to the connection.
        self.0.borrow_mut().wake_driver();
    }
}

/// Future that performs a connection's I/O. It must be polled.
pub struct Driver {
    shared: Shared,
    timers: Timers,
    coalescer: WriteCoalescer,
}

/// Starts an HTTP/2 connection to an upstream. Returns a `Sender` for requests and a `Driver` future that performs the
/// connection's I/O. The caller must spawn the `Driver`.
#[must_use]
pub fn connect(io: Stream, http2: &Http2Options) -> (Sender, Driver) {
    let options = Options {
        max_streams: 0,
        stream_window: http2.initial_stream_window.unwrap_or(STREAM_WINDOW_BYTES),
        connection_window: http2
            .initial_connection_window
            .unwrap_or(CONNECTION_WINDOW_BYTES),
        connect_protocol: false,
        limits: Limits {
            bytes: MAX_HEAD_BYTES,
            headers: MAX_HEADERS,
            checks_authority: true,
        },
    };
    let transport = Transport::new(io, BytesMut::new());
    let shared = Rc::new(RefCell::new(Connection::new(
        transport,
        Role::Client,
        options,
    )));
    let timeout = http2.keepalive_timeout.unwrap_or(KEEPALIVE_TIMEOUT);
    let driver = Driver {
        shared: shared.clone(),
        timers: Timers::new(None, http2.keepalive_interval, timeout),
        coalescer: WriteCoalescer::default(),
    };
    (Sender(shared), driver)
}

/// An upstream response whose head has arrived and whose body is still streaming.
pub struct UpstreamResponse {
    /// Response status.
    pub status: StatusCode,
    /// Response headers.
    pub headers: Headers,
    /// Response body.
    pub body: Body,
}

/// The reason that a request got no response.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum SendError {
    /// The stream ended prematurely.
    #[error("the stream ended: {0}")]
    Lost(Lost),
    /// Reading the request body failed.
    #[error("failed to read the request body")]
    Request,
}

/// An in-flight request. Resolves to the response head.
pub struct ResponseFuture {
    stream: Option<(Handle, Option<Outgoing>)>,
    interim: Option<Box<InterimResponse>>,
}

impl ResponseFuture {
    /// Takes the first interim response that has arrived since the last call.
    #[inline]
    pub fn take_interim(&mut self) -> Option<Box<InterimResponse>> {
        self.interim.take()
    }
}

impl Sender {
    /// Returns true if the connection accepts new requests.
    #[must_use]
    #[inline]
    pub fn is_open(&self) -> bool {
        self.0.borrow().is_open()
    }

    /// Returns true if the upstream has stopped replenishing its connection window, so that no request body can be
    /// sent. On many servers, a single handler that does not read its request body is enough to stall the window of the
    /// whole connection.
    #[must_use]
    #[inline]
    pub fn is_stalled(&self) -> bool {
        let since = self.0.borrow().exhausted_since;
        since.is_some_and(|since| since.elapsed() >= WINDOW_STALL_THRESHOLD)
    }

    /// Returns the upstream's limit of concurrent streams, or `None` before its SETTINGS have arrived.
    #[must_use]
    #[inline]
    pub fn max_streams(&self) -> Option<u32> {
        self.0.borrow().max_streams()
    }

    /// Sends a request on this HTTP/2 connection. `extra` is an optional additional header for this hop. Dropping the
    /// returned future cancels the request.
    ///
    /// # Errors
    /// If the connection does not accept new requests, gives `body` back so that the caller can use another connection.
    pub fn send(
        &self,
        head: &RequestHead,
        https: bool,
        extra: Option<(&HeaderName, &HeaderValue)>,
        body: Body,
    ) -> Result<ResponseFuture, Body> {
        let end = body.is_end_stream();
        let length = body.size_hint().exact();
        let mut connection = self.0.borrow_mut();
        let connection = &mut *connection;
        let Some(stream_id) = connection.open(head.method.clone()) else {
            return Err(body);
        };
        let output = &mut connection.transport.output;
        let encoder = &mut connection.encoder;
        let at = frame::begin_headers(output);
        encoder.begin(output);
        encoder.method(output, &head.method);

        // CONNECT requests have no `:scheme` or `:path` (RFC 9113 §8.5).
        if head.method != Method::CONNECT {
            encoder.scheme(output, https);
            encoder.path(output, head.path.as_str().as_bytes());
        }

        if !head.authority.is_empty() {
            encoder.authority(output, head.authority.as_bytes());
        }
        for (name, value) in &head.headers {
            if !is_connection_specific(name) {
                encoder.header(output, name, value);
            }
        }

        if let Some(length) = length
            && !end
            && !head.headers.contains_key(CONTENT_LENGTH)
        {
            encoder.header(output, &CONTENT_LENGTH, &HeaderValue::from(length));
        }

        if let Some((name, value)) = extra {
            encoder.header(output, name, value);
        }
        frame::finish_headers(output, at, stream_id, end);
        if let Some(stream) = connection.streams.get_mut(&stream_id) {
            stream.sent = end;
        }

        connection.wake_driver();
        let handle = Handle {
            connection: self.0.clone(),
            stream_id,
            abort_reason: Reason::CANCEL,
        };
        Ok(ResponseFuture {
            stream: Some((handle, (!end).then(|| Outgoing::new(body)))),
            interim: None,
        })
    }
}

impl Future for ResponseFuture {
    type Output = Result<UpstreamResponse, SendError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let Some((handle, outgoing)) = &mut this.stream else {
            return Poll::Pending;
        };
        if let Some(sending) = outgoing {
            sending.relay_continue(handle);
            match sending.poll(handle, context) {
                Poll::Ready(Err(SendBodyError::Body(_))) => {
                    this.stream = None;
                    return Poll::Ready(Err(SendError::Request));
                }
                // The request body has been sent completely, or the stream has failed. Polling for the response head
                // below reports any failure.
                Poll::Ready(_) => *outgoing = None,
                Poll::Pending => {}
            }
        }

        match std::task::ready!(handle.poll_head(&mut this.interim, context)) {
            Err(lost) => {
                this.stream = None;
                Poll::Ready(Err(SendError::Lost(lost)))
            }
            Ok((status, headers, ended)) => {
                let body = match this.stream.take() {
                    Some((handle, outgoing)) if !ended => {
                        Body::Stream(Incoming::for_response(handle, outgoing))
                    }
                    _ => Body::Empty,
                };
                Poll::Ready(Ok(UpstreamResponse {
                    status,
                    headers,
                    body,
                }))
            }
        }
    }
}

impl Driver {
    /// Returns the upstream's limit of concurrent streams, or `None` before its SETTINGS have arrived.
    #[must_use]
    #[inline]
    pub fn max_streams(&self) -> Option<u32> {
        self.shared.borrow().max_streams()
    }

    fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.coalescer.begin_poll();
        let mut connection = self.shared.borrow_mut();
        let mut reads = 0;
        loop {
            let paused = connection.is_read_paused();
            let read = connection.poll_read(context);
            match read {
                Poll::Ready(Ok(0)) => {
                    connection.on_eof();
                    return Poll::Ready(());
                }
                Poll::Ready(Err(_)) => {
                    // Try to send the queued GOAWAY, in case the upstream is still reading.
                    let _ = connection.poll_flush(context);
                    return Poll::Ready(());
                }
                Poll::Ready(Ok(_)) | Poll::Pending => {}
            }

            let busy = !connection.streams.is_empty();
            let clock = self.timers.poll(&mut connection, busy, context);
            if let Poll::Ready(Err(_) | Ok(Ended::TimedOut | Ended::Closed)) = clock {
                return Poll::Ready(());
            }

            if !self.coalescer.should_defer(&connection, context)
                && let Poll::Ready(Err(_)) = connection.poll_flush(context)
            {
                return Poll::Ready(());
            }

            // If this I/O task holds the only reference to the connection, every `Sender` has been dropped and no new
            // requests can be sent.
            let unreferenced = Rc::strong_count(&self.shared) == 1;
            if connection.streams.is_empty() && (unreferenced || connection.is_closing()) {
                return Poll::Ready(());
            }

            reads += 1;
            if read.is_pending() && (!paused || connection.is_read_paused()) {
                if connection.streams.is_empty() {
                    connection.release_buffers();
                }
                return Poll::Pending;
            }

            if reads == MAX_READS_PER_POLL {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}

impl Future for Driver {
    type Output = ();

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        this.shared.borrow_mut().driving(Some(context));
        let result = this.poll_io(context);
        if !this.coalescer.is_deferred() {
            this.shared.borrow_mut().driving(None);
        }
        result
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // The connection's I/O task is being dropped, so the remaining streams can make no progress. Fail them all.
        self.shared.borrow_mut().on_eof();
    }
}
