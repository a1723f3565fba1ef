//! HTTP/2 downstream connection. One task drives the connection and all of its streams: it reads once, polls every
//! stream that is ready, and writes once.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, Stream as _};
use http::header::CONTENT_LENGTH;
use http::{HeaderValue, Method, StatusCode};
use http_body::Body as _;
use tokio::time::Instant;

use super::connection::{Connection, ConnectionError, NewRequest, Options, Role};
use super::frame::{self, Reason};
use super::message::{Request, is_connection_specific};
use super::stream::{Handle, Incoming, Outgoing, Shared};
use super::write_coalescing::WriteCoalescer;
use crate::body::{Body, Response};
use crate::deadline::Deadline;
use crate::graceful_shutdown::Drain;
use crate::h1::Transport;
use crate::interim::{InterimResponse, InterimSender, InterimWriter};
use crate::poll_on_wake::PollOnWake;

/// Maximum number of reads per poll, so that other tasks on the worker are not starved.
const MAX_READS_PER_POLL: u32 = 4;
/// How long the proxy reads and discards input after sending GOAWAY, before it resets the connection. Envoy calls this
/// a delayed close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes that the proxy reads and discards after sending GOAWAY, before it closes the connection.
const MAX_LINGER_BYTES: usize = 1024 * 1024;

/// Settings for a downstream connection.
pub struct ServerConfig {
    /// HTTP/2 protocol settings and limits.
    pub options: Options,
    /// Time after which a connection with no streams is closed.
    pub idle_timeout: Option<Duration>,
    /// Time without data from the client after which a keepalive PING is sent.
    pub keepalive_interval: Option<Duration>,
    /// Timeout for the PING acknowledgement.
    pub keepalive_timeout: Duration,
    /// Signal to drain the connection.
    pub drain: Drain,
    /// A flag that the server sets while it drops a request's handler because the client reset the stream. The
    /// handler's `Drop` code reads it to distinguish a stream reset from a lost connection.
    pub resetting: Rc<Cell<bool>>,
}

/// The reason that a connection ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The client closed the connection, or the proxy closed it after all streams had finished.
    Closed,
    /// The idle timeout expired.
    TimedOut,
}

impl InterimWriter for RefCell<Connection> {
    fn write_interim(&self, stream_id: u32, response: &InterimResponse) {
        let connection = &mut *self.borrow_mut();
        let stream = connection.streams.get(&stream_id);
        if stream.is_none_or(|stream| stream.lost.is_some()) {
            return;
        }

        let output = &mut connection.transport.output;
        let at = frame::begin_headers(output);
        connection.encoder.begin(output);
        connection.encoder.status(output, response.status);
        for (name, value) in &response.headers {
            if !is_connection_specific(name) && name != CONTENT_LENGTH {
                connection.encoder.header(output, name, value);
            }
        }
        frame::finish_headers(output, at, stream_id, false);
        connection.wake_driver();
    }
}

/// Serves one request, up to the last byte of its response.
async fn serve_stream(
    mut handle: Handle,
    method: Method,
    resetting: &Cell<bool>,
    handling: impl Future<Output = Response>,
) {
    let response = {
        let mut handling = pin!(handling);
        std::future::poll_fn(|context| {
            if handle.poll_lost(context).is_ready() {
                resetting.set(handle.was_reset());
                return Poll::Ready(None);
            }
            handling.as_mut().poll(context).map(Some)
        })
        .await
    };
    resetting.set(false);

    let Some(response) = response else { return };
    let Response {
        status,
        headers,
        body,
    } = response;
    let bodiless = method == Method::HEAD
        || status == StatusCode::NO_CONTENT
        || status == StatusCode::NOT_MODIFIED;
    let end = bodiless || body.is_end_stream();

    // Read the body's size hint before borrowing the connection. The body may belong to the same connection, in which
    // case `size_hint` borrows the connection too.
    let length = body.size_hint().exact();
    {
        let mut connection = handle.connection.borrow_mut();
        let connection = &mut *connection;
        let Some(stream) = connection
            .streams
            .get_mut(&handle.stream_id)
            .filter(|stream| stream.lost.is_none())
        else {
            return;
        };
        stream.response_started = true;
        stream.sent = end;
        let output = &mut connection.transport.output;
        let at = frame::begin_headers(output);
        connection.encoder.begin(output);
        connection.encoder.status(output, status);
        for (name, value) in &headers {
            let is_forbidden = status == StatusCode::NO_CONTENT && name == CONTENT_LENGTH;
            if !is_connection_specific(name) && !is_forbidden {
                connection.encoder.header(output, name, value);
            }
        }
        if !bodiless
            && let Some(length) = length
            && !headers.contains_key(CONTENT_LENGTH)
        {
            let length = HeaderValue::from(length);
            connection.encoder.header(output, &CONTENT_LENGTH, &length);
        }
        frame::finish_headers(output, at, handle.stream_id, end);
        connection.wake_driver();
    }
    drop(headers);
    if end {
        return;
    }

    let mut outgoing = Outgoing::new(body);
    let sent = std::future::poll_fn(|context| outgoing.poll(&handle, context)).await;
    if sent.is_err() {
        // The response cannot be completed, so reset the stream.
        handle.abort_reason = Reason::INTERNAL_ERROR;
        resetting.set(handle.was_reset());
        drop(outgoing);
        resetting.set(false);
    }
}

