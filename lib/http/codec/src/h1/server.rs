//! HTTP/1.1 downstream connection. Requests are served sequentially: each response is written before the next request
//! is read.

use std::cell::RefCell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::LocalBoxFuture;
use http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use http::{HeaderValue, Method, StatusCode, Uri};
use http_body::Body as _;
use tokio::time::Instant;
use trireme_http_types::headers::Headers;

use super::decode::{BodyError, Decoder, Step};
use super::encode::{self, Framing};
use super::head::{self, HeadEnd, HeadError, RequestHead};
use super::transport::Transport;
use crate::body::{Body, Response};
use crate::deadline::Deadline;
use crate::graceful_shutdown::Drain;
use crate::interim::{InterimResponse, InterimSender, InterimWriter};
use crate::poll_on_wake::PollOnWake;
use crate::stream::Stream;

/// Time allowed between the first and the last byte of a request head. This timeout guards against slowloris attacks.
/// Envoy has no such timeout by default, but legitimate clients never need a minute to send a head.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum amount of pipelined data that is read ahead. The rest stays in the kernel's buffer.
const MAX_READ_AHEAD_BYTES: usize = 64 * 1024;
/// Body chunks are coalesced up to this size before they are written.
const WRITE_COALESCE_BYTES: usize = 16 * 1024;
/// How long the proxy reads and discards input after the final response before it resets the connection. Envoy calls
/// this a delayed close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes that the proxy reads and discards after its final response, before it closes the connection
/// (Envoy's delayed close).
const MAX_LINGER_BYTES: usize = 1024 * 1024;

/// A request as received from the client.
pub struct Request {
    /// Request method.
    pub method: Method,
    /// Request target.
    pub uri: Uri,
    /// Request headers.
    pub headers: Headers,
    /// Request body.
    pub body: Body,
    /// Sends interim responses to this request.
    pub interim: InterimSender,
}

/// A handler's result for one request.
pub struct Reply {
    /// The response to send.
    pub response: Response,
    /// For status 101 (Switching Protocols), what happens to the connection afterwards.
    pub upgrade: Option<Upgrade>,
    /// True if the connection must close after this response.
    pub close: bool,
}

/// A protocol upgrade that a handler has accepted.
pub struct Upgrade {
    /// Bytes of the new protocol that are sent directly after the response head.
    pub early: BytesMut,
    /// Takes over the client's connection. The returned future completes when the connection has closed.
    pub tunnel: Box<dyn FnOnce(Upgraded) -> LocalBoxFuture<'static, ()>>,
}

/// A client's connection after a protocol upgrade.
pub struct Upgraded {
    /// The connection's byte stream.
    pub io: Stream,
    /// Bytes that were received after the request.
    pub unread: BytesMut,
    /// Bytes that must be written before any others. They include the response head.
    pub unsent: Vec<u8>,
}

impl From<Response> for Reply {
    #[inline]
    fn from(response: Response) -> Self {
        Self {
            response,
            upgrade: None,
            close: false,
        }
    }
}

/// The reason that a connection ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Ended {
    /// The client or the proxy closed the connection between requests.
    Closed,
    /// A request head was rejected.
    Rejected(HeadError),
    /// The idle timeout or the head timeout expired.
    TimedOut,
    /// The connection was upgraded to another protocol, such as WebSocket, and the resulting tunnel has closed.
    Upgraded,
    /// A message could not be completed.
    Aborted,
}

struct Shared {
    transport: Transport,
    decoder: Decoder,
    expects_continue: bool,
    failed: Option<BodyError>,
    /// The sequence number of the current request. Each `Incoming` body stores the number of its own request, so the
    /// body of an earlier request cannot read the data of the current request.
    sequence: u64,
}

/// An HTTP/1.1 request body.
pub struct Incoming {
    shared: Rc<RefCell<Shared>>,
    sequence: u64,
}

impl InterimWriter for RefCell<Shared> {
    fn write_interim(&self, _stream_id: u32, response: &InterimResponse) {
        encode::interim_head(&mut self.borrow_mut().transport.output, response);
    }
}

