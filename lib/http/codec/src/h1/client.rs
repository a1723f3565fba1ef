//! An HTTP/1.1 upstream connection. The connection carries one request at a time and has no Tokio task of its own.
//! During a request, the task that awaits the response performs the connection's I/O. While the connection is idle, the
//! connection pool calls [`Connection::poll_idle`] to detect that the upstream has closed it.

use std::any::Any;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use http_body::Body as _;
use thiserror::Error;
use tokio::time::Instant;
use trireme_http_types::head::RequestHead;
use trireme_http_types::headers::Headers;

use super::decode::{BodyError, Decoder, Step};
use super::encode::{self, Framing};
use super::head::{self, HeadEnd, HeadError, MAX_RESPONSE_HEAD_BYTES};
use super::transport::Transport;
use crate::body::Body;
use crate::interim::InterimResponse;
use crate::stream::Stream;

/// Body chunks are coalesced up to this size before they are written.
const WRITE_COALESCE_BYTES: usize = 16 * 1024;
/// Maximum number of 1xx responses before the final response. An upstream that sends more is treated as abusive.
const MAX_INFORMATIONAL: u32 = 16;

/// The reason that a request got no response.
#[derive(Debug, Error)]
pub enum SendError {
    /// The upstream closed or reset the connection.
    #[error("the upstream closed the connection: {0}")]
    Closed(std::io::ErrorKind),
    /// The response is not valid HTTP/1.1.
    #[error("the upstream's response is malformed: {0}")]
    Protocol(#[from] HeadError),
    /// Reading the request body failed.
    #[error("failed to read the request body: {0}")]
    Request(BodyError),
}

/// A connection to an upstream.
pub struct Connection {
    transport: Transport,
    /// Time at which the connection was established.
    pub created: Instant,
    /// Number of requests sent on the connection.
    pub requests: u64,
    /// Resources held for the connection's lifetime, such as a circuit breaker permit.
    pub guard: Option<Box<dyn Any>>,
}

/// A connection pool that takes back an HTTP/1.1 connection for reuse after a response has completed.
pub trait Recycler {
    /// Returns a connection to the pool.
    fn recycle(&self, connection: Box<Connection>);
}

impl Connection {
    /// Wraps a newly established connection.
    #[must_use]
    pub fn new(io: Stream, guard: Option<Box<dyn Any>>) -> Self {
        Self {
            transport: Transport::new(io, BytesMut::new()),
            created: Instant::now(),
            requests: 0,
            guard,
        }
    }