/// Idle and keepalive timers of a connection.
pub(super) struct Timers {
    idle: Deadline,
    idle_timeout: Option<Duration>,
    was_busy: bool,
    keepalive: Deadline,
    interval: Option<Duration>,
    timeout: Duration,
    ping_pending: bool,
}

impl Timers {
    pub(super) fn new(
        idle_timeout: Option<Duration>,
        interval: Option<Duration>,
        timeout: Duration,
    ) -> Self {
        let now = Instant::now();
        let mut timers = Self {
            idle: Deadline::new(),
            idle_timeout,
            was_busy: false,
            keepalive: Deadline::new(),
            interval,
            timeout,
            ping_pending: false,
        };
        timers.idle.set(idle_timeout.map(|timeout| now + timeout));
        timers
            .keepalive
            .set(interval.map(|interval| now + interval));
        timers
    }

    /// Runs the timers. Returns `Ready` with the result when one of them ends the connection.
    pub(super) fn poll(
        &mut self,
        connection: &mut Connection,
        busy: bool,
        context: &mut Context<'_>,
    ) -> Poll<Result<Ended, ConnectionError>> {
        if let Some(interval) = self.interval {
            if connection.had_input() {
                self.ping_pending &= !connection.ping_acked();
                if !self.ping_pending {
                    self.keepalive.set(Some(Instant::now() + interval));
                }
            }
            while self.keepalive.poll(context).is_ready() {
                if self.ping_pending {
                    return Poll::Ready(Err(connection.fail(ConnectionError::PingTimeout)));
                }
                self.ping_pending = true;
                connection.ping();
                connection.wake_driver();
                self.keepalive.set(Some(Instant::now() + self.timeout));
            }
        }

        let Some(timeout) = self.idle_timeout else {
            return Poll::Pending;
        };
        if std::mem::replace(&mut self.was_busy, busy) && !busy {
            self.idle.set(Some(Instant::now() + timeout));
        }

        while self.idle.poll(context).is_ready() {
            if !busy {
                return Poll::Ready(Ok(Ended::TimedOut));
            }
            self.idle.set(Some(Instant::now() + timeout));
        }
        Poll::Pending
    }
}

/// Serves one connection until it ends. Draining sends GOAWAY and lets open streams finish.
///
/// # Errors
/// Returns the error that failed the connection.
pub async fn serve<H, F>(
    transport: Transport,
    config: ServerConfig,
    handler: H,
) -> Result<Ended, ConnectionError>
where
    H: Fn(Request, Body, InterimSender) -> F,
    F: Future<Output = Response>,
{
    let shared: Shared = Rc::new(RefCell::new(Connection::new(
        transport,
        Role::Server,
        config.options,
    )));
    let ended = serve_streams(&shared, &config, handler).await;
    let graceful = match ended {
        Ok(_) => true,
        // Give the client a chance to read the GOAWAY that reports its protocol error.
        Err(error) => matches!(error, ConnectionError::Protocol(..)),
    };
    if graceful {
        linger(&shared).await;
    }
    ended
}