impl Shared {
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, BodyError>>> {
        if let Some(error) = &self.failed {
            return Poll::Ready(Some(Err(error.clone())));
        }

        loop {
            match self.decoder.step(&mut self.transport.input) {
                Ok(Step::Data(data)) => return Poll::Ready(Some(Ok(data))),
                Ok(Step::End) => return Poll::Ready(None),
                Ok(Step::More) => {}
                Err(error) => return Poll::Ready(Some(Err(self.fail(error)))),
            }
            if self.transport.unsent() > 0
                && let Poll::Ready(Err(error)) = self.transport.poll_flush(context)
            {
                return Poll::Ready(Some(Err(self.fail(BodyError::Connection(error.kind())))));
            }
            match ready!(self.transport.poll_fill(context)) {
                Ok(0) => return Poll::Ready(Some(Err(self.fail(BodyError::Truncated)))),
                Ok(_) => {}
                Err(error) => {
                    return Poll::Ready(Some(Err(self.fail(BodyError::Connection(error.kind())))));
                }
            }
        }
    }

    fn fail(&mut self, error: BodyError) -> BodyError {
        self.failed = Some(error.clone());
        error
    }

    /// Returns `Ready` when the client disconnects. Detecting a disconnect requires reading from the socket, so any
    /// pipelined input is buffered, up to `MAX_READ_AHEAD_BYTES`.
    #[inline]
    fn poll_disconnected(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.transport.input.len() < MAX_READ_AHEAD_BYTES {
            match ready!(self.transport.poll_fill(context)) {
                Ok(0) | Err(_) => return Poll::Ready(()),
                Ok(_) => {}
            }
        }
        Poll::Pending
    }
}

impl Incoming {
    pub(crate) fn send_continue(&self) {
        let mut shared = self.shared.borrow_mut();
        if shared.sequence == self.sequence && std::mem::take(&mut shared.expects_continue) {
            shared
                .transport
                .output
                .extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
        }
    }

