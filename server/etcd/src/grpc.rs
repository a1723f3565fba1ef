//! The gRPC protocol: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body::Frame;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::time::timeout;
use trireme_http_codec::{Body, Response};
use trireme_state::etcd::{Code, Error};

use crate::Result;
use crate::body::{http_response, next_chunk, streaming_body};
use crate::limits::{MAX_MESSAGE_BYTES, REQUEST_TIMEOUT};
use crate::message::{MessageStream, PREFIX_BYTES, UNCOMPRESSED};
use crate::method::{ROUTES, Route};
use crate::server::Server;

/// The content type of gRPC. A request may add a suffix such as `+proto`.
pub const CONTENT_TYPE: &str = "application/grpc";
const STATUS_HEADER: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE_HEADER: HeaderName = HeaderName::from_static("grpc-message");
/// The ASCII characters that are percent-encoded in `grpc-message`.
const ESCAPED_IN_MESSAGE: &AsciiSet = &CONTROLS.add(b'%');

/// Returns the route of a gRPC path, or the error for a method that is not implemented.
pub fn route(path: &str) -> Result<&'static Route> {
    let route = ROUTES.iter().find(|route| route.grpc_path == path);
    route.ok_or_else(|| {
        Error::new(
            Code::UNIMPLEMENTED,
            format!("Trireme does not serve {path:.100}"),
        )
    })
}

/// Splits a request body into its messages.
pub fn requests(server: Arc<Server>, body: Body) -> MessageStream {
    let reader = RequestReader {
        server,
        body,
        chunk: Bytes::new(),
    };
    stream::try_unfold(reader, RequestReader::next_message).boxed_local()
}

struct RequestReader {
    server: Arc<Server>,
    body: Body,
    /// The unread part of the body's current chunk.
    chunk: Bytes,
}

impl RequestReader {
    /// Returns the next message and the reader for the rest, or `None` at the end of the body.
    async fn next_message(mut self) -> Result<Option<(Bytes, Self)>> {
        if !self.fill_chunk().await? {
            return Ok(None);
        }

        let length = parse_prefix(self.read_exact(PREFIX_BYTES).await?)?;
        let message = self.read_exact(length).await?;
        self.server.calls.count_received(length);
        Ok(Some((message, self)))
    }

    /// Reads `length` bytes. They are copied only if they span several chunks.
    async fn read_exact(&mut self, length: usize) -> Result<Bytes> {
        if self.chunk.len() >= length {
            return Ok(self.chunk.split_to(length));
        }

        let reservation = self.server.limits.reserve_memory(length)?;
        let mut buffer = Vec::with_capacity(length);
        while buffer.len() < length {
            let filled = timeout(REQUEST_TIMEOUT, self.fill_chunk()).await;
            let has_data = filled.unwrap_or(Err(Error::TIMEOUT))?;
            if !has_data {
                return Err(Error::MALFORMED);
            }
            let available = self.chunk.len().min(length - buffer.len());
            buffer.put(self.chunk.split_to(available));
        }

        drop(reservation);
        self.server.limits.track_buffer(buffer)
    }

    /// Waits until the current chunk has unread data. Returns false at the end of the body.
    async fn fill_chunk(&mut self) -> Result<bool> {
        while self.chunk.is_empty() {
            let Some(chunk) = next_chunk(&mut self.body).await? else {
                return Ok(false);
            };
            self.chunk = chunk;
        }
        Ok(true)
    }
}

/// Validates the [`PREFIX_BYTES`] that precede a message, and returns the length of the message.
fn parse_prefix(mut prefix: Bytes) -> Result<usize> {
    if prefix.get_u8() != UNCOMPRESSED {
        return Err(Error::new(
            Code::UNIMPLEMENTED,
            "grpc: compressed messages are not supported",
        ));
    }

    let length = prefix.get_u32() as usize;
    if length > MAX_MESSAGE_BYTES {
        return Err(Error::new(
            Code::RESOURCE_EXHAUSTED,
            format!("grpc: received message larger than max ({length} vs. {MAX_MESSAGE_BYTES})"),
        ));
    }
    Ok(length)
}

/// Converts the result of a call to an HTTP response. The first error in the stream ends the response.
pub fn respond(result: Result<MessageStream>) -> Response {
    let messages = match result {
        Ok(messages) => messages,
        Err(error) => return trailers_only_response(&error),
    };

    // The state is `None` after the trailers.
    let frames = stream::unfold(Some(messages), |messages| async {
        let mut messages = messages?;
        Some(match messages.next().await {
            Some(Ok(message)) => (Frame::data(message), Some(messages)),
            Some(Err(error)) => (Frame::trailers(error_trailers(&error)), None),
            None => (Frame::trailers(ok_trailers()), None),
        })
    });
    http_response(StatusCode::OK, CONTENT_TYPE, streaming_body(frames))
}

/// Returns the response to a call that failed before its first message. It has the status in its headers.
fn trailers_only_response(error: &Error) -> Response {
    let mut response = http_response(StatusCode::OK, CONTENT_TYPE, Body::Empty);
    response.headers.overwrite((&error_trailers(error)).into());
    response
}

fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(STATUS_HEADER, HeaderValue::from_static("0"));
    trailers
}

fn error_trailers(error: &Error) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    trailers.insert(STATUS_HEADER, error.code.0.into());

    let message = utf8_percent_encode(&error.message, ESCAPED_IN_MESSAGE).to_string();
    if let Ok(message) = HeaderValue::try_from(message) {
        trailers.insert(MESSAGE_HEADER, message);
    }
    trailers
}