    /// Returns `Ready` when the idle connection becomes unusable: the upstream closed it or sent unsolicited data.
    #[inline]
    pub fn poll_idle(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.transport.release_buffers();
        self.transport.poll_fill(context).map(|_| ())
    }
}

/// An upstream response.
pub struct UpstreamResponse {
    /// Response status.
    pub status: StatusCode,
    /// Response headers.
    pub headers: Headers,
    /// Response body.
    pub body: Body,
    /// For status 101 (Switching Protocols), the connection and the bytes already read from it.
    pub upgrade: Option<(Stream, BytesMut)>,
}

/// Writer for the request body.
struct Outgoing {
    body: Option<Box<Body>>,
    framing: Framing,
}

impl Outgoing {
    /// Writes the available body data until the connection accepts no more. Returns `Ready` when the whole body is
    /// written.
    fn poll(
        &mut self,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), SendError>> {
        let closed = |error: std::io::Error| SendError::Closed(error.kind());
        loop {
            if self.body.is_none() || transport.unsent() >= WRITE_COALESCE_BYTES {
                ready!(transport.poll_flush(context)).map_err(closed)?;
            }
            let Some(body) = &mut self.body else {
                return Poll::Ready(Ok(()));
            };
            match Pin::new(&mut **body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => {
                    if let Ok(data) = frame.into_data() {
                        encode::body_chunk(&mut transport.output, &mut self.framing, &data)
                            .map_err(SendError::Request)?;
                    }
                }
                Poll::Ready(None) => {
                    self.body = None;
                    encode::end(&mut transport.output, self.framing).map_err(SendError::Request)?;
                }
                Poll::Ready(Some(Err(error))) => {
                    return Poll::Ready(Err(SendError::Request(error)));
                }
                Poll::Pending => {
                    // Flush what is buffered instead of waiting for more of the body.
                    if let Poll::Ready(Err(error)) = transport.poll_flush(context) {
                        return Poll::Ready(Err(closed(error)));
                    }
                    return Poll::Pending;
                }
            }
        }
    }
}

/// An in-flight request. Resolves to the response head.
pub struct ResponseFuture {
    connection: Option<Box<Connection>>,
    outgoing: Outgoing,
    method: Method,
    end: HeadEnd,
    informational: u32,
    interim: Option<Box<InterimResponse>>,
    pool: Option<Rc<dyn Recycler>>,
}

impl ResponseFuture {
    /// Takes the first interim response that has arrived since the last call.
    #[inline]
    pub fn take_interim(&mut self) -> Option<Box<InterimResponse>> {
        self.interim.take()
    }
}

/// Sends a request, with an optional `extra` hop-by-hop header. The connection is returned to `pool` when the response
/// body completes. If the returned future or the response body is dropped before then, the connection is closed.
#[must_use]
pub fn send(
    mut connection: Box<Connection>,
    head: &RequestHead,
    extra: Option<(&HeaderName, &HeaderValue)>,
    body: Body,
    pool: Option<Rc<dyn Recycler>>,
) -> ResponseFuture {
    connection.requests += 1;
    let has_body = !body.is_end_stream();
    let length = body.size_hint().exact();
    let output = &mut connection.transport.output;
    let framing = encode::request_head(output, head, extra, length, has_body);
    let outgoing = Outgoing {
        body: has_body.then(|| Box::new(body)),
        framing,
    };
    ResponseFuture {
        connection: Some(connection),
        outgoing,
        method: head.method.clone(),
        end: HeadEnd::new(MAX_RESPONSE_HEAD_BYTES),
        informational: 0,
        interim: None,
        pool,
    }
}

impl Future for ResponseFuture {
    type Output = Result<UpstreamResponse, SendError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let Some(mut connection) = this.connection.take() else {
            return Poll::Ready(Err(SendError::Closed(std::io::ErrorKind::NotConnected)));
        };
        let transport = &mut connection.transport;
        let sent = match this.outgoing.poll(transport, context) {
            Poll::Ready(Ok(())) => true,
            Poll::Ready(Err(SendError::Request(error))) => {
                return Poll::Ready(Err(SendError::Request(error)));
            }
            // The request is not completely written, because the write failed or is blocked. Read anyway: the upstream
            // may have sent a response early or just before closing the connection.
            Poll::Ready(Err(_)) | Poll::Pending => false,
        };
        loop {
            if let Some(length) = this.end.scan(&transport.input)? {
                let bytes = head::take(&mut transport.input, length);
                let received = head::response(&bytes, &this.method)?;
                let switching = received.status == StatusCode::SWITCHING_PROTOCOLS;
                if received.status.is_informational() && !switching {
                    if let (StatusCode::CONTINUE, Some(body)) =
                        (received.status, &this.outgoing.body)
                    {
                        body.send_continue();
                        context.waker().wake_by_ref();
                    }
                    if received.status != StatusCode::CONTINUE && this.interim.is_none() {
                        this.interim = Some(Box::new(InterimResponse {
                            status: received.status,
                            headers: received.headers,
                        }));
                    }
                    this.informational += 1;
                    if this.informational > MAX_INFORMATIONAL {
                        return Poll::Ready(Err(HeadError::Malformed(
                            "too many informational responses",
                        )
                        .into()));
                    }
                    this.end = HeadEnd::new(MAX_RESPONSE_HEAD_BYTES);
                    continue;
                }
                if switching {
                    let (io, input, _) = connection.transport.into_parts();
                    return Poll::Ready(Ok(UpstreamResponse {
                        status: received.status,
                        headers: received.headers,
                        body: Body::Boxed(Box::pin(GuardBody {
                            _guard: connection.guard,
                        })),
                        upgrade: Some((io, input)),
                    }));
                }
                let mut incoming = Incoming {
                    connection: Some(connection),
                    decoder: received.body,
                    outgoing: Outgoing {
                        body: this.outgoing.body.take(),
                        framing: this.outgoing.framing,
                    },
                    sent,
                    reusable: !received.close,
                    pool: this.pool.take(),
                };
                let body = if incoming.decoder.is_done() {
                    incoming.finish();
                    Body::Empty
                } else {
                    Body::Response(incoming)
                };
                return Poll::Ready(Ok(UpstreamResponse {
                    status: received.status,
                    headers: received.headers,
                    body,
                    upgrade: None,
                }));
            }

            match transport.poll_fill(context) {
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(Err(SendError::Closed(std::io::ErrorKind::UnexpectedEof)));
                }
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(error)) => {
                    return Poll::Ready(Err(SendError::Closed(error.kind())));
                }
                Poll::Pending => {
                    this.connection = Some(connection);
                    return Poll::Pending;
                }
            }
        }
    }
}