async fn serve_streams<H, F>(
    shared: &Shared,
    config: &ServerConfig,
    handler: H,
) -> Result<Ended, ConnectionError>
where
    H: Fn(Request, Body, InterimSender) -> F,
    F: Future<Output = Response>,
{
    let begin = |new_requests: NewRequest| {
        let handle = Handle {
            connection: shared.clone(),
            stream_id: new_requests.stream,
            abort_reason: Reason::CANCEL,
        };
        let body = if new_requests.ended {
            Body::Empty
        } else {
            Body::Stream(Incoming::for_request(shared, new_requests.stream))
        };
        let interim = InterimSender::new(shared.clone(), new_requests.stream);
        let method = new_requests.request.method.clone();
        let handling = handler(new_requests.request, body, interim);
        serve_stream(handle, method, &config.resetting, handling)
    };

    let mut timers = Timers::new(
        config.idle_timeout,
        config.keepalive_interval,
        config.keepalive_timeout,
    );
    let mut coalescer = WriteCoalescer::default();
    let mut streams = FuturesUnordered::new();
    let mut new_requests = Vec::new();
    let drain_started = pin!(config.drain.started());
    let mut drain_started = PollOnWake::new(drain_started);
    let mut draining = false;

    // Protocol detection may already have read the client's first bytes.
    let mut initial_result = shared.borrow_mut().process_input();
    std::future::poll_fn(|context| {
        shared.borrow_mut().driving(Some(context));
        coalescer.begin_poll();
        let mut reads = 0;
        let result = loop {
            let mut connection = shared.borrow_mut();
            let paused = connection.is_read_paused();
            let read = connection.poll_read(context);
            match read {
                _ if initial_result.is_err() => {
                    break Poll::Ready(initial_result.map(|()| Ended::Closed));
                }
                Poll::Ready(Ok(0)) => break Poll::Ready(Ok(Ended::Closed)),
                Poll::Ready(Err(error)) => break Poll::Ready(Err(error)),
                Poll::Ready(Ok(_)) | Poll::Pending => {}
            }
            connection.take_requests(&mut new_requests);
            drop(connection);
            for one in new_requests.drain(..) {
                streams.push(begin(one));
            }
            let mut pinned = Pin::new(&mut streams);
            while let Poll::Ready(Some(())) = pinned.as_mut().poll_next(context) {}
            let mut connection = shared.borrow_mut();
            if !draining && Pin::new(&mut drain_started).poll(context).is_ready() {
                draining = true;
                connection.start_drain();
            }
            if draining && connection.ping_acked() {
                connection.send_final_goaway();
            }
            if let Poll::Ready(result) = timers.poll(&mut connection, !streams.is_empty(), context)
            {
                if result.is_ok() {
                    connection.start_drain();
                    connection.send_final_goaway();
                }
                break Poll::Ready(result);
            }
            if !coalescer.should_defer(&connection, context)
                && let Poll::Ready(Err(error)) = connection.poll_flush(context)
            {
                break Poll::Ready(Err(error));
            }
            if streams.is_empty() && connection.is_closing() {
                break Poll::Ready(Ok(Ended::Closed));
            }
            reads += 1;
            let more = read.is_ready() || (paused && !connection.is_read_paused());
            if !more {
                if streams.is_empty() {
                    connection.release_buffers();
                }
                break Poll::Pending;
            }
            if reads == MAX_READS_PER_POLL {
                context.waker().wake_by_ref();
                break Poll::Pending;
            }
        };
        if !coalescer.is_deferred() {
            shared.borrow_mut().driving(None);
        }
        initial_result = Ok(());
        result
    })
    .await
}

/// Performs a delayed close: reads and discards input for a while, so that a client that is still sending can read the
/// last frames. Closing a socket that has unread input would reset the connection.
async fn linger(shared: &Shared) {
    let mut read = 0;
    let closing = std::future::poll_fn(|context| {
        let transport = &mut shared.borrow_mut().transport;
        if ready!(transport.poll_shutdown(context)).is_err() {
            return Poll::Ready(());
        }
        loop {
            transport.discard();
            match ready!(transport.poll_fill(context)) {
                Ok(0) | Err(_) => return Poll::Ready(()),
                Ok(more) => read += more,
            }
            if read > MAX_LINGER_BYTES {
                return Poll::Ready(());
            }
        }
    });
    let _ = tokio::time::timeout(LINGER_TIMEOUT, closing).await;
}