    pub(crate) fn poll_data(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, BodyError>>> {
        let mut shared = self.shared.borrow_mut();
        if shared.sequence != self.sequence {
            return Poll::Ready(Some(Err(BodyError::Cancelled)));
        }
        shared.poll_data(context)
    }

    #[inline]
    pub(crate) fn is_done(&self) -> bool {
        let shared = self.shared.borrow();
        shared.sequence != self.sequence || shared.decoder.is_done()
    }

    #[inline]
    pub(crate) fn remaining(&self) -> Option<u64> {
        self.shared.borrow().decoder.remaining()
    }
}

/// Settings for a downstream connection.
pub struct Options {
    /// Time after which a connection with no active request is closed.
    pub idle_timeout: Option<Duration>,
    /// Number of requests after which the connection is closed.
    pub max_requests: Option<u64>,
    /// Signal to drain the connection.
    pub drain: Drain,
    /// Value of the `server` header in local replies.
    pub server_name: HeaderValue,
    /// Limits for request heads.
    pub limits: head::Limits,
}

enum Next {
    Head(RequestHead),
    Ended(Ended),
}

async fn read_head(
    shared: &Rc<RefCell<Shared>>,
    deadline: &mut Deadline,
    closing: &mut (impl Future<Output = ()> + Unpin),
    options: &Options,
) -> Next {
    let mut end = HeadEnd::new(options.limits.bytes);
    let mut timed_head = false;
    deadline.set(options.idle_timeout.map(|timeout| Instant::now() + timeout));
    std::future::poll_fn(|context| {
        let mut shared = shared.borrow_mut();
        let shared = &mut *shared;
        loop {
            match end.scan(&shared.transport.input) {
                Ok(Some(length)) => {
                    let bytes = head::take(&mut shared.transport.input, length);
                    return Poll::Ready(match head::request(&bytes, &options.limits) {
                        Ok(head) => Next::Head(head),
                        Err(error) => Next::Ended(Ended::Rejected(error)),
                    });
                }
                Ok(None) => {}
                Err(error) => return Poll::Ready(Next::Ended(Ended::Rejected(error))),
            }
            let empty = shared.transport.input.is_empty();
            if !empty && !timed_head {
                timed_head = true;
                deadline.set(Some(Instant::now() + HEAD_TIMEOUT));
            }
            match shared.transport.poll_fill(context) {
                Poll::Ready(Ok(0)) if empty => return Poll::Ready(Next::Ended(Ended::Closed)),
                Poll::Ready(Ok(0) | Err(_)) => return Poll::Ready(Next::Ended(Ended::Aborted)),
                Poll::Ready(Ok(_)) => {}
                Poll::Pending => {
                    if empty {
                        shared.transport.release_buffers();
                        if Pin::new(&mut *closing).poll(context).is_ready() {
                            return Poll::Ready(Next::Ended(Ended::Closed));
                        }
                    }
                    ready!(deadline.poll(context));
                    return Poll::Ready(Next::Ended(Ended::TimedOut));
                }
            }
        }
    })
    .await
}

/// Runs the handler until it returns a reply. Returns `None` if the client disconnects or the request body fails first.
async fn run_handler<F: Future<Output = Reply>>(
    shared: &Rc<RefCell<Shared>>,
    handling: F,
) -> Option<Reply> {
    let mut handling = pin!(handling);
    std::future::poll_fn(|context| {
        if let Poll::Ready(reply) = handling.as_mut().poll(context) {
            return Poll::Ready(Some(reply));
        }
        let mut shared = shared.borrow_mut();
        if shared.failed.is_some() {
            return Poll::Ready(None);
        }
        // The handler may have queued an interim response.
        if shared.transport.unsent() > 0
            && let Poll::Ready(Err(_)) = shared.transport.poll_flush(context)
        {
            return Poll::Ready(None);
        }
        if shared.decoder.is_done() && shared.poll_disconnected(context).is_ready() {
            return Poll::Ready(None);
        }
        Poll::Pending
    })
    .await
}

enum WriteResult {
    Complete,
    Aborted,
}

async fn write_body(
    shared: &Rc<RefCell<Shared>>,
    mut framing: Framing,
    mut body: Body,
) -> WriteResult {
    let mut complete = false;
    std::future::poll_fn(|context| {
        loop {
            let waiting = shared.borrow().transport.unsent();
            if complete || waiting >= WRITE_COALESCE_BYTES {
                let flushed = shared.borrow_mut().transport.poll_flush(context);
                match flushed {
                    Poll::Ready(Ok(())) => {}
                    Poll::Ready(Err(_)) => return Poll::Ready(WriteResult::Aborted),
                    Poll::Pending if complete => {
                        // The whole response is buffered, but the client is not reading it. Drop the response body now,
                        // so that it does not keep occupying a stream on a shared upstream HTTP/2 connection.
                        body = Body::Empty;
                        return Poll::Pending;
                    }
                    Poll::Pending => {
                        return body.poll_expired(context).map(|()| WriteResult::Aborted);
                    }
                }
                if complete {
                    return Poll::Ready(WriteResult::Complete);
                }
            }
            // The `shared` `RefCell` must not be borrowed during this call. A handler may return the request body as
            // the response body, and polling a request body borrows `shared` too.
            match Pin::new(&mut body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => {
                    if let Ok(data) = frame.into_data()
                        && encode::body_chunk(
                            &mut shared.borrow_mut().transport.output,
                            &mut framing,
                            &data,
                        )
                        .is_err()
                    {
                        return Poll::Ready(WriteResult::Aborted);
                    }
                }
                Poll::Ready(None) => {
                    if encode::end(&mut shared.borrow_mut().transport.output, framing).is_err() {
                        return Poll::Ready(WriteResult::Aborted);
                    }
                    complete = true;
                }
                Poll::Ready(Some(Err(_))) => {
                    // The response cannot be completed. Resetting the connection tells the client that the response is
                    // incomplete.
                    let _ = shared.borrow_mut().transport.poll_flush(context);
                    return Poll::Ready(WriteResult::Aborted);
                }
                Poll::Pending => {
                    let mut shared = shared.borrow_mut();
                    if let Poll::Ready(Err(_)) = shared.transport.poll_flush(context) {
                        return Poll::Ready(WriteResult::Aborted);
                    }
                    if shared.decoder.is_done() && shared.poll_disconnected(context).is_ready() {
                        return Poll::Ready(WriteResult::Aborted);
                    }
                    return Poll::Pending;
                }
            }
        }
    })
    .await
}

/// Performs a delayed close: reads and discards input for a while, so that a client that is still sending can read the
/// last response. Closing a socket that has unread input would reset the connection.
async fn linger(shared: &Rc<RefCell<Shared>>) {
    let mut read = 0;
    let closing = std::future::poll_fn(|context| {
        let mut shared = shared.borrow_mut();
        if ready!(shared.transport.poll_shutdown(context)).is_err() {
            return Poll::Ready(());
        }
        loop {
            shared.transport.discard();
            match ready!(shared.transport.poll_fill(context)) {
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

/// Sends Envoy's error response for a malformed request and closes the connection.
async fn reject(shared: &Rc<RefCell<Shared>>, status: StatusCode, options: &Options) {
    let body = status.canonical_reason().unwrap_or_default();
    let mut headers = Headers::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert("date", crate::date::now());
    headers.insert("server", options.server_name.clone());
    {
        let mut shared = shared.borrow_mut();
        let output = &mut shared.transport.output;
        encode::response_head(
            output,
            status,
            &mut headers,
            &Method::GET,
            Some(body.len() as u64),
            true,
            false,
        );
        output.extend_from_slice(body.as_bytes());
    }
    linger(shared).await;
}

/// Serves one connection until it ends.
pub async fn serve<H, F>(transport: Transport, options: Options, mut handler: H) -> Ended
where
    H: FnMut(Request) -> F,
    F: Future<Output = Reply>,
{
    let shared = Rc::new(RefCell::new(Shared {
        transport,
        decoder: Decoder::length(0),
        expects_continue: false,
        failed: None,
        sequence: 0,
    }));
    let mut deadline = Deadline::new();
    let closing = pin!(options.drain.closed());
    let mut closing = PollOnWake::new(closing);
    let mut served = 0_u64;
    loop {
        let head = match read_head(&shared, &mut deadline, &mut closing, &options).await {
            Next::Head(head) => head,
            Next::Ended(ended) => {
                if let Ended::Rejected(error) = ended {
                    reject(&shared, error.status(), &options).await;
                }
                return ended;
            }
        };
        deadline.set(None);
        served += 1;

        let method = head.method.clone();
        let upgrade_requested = head.upgrade;
        let mut close = head.close;
        let http_10 = head.http_10;
        let sequence = {
            let mut shared = shared.borrow_mut();
            shared.sequence += 1;
            shared.decoder = head.body;
            shared.expects_continue = head.expects_continue;
            shared.sequence
        };
        let body = if head.body.is_done() {
            Body::Empty
        } else {
            Body::Request(Incoming {
                shared: shared.clone(),
                sequence,
            })
        };

        let request = Request {
            method: head.method,
            uri: head.uri,
            headers: head.headers,
            body,
            interim: match http_10 {
                true => InterimSender::default(),
                false => InterimSender::new(shared.clone(), 0),
            },
        };
        let Some(reply) = run_handler(&shared, handler(request)).await else {
            let malformed = matches!(shared.borrow().failed, Some(BodyError::Chunk(_)));
            if malformed {
                reject(&shared, StatusCode::BAD_REQUEST, &options).await;
            }
            return Ended::Aborted;
        };

        let Response {
            status,
            mut headers,
            body,
        } = reply.response;
        if let Some(Upgrade { early, tunnel }) = reply.upgrade.filter(|_| upgrade_requested) {
            let (io, unread, unsent) = {
                let mut shared = shared.borrow_mut();
                let protocol = headers.get(UPGRADE).cloned();
                headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
                if let Some(protocol) = protocol {
                    headers.insert(UPGRADE, protocol);
                }
                let output = &mut shared.transport.output;
                encode::response_head(output, status, &mut headers, &method, None, false, false);
                output.extend_from_slice(&early);
                let closed: Stream = Box::new(tokio::io::empty());
                let transport = std::mem::replace(
                    &mut shared.transport,
                    Transport::new(closed, BytesMut::new()),
                );
                transport.into_parts()
            };
            tunnel(Upgraded { io, unread, unsent }).await;
            // Drop the response body only after the tunnel has closed. Dropping the body marks the request as finished,
            // and an upgrade request must stay active for as long as its tunnel.
            drop(body);
            return Ended::Upgraded;
        }

        close |= reply.close
            || options.drain.is_draining()
            || options.max_requests.is_some_and(|max| served >= max)
            || !shared.borrow().decoder.is_done()
            || shared.borrow().failed.is_some();

        let framing = {
            let body_length = if body.is_end_stream() {
                Some(0)
            } else {
                body.size_hint().exact()
            };
            let output = &mut shared.borrow_mut().transport.output;
            encode::response_head(
                output,
                status,
                &mut headers,
                &method,
                body_length,
                close,
                http_10,
            )
        };
        close |= framing == Framing::UntilClose;
        if let WriteResult::Aborted = write_body(&shared, framing, body).await {
            return Ended::Aborted;
        }

        if close {
            linger(&shared).await;
            return Ended::Closed;
        }
    }
}
