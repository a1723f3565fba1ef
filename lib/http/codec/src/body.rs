//! Protocol-independent HTTP bodies and responses.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::StatusCode;
use http_body::{Frame, SizeHint};
use trireme_http_types::headers::Headers;

use crate::h1::{BodyError, client, server};
use crate::h2;
use crate::replay::Replay;

/// A response to a downstream client.
pub struct Response {
    /// Response status.
    pub status: StatusCode,
    /// Response headers.
    pub headers: Headers,
    /// Response body.
    pub body: Body,
}

impl Response {
    /// Creates a response with status 200 and no headers.
    #[must_use]
    #[inline]
    pub fn new(body: Body) -> Self {
        Self {
            status: StatusCode::OK,
            headers: Headers::new(),
            body,
        }
    }
}

/// An HTTP request or response body.
#[derive(Default)]
pub enum Body {
    /// No body.
    #[default]
    Empty,
    /// A body that is fully buffered in one chunk.
    Full(Bytes),
    /// An HTTP/1.1 request body.
    Request(server::Incoming),
    /// An HTTP/1.1 response body.
    Response(client::Incoming),
    /// An HTTP/2 request or response body.
    Stream(h2::Incoming),
    /// A request body that is buffered for retries.
    Replay(Replay),
    /// The body of a proxied response. The timeouts of the corresponding request still apply while the body is
    /// streamed.
    Timed(Pin<Box<dyn Timed>>),
    /// Any other body implementation.
    Boxed(Pin<Box<dyn http_body::Body<Data = Bytes, Error = BodyError>>>),
}

/// An HTTP body that can be aborted by a timeout. Timeouts must also fire while the receiving peer is not accepting
/// data. Nothing polls the body for frames during such a stall, so this trait adds a separate poll method for the
/// timeouts.
pub trait Timed: http_body::Body<Data = Bytes, Error = BodyError> {
    /// Returns `Ready` when a timeout has aborted the body.
    fn poll_expired(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()>;
}

impl Body {
    /// Queues a 100 response if the client waits for one before it sends this body. Call this only before the final
    /// response, and poll the body afterwards.
    #[inline]
    pub fn send_continue(&self) {
        match self {
            Self::Request(body) => body.send_continue(),
            Self::Stream(body) => body.send_continue(),
            Self::Replay(body) => body.recorder.send_continue(),
            _ => {}
        }
    }

    /// Returns `Ready` when a timeout has aborted the body. The code that writes the body to a connection calls this
    /// method while it waits for the peer to accept more data.
    #[inline]
    pub fn poll_expired(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::Timed(body) => body.as_mut().poll_expired(context),
            _ => Poll::Pending,
        }
    }

    /// Returns true if the sender has delivered the whole body, even if part of it is still unread.
    #[must_use]
    #[inline]
    pub fn is_received(&self) -> bool {
        match self {
            Self::Stream(body) => body.is_received(),
            other => http_body::Body::is_end_stream(other),
        }
    }

    /// Creates a fully buffered body.
    pub fn text(text: impl Into<Bytes>) -> Self {
        let text = text.into();
        if text.is_empty() {
            Self::Empty
        } else {
            Self::Full(text)
        }
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut *self {
            Self::Empty => Poll::Ready(None),
            Self::Full(data) => {
                let data = std::mem::take(data);
                *self = Self::Empty;
                Poll::Ready(Some(Ok(Frame::data(data))))
            }
            Self::Request(body) => body
                .poll_data(context)
                .map(|data| data.map(|data| data.map(Frame::data))),
            Self::Response(body) => body
                .poll_data(context)
                .map(|data| data.map(|data| data.map(Frame::data))),
            Self::Stream(body) => body.poll_frame(context),
            Self::Replay(body) => Pin::new(body).poll_frame(context),
            Self::Timed(body) => body.as_mut().poll_frame(context),
            Self::Boxed(body) => body.as_mut().poll_frame(context),
        }
    }

    #[inline]
    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Full(_) => false,
            Self::Request(body) => body.is_done(),
            Self::Response(body) => body.is_done(),
            Self::Stream(body) => body.is_done(),
            Self::Replay(body) => body.is_end_stream(),
            Self::Timed(body) => body.is_end_stream(),
            Self::Boxed(body) => body.is_end_stream(),
        }
    }

    #[inline]
    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Full(data) => SizeHint::with_exact(data.len() as u64),
            Self::Request(body) => body
                .remaining()
                .map_or_else(SizeHint::new, SizeHint::with_exact),
            Self::Response(body) => body
                .remaining()
                .map_or_else(SizeHint::new, SizeHint::with_exact),
            Self::Stream(body) => body
                .remaining()
                .map_or_else(SizeHint::new, SizeHint::with_exact),
            Self::Replay(body) => body.size_hint(),
            Self::Timed(body) => body.size_hint(),
            Self::Boxed(body) => body.size_hint(),
        }
    }
}
