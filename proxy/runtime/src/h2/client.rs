//! A connection to an upstream. Whoever has a request writes it into the connection's output and waits for the head of
//! its response; one task reads and writes for all of them.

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
use trireme_proxy_core::config::Http2Options;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;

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
use crate::net::Stream;

/// Reads in one turn, so that others on the worker have theirs.
const MAX_READS_PER_POLL: u32 = 4;
/// How long an upstream may leave its connection window empty before the connection counts as stalled. It is longer than
/// a usual round trip; a false positive costs one more connection.
const WINDOW_STALL_THRESHOLD: Duration = Duration::from_millis(250);

/// Sends requests on a connection.
#[derive(Clone)]
pub struct Sender(Shared);

impl Drop for Sender {
    fn drop(&mut self) {
        // The driver ends with the last of them.
        self.0.borrow_mut().wake_driver();
    }
}

/// Drives a connection; it must be polled.
pub struct Driver {
    shared: Shared,
    clock: Timers,
    coalescer: WriteCoalescer,
}

/// Starts HTTP/2 towards an upstream. The driver must be spawned.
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
        clock: Timers::new(None, http2.keepalive_interval, timeout),
        coalescer: WriteCoalescer::default(),
    };
    (Sender(shared), driver)
}

/// A response whose body follows.
pub struct Received {
    /// Its status.
    pub status: StatusCode,
    /// Its headers.
    pub headers: Headers,
    /// Its body.
    pub body: Body,
}

/// Why there is no response.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum SendError {
    /// The stream ended before its time.
    #[error("the stream ended: {0}")]
    Lost(Lost),
    /// The request's own body failed.
    #[error("failed to read the request body")]
    Request,
}

/// A request under way.
pub struct Sending {
    stream: Option<(Handle, Option<Outgoing>)>,
}

impl Sender {
    /// Whether requests can be sent still.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.0.borrow().is_open()
    }

    /// Returns whether the upstream withholds its connection window, so that no request body can be sent. Many servers do
    /// that while a single handler is not reading its request.
    pub(crate) fn is_stalled(&self) -> bool {
        let since = self.0.borrow().exhausted_since;
        since.is_some_and(|since| since.elapsed() >= WINDOW_STALL_THRESHOLD)
    }

    /// Returns the upstream's limit of concurrent streams, or `None` before its SETTINGS have arrived.
    #[must_use]
    pub fn max_streams(&self) -> Option<u32> {
        self.0.borrow().max_streams()
    }

    /// Sends a request, with one header more that concerns this hop only. Dropping what is returned cancels it.
    ///
    /// # Errors
    /// Gives the body back where the connection takes no requests any more.
    pub fn send(
        &self,
        head: &RequestHead,
        https: bool,
        extra: Option<(&HeaderName, &HeaderValue)>,
        body: Body,
    ) -> Result<Sending, Body> {
        let (end, length) = (body.is_end_stream(), body.size_hint().exact());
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
        // Without a path of its own (RFC 9113 §8.5).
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
        Ok(Sending {
            stream: Some((handle, (!end).then(|| Outgoing::new(body)))),
        })
    }
}

impl Future for Sending {
    type Output = Result<Received, SendError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let Some((handle, outgoing)) = &mut this.stream else {
            return Poll::Pending;
        };
        if let Some(sending) = outgoing {
            match sending.poll(handle, context) {
                Poll::Ready(Err(SendBodyError::Body(_))) => {
                    this.stream = None;
                    return Poll::Ready(Err(SendError::Request));
                }
                // The response says what became of it.
                Poll::Ready(_) => *outgoing = None,
                Poll::Pending => {}
            }
        }
        match std::task::ready!(handle.poll_head(context)) {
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
                Poll::Ready(Ok(Received {
                    status,
                    headers,
                    body,
                }))
            }
        }
    }
}

impl Driver {
    /// Returns the same as [`Sender::max_streams`].
    pub(crate) fn max_streams(&self) -> Option<u32> {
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
                    // What is wrong is told, where the upstream listens still.
                    let _ = connection.poll_flush(context);
                    return Poll::Ready(());
                }
                Poll::Ready(Ok(_)) | Poll::Pending => {}
            }
            let busy = !connection.streams.is_empty();
            let clock = self.clock.poll(&mut connection, busy, context);
            if let Poll::Ready(Err(_) | Ok(Ended::TimedOut | Ended::Closed)) = clock {
                return Poll::Ready(());
            }
            if !self.coalescer.should_defer(&connection, context)
                && let Poll::Ready(Err(_)) = connection.poll_flush(context)
            {
                return Poll::Ready(());
            }
            // Nobody else has it, and nobody can send on it any more.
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
        // Who waits on it hears that nobody drives it any more.
        self.shared.borrow_mut().on_eof();
    }
}