/// An empty response body for an upgraded connection, such as a WebSocket. It only exists to keep the connection's
/// resources, such as its circuit breaker permit, alive until the tunnel ends.
struct GuardBody {
    _guard: Option<Box<dyn Any>>,
}

impl http_body::Body for GuardBody {
    type Data = Bytes;
    type Error = BodyError;

    #[inline]
    fn poll_frame(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, BodyError>>> {
        Poll::Ready(None)
    }
}

/// An HTTP/1.1 response body.
pub struct Incoming {
    connection: Option<Box<Connection>>,
    decoder: Decoder,
    outgoing: Outgoing,
    sent: bool,
    reusable: bool,
    pool: Option<Rc<dyn Recycler>>,
}

impl Incoming {
    pub(crate) fn poll_data(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, BodyError>>> {
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };
        let transport = &mut connection.transport;
        if !self.sent {
            match self.outgoing.poll(transport, context) {
                Poll::Ready(Ok(())) => self.sent = true,
                Poll::Ready(Err(SendError::Request(error))) => {
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(Err(_)) | Poll::Pending => {}
            }
        }

        loop {
            match self.decoder.step(&mut transport.input) {
                Ok(Step::Data(data)) => {
                    if self.decoder.is_done() {
                        self.finish();
                    }
                    return Poll::Ready(Some(Ok(data)));
                }
                Ok(Step::End) => {
                    self.finish();
                    return Poll::Ready(None);
                }
                Ok(Step::More) => {}
                Err(error) => return Poll::Ready(Some(Err(error))),
            }
            match ready!(transport.poll_fill(context)) {
                Ok(0) if self.decoder.ends_with_connection() => {
                    self.connection = None;
                    return Poll::Ready(None);
                }
                Ok(0) => return Poll::Ready(Some(Err(BodyError::Truncated))),
                Ok(_) => {}
                Err(error) => return Poll::Ready(Some(Err(BodyError::Connection(error.kind())))),
            }
        }
    }

    /// Completes the response. Returns the connection to its pool if the request was sent completely and no unread data
    /// is left on the connection.
    fn finish(&mut self) {
        let Some(connection) = self.connection.take() else {
            return;
        };
        let clean =
            self.sent && connection.transport.input.is_empty() && !connection.transport.ended;
        if self.reusable
            && clean
            && let Some(pool) = self.pool.take()
        {
            pool.recycle(connection);
        }
    }

    #[inline]
    pub(crate) fn is_done(&self) -> bool {
        self.connection.is_none()
    }

    #[inline]
    pub(crate) fn remaining(&self) -> Option<u64> {
        self.decoder.remaining()
    }
}
