//! A minimal streaming gRPC client. It is built on the HTTP/2 client of `trireme-http-codec`, so that it works over
//! any [`Net`](crate::net::Net).

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::header::{AUTHORIZATION, CONTENT_TYPE, TE};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method};
use http_body::{Body as _, Frame};
use prost::Message;
use thiserror::Error;
use tokio::sync::mpsc;
use trireme_http_codec::h1::BodyError;
use trireme_http_codec::{Body, h2};
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;

/// Maximum size of a received message. A response with all clusters of a large mesh is a few MiB.
const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum number of queued outgoing messages: one ACK per resource type, plus subscriptions.
const MAX_OUTGOING: usize = 64;
/// Request header that tells a control plane server to keep the xDS stream open when the server loses quorum. The
/// server does not need to close the stream to force a failover. The proxy switches by itself once it finds another
/// server that has quorum.
const CLIENT_FAILOVER: HeaderName = HeaderName::from_static("trireme-client-failover");
/// Size of the prefix of a gRPC message: the compression flag and the length.
pub const PREFIX_BYTES: usize = 5;

/// The reason that a gRPC stream ended.
#[derive(Debug, Error)]
pub enum StreamError {
    /// The HTTP/2 connection or stream failed.
    #[error("{0}")]
    Http(String),
    /// The server returned a non-2xx HTTP status.
    #[error("HTTP status {0}")]
    Status(u16),
    /// The server returned a gRPC error status.
    #[error("gRPC status {code}: {message}")]
    Grpc {
        /// The `grpc-status` value.
        code: String,
        /// The `grpc-message` value.
        message: String,
    },
    /// A message is compressed, too large or malformed.
    #[error("{0}")]
    Message(String),
    /// The server ended the stream.
    #[error("the server ended the stream")]
    Ended,
}

/// Encodes a message with the gRPC length prefix.
pub fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Encoding cannot fail, because the buffer grows as needed.
    let _ = message.encode(&mut bytes);
    bytes.freeze()
}

/// A body that streams the messages received from a channel.
pub struct Outgoing(pub mpsc::Receiver<Bytes>);

impl http_body::Body for Outgoing {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.0
            .poll_recv(context)
            .map(|message| message.map(|message| Ok(Frame::data(message))))
    }
}

/// The sending half of a gRPC stream.
#[derive(Clone)]
pub struct Requests(mpsc::Sender<Bytes>);

impl Requests {
    /// Sends a message.
    ///
    /// # Errors
    /// Fails if the stream has ended.
    pub async fn send<M: Message>(&self, message: &M) -> Result<(), StreamError> {
        self.0
            .send(framed(message))
            .await
            .map_err(|_| StreamError::Ended)
    }
}

/// The receiving half of a gRPC stream.
pub struct Responses {
    body: Body,
    buffer: BytesMut,
}

fn status(headers: &Headers) -> Option<StreamError> {
    let text = |name: &str| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
            .to_owned()
    };
    let code = text("grpc-status");
    match code.as_str() {
        "" => None,
        "0" => Some(StreamError::Ended),
        _ => Some(StreamError::Grpc {
            code,
            message: text("grpc-message"),
        }),
    }
}

impl Responses {
    /// Receives the next message.
    ///
    /// # Errors
    /// Fails if the stream has ended or failed.
    pub async fn next<M: Message + Default>(&mut self) -> Result<M, StreamError> {
        loop {
            if let Some(message) = self.take_message()? {
                return M::decode(message).map_err(|error| StreamError::Message(error.to_string()));
            }
            let frame =
                std::future::poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await;
            match frame {
                None => return Err(StreamError::Ended),
                Some(Err(error)) => return Err(StreamError::Http(error.to_string())),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.buffer.extend_from_slice(&data),
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        return Err(status(&(&trailers).into()).unwrap_or(StreamError::Ended));
                    }
                },
            }
        }
    }

    fn take_message(&mut self) -> Result<Option<Bytes>, StreamError> {
        if self.buffer.len() < PREFIX_BYTES {
            return Ok(None);
        }
        if self.buffer[0] != 0 {
            return Err(StreamError::Message(
                "received a compressed message, but compression was not negotiated".into(),
            ));
        }
        let length = u32::from_be_bytes([
            self.buffer[1],
            self.buffer[2],
            self.buffer[3],
            self.buffer[4],
        ]);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length > MAX_MESSAGE_BYTES {
            return Err(StreamError::Message(format!(
                "a message of {length} bytes exceeds the size limit"
            )));
        }
        if self.buffer.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

/// Opens a bidirectional stream and waits for the server to accept it.
///
/// # Errors
/// Fails if the server does not accept the call.
pub async fn open(
    sender: &h2::Sender,
    https: bool,
    authority: &str,
    path: &str,
    token: Option<&str>,
    first: &impl Message,
) -> Result<(Requests, Responses), StreamError> {
    let (tx, rx) = mpsc::channel(MAX_OUTGOING);
    let requests = Requests(tx);
    requests.send(first).await?;
    let responses = start(sender, https, authority, path, token, rx).await?;
    Ok((requests, responses))
}

/// Opens an unauthenticated server-streaming call: one request, then any number of responses.
///
/// # Errors
/// Fails if the server does not accept the call.
pub async fn subscribe(
    sender: &h2::Sender,
    https: bool,
    authority: &str,
    path: &str,
    request: &impl Message,
) -> Result<Responses, StreamError> {
    let (tx, rx) = mpsc::channel(1);
    // The server responds only after the request body has ended. Dropping `requests` ends the body.
    let requests = Requests(tx);
    requests.send(request).await?;
    drop(requests);
    start(sender, https, authority, path, None, rx).await
}

async fn start(
    sender: &h2::Sender,
    https: bool,
    authority: &str,
    path: &str,
    token: Option<&str>,
    rx: mpsc::Receiver<Bytes>,
) -> Result<Responses, StreamError> {
    let http = |message: &str| StreamError::Http(message.to_owned());
    let mut headers = Headers::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers.insert(CLIENT_FAILOVER, HeaderValue::from_static("true"));
    if let Some(token) = token {
        let mut value = HeaderValue::from_str(&format!("Bearer {token}"))
            .map_err(|_| StreamError::Message("the token is not a valid header value".into()))?;
        value.set_sensitive(true);
        headers.insert(AUTHORIZATION, value);
    }

    let head = RequestHead {
        method: Method::POST,
        https,
        authority: HeaderValue::from_str(authority)
            .map_err(|_| http("the server's name is not a valid header value"))?,
        path: PathAndQuery::try_from(path).map_err(|error| http(&error.to_string()))?,
        headers,
    };
    let response = sender
        .send(&head, https, None, Body::Boxed(Box::pin(Outgoing(rx))))
        .map_err(|_| http("the connection is closed"))?
        .await
        .map_err(|error| http(&error.to_string()))?;
    if !response.status.is_success() {
        return Err(StreamError::Status(response.status.as_u16()));
    }
    if let Some(error) = status(&response.headers) {
        return Err(error);
    }

    Ok(Responses {
        body: response.body,
        buffer: BytesMut::new(),
    })
}
