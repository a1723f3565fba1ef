//! The gRPC framing: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use prost::Message;
use trireme_proxy::{Body, Response};
use trireme_state::etcd::{Code, Error};

use crate::connection::{next_chunk, response, streamed};
use crate::limits::{MAX_MESSAGE_BYTES, REQUEST_TIMEOUT};
use crate::{Messages, Result, Server};

pub const CONTENT_TYPE: &str = "application/grpc";
/// A compression flag and a length precede each message.
pub const PREFIX_BYTES: usize = 5;

pub fn decode<M: Message + Default>(message: Bytes) -> Result<M> {
    M::decode(message).or(Err(Error::MALFORMED))
}

/// Frames the message that consists of the fields of `head` and the encoded fields in `rest`.
pub fn frame(head: &impl Message, rest: &[u8]) -> Vec<u8> {
    let length = head.encoded_len() + rest.len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    head.encode_raw(&mut frame);
    frame.put_slice(rest);
    frame
}

struct Reader {
    server: Arc<Server>,
    body: Body,
    chunk: Bytes,
}

impl Reader {
    /// Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool> {
        while self.chunk.is_empty() {
            let Some(chunk) = next_chunk(&mut self.body).await? else {
                return Ok(false);
            };
            self.chunk = chunk;
        }
        Ok(true)
    }

    async fn take(&mut self, length: usize) -> Result<Bytes> {
        if self.chunk.len() >= length {
            return Ok(self.chunk.split_to(length));
        }
        let reserved = self.server.limits.reserve(length)?;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            if !tokio::time::timeout(REQUEST_TIMEOUT, self.fill())
                .await
                .or(Err(Error::TIMEOUT))??
            {
                return Err(Error::MALFORMED);
            }
            bytes.put(
                self.chunk
                    .split_to(self.chunk.len().min(length - bytes.len())),
            );
        }
        drop(reserved);
        self.server.limits.hold(bytes)
    }

    async fn next(mut self) -> Result<Option<(Bytes, Self)>> {
        if !self.fill().await? {
            return Ok(None);
        }
        let [0, a, b, c, d] = self.take(PREFIX_BYTES).await?[..] else {
            return Err(Error::new(
                Code::UNIMPLEMENTED,
                "grpc: compressed messages are not supported",
            ));
        };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(Error::new(
                Code::RESOURCE_EXHAUSTED,
                format!(
                    "grpc: received message larger than max ({length} vs. {MAX_MESSAGE_BYTES})"
                ),
            ));
        }
        Ok(Some((self.take(length).await?, self)))
    }
}

pub fn requests(server: Arc<Server>, body: Body) -> Messages {
    stream::try_unfold(
        Reader {
            server,
            body,
            chunk: Bytes::new(),
        },
        Reader::next,
    )
    .boxed_local()
}

fn status(error: Option<Error>) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(2);
    let name = HeaderName::from_static("grpc-status");
    let Some(error) = error else {
        headers.insert(name, HeaderValue::from_static("0"));
        return headers;
    };
    headers.insert(name, error.code.0.into());
    const ESCAPED: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b'%');
    if let Ok(message) = percent_encoding::utf8_percent_encode(&error.message, ESCAPED)
        .to_string()
        .try_into()
    {
        headers.insert("grpc-message", message);
    }
    headers
}

pub fn respond(result: Result<Messages>) -> Response {
    let messages = match result {
        Ok(messages) => messages,
        Err(error) => {
            let mut response = response(200, CONTENT_TYPE, Body::Empty);
            response.headers.overwrite((&status(Some(error))).into());
            return response;
        }
    };
    let frames = stream::unfold(Some(messages), |messages| async {
        let mut messages = messages?;
        Some(match messages.next().await {
            Some(Ok(message)) => (Frame::data(message), Some(messages)),
            end => (Frame::trailers(status(end.and_then(Result::err))), None),
        })
    });
    response(200, CONTENT_TYPE, streamed(frames))
}
