//! Serves watches and pod logs over WebSocket (RFC 6455), as the fabric8 client and browsers request them.
//!
//! The handlers produce their usual streamed response, and mark it with its [`Framing`]. The connection then upgrades, and
//! relays the response's body as messages.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{SinkExt as _, StreamExt as _};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};
use trireme_model::status::Status;

use crate::request::respond::{self, Body};

const VERSION: &str = "13";
const KEY_BYTES: usize = 16;
const BINARY_PROTOCOL: &str = "binary.k8s.io";
const BASE64_PROTOCOL: &str = "base64.binary.k8s.io";
/// The Kubernetes WebSocket subprotocol prefix that carries a bearer token.
pub(crate) const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";
/// The size of the length that precedes each event of a protobuf watch.
const LENGTH_BYTES: usize = size_of::<u32>();
/// Clients have nothing to send but pings, so their messages are discarded, and a larger one ends the connection.
const MAX_INCOMING_BYTES: usize = 4 << 10;
/// How long the client has to confirm the end of the stream. Closing the socket earlier could discard unread messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// A response extension that allows the upgrade, and says how the body is divided into messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    /// One text message for each watch event.
    JsonLines,
    /// One binary message for each watch event, without its length.
    Protobuf,
    /// Binary messages of any size.
    Log,
    /// Text messages in base64, if the client of a log selects that subprotocol.
    Base64Log,
}

impl Framing {
    /// Removes the first message from `buffer`, if it is complete.
    fn take_message(self, buffer: &mut BytesMut) -> Option<Message> {
        if buffer.is_empty() {
            return None;
        }
        match self {
            Framing::JsonLines => {
                let end = buffer.iter().position(|byte| *byte == b'\n')?;
                let line = buffer.split_to(end + 1);
                Some(Message::text(String::from_utf8_lossy(&line).into_owned()))
            }
            Framing::Protobuf => {
                let length = u32::from_be_bytes(*buffer.first_chunk()?) as usize;
                if buffer.len() < LENGTH_BYTES + length {
                    return None;
                }
                buffer.advance(LENGTH_BYTES);
                Some(Message::Binary(buffer.split_to(length).freeze()))
            }
            Framing::Log => Some(Message::Binary(buffer.split().freeze())),
            Framing::Base64Log => Some(Message::text(STANDARD.encode(buffer.split()))),
        }
    }

    /// Returns the empty message with which Kubernetes starts a log.
    fn first_message(self) -> Option<Message> {
        match self {
            Framing::JsonLines | Framing::Protobuf => None,
            Framing::Log => Some(Message::Binary(Bytes::new())),
            Framing::Base64Log => Some(Message::text("")),
        }
    }
}

/// A client's request to upgrade its connection to a WebSocket.
pub(crate) struct Handshake {
    upgrade: OnUpgrade,
    headers: HeaderMap,
}

impl Handshake {
    pub fn of<B>(request: &Request<B>) -> Option<Handshake> {
        let headers = request.headers();
        let has = |name, expected: &str| {
            list_items(headers, name).any(|item| item.eq_ignore_ascii_case(expected))
        };
        let is_requested = request.method() == Method::GET
            && has(header::UPGRADE, "websocket")
            && has(header::CONNECTION, "upgrade");
        if !is_requested {
            return None;
        }
        Some(Handshake {
            upgrade: request.extensions().get::<OnUpgrade>()?.clone(),
            headers: headers.clone(),
        })
    }

    /// Turns a response with a [`Framing`] into an upgrade, and returns the session that sends its body. Other responses
    /// keep their status and body.
    pub fn complete(self, mut response: Response<Body>) -> (Response<Body>, Option<Session>) {
        let Some(framing) = response.extensions().get::<Framing>().copied() else {
            // A node may have rejected the handshake of an exec, attach or port-forward request.
            if response.status() == StatusCode::BAD_REQUEST {
                advertise_version(&mut response);
            }
            return (response, None);
        };
        let (mut head, body) = response.into_parts();
        match self.negotiate(framing, &mut head.headers) {
            Ok(framing) => {
                head.status = StatusCode::SWITCHING_PROTOCOLS;
                let session = Session {
                    upgrade: self.upgrade,
                    body,
                    framing,
                };
                (Response::from_parts(head, respond::empty()), Some(session))
            }
            Err(status) => {
                let mut rejection = respond::failure(&status);
                advertise_version(&mut rejection);
                (rejection, None)
            }
        }
    }

    /// Adds the headers that accept the upgrade to `response`, and returns the framing of the selected subprotocol.
    fn negotiate(&self, framing: Framing, response: &mut HeaderMap) -> Result<Framing, Status> {
        if !list_items(&self.headers, header::SEC_WEBSOCKET_VERSION).eq([VERSION]) {
            return Err(Status::bad_request("Sec-WebSocket-Version must be 13"));
        }
        let key = list_items(&self.headers, header::SEC_WEBSOCKET_KEY)
            .find(|key| {
                STANDARD
                    .decode(key)
                    .is_ok_and(|nonce| nonce.len() == KEY_BYTES)
            })
            .ok_or_else(|| {
                Status::bad_request("Sec-WebSocket-Key is missing or not 16 bytes in base64")
            })?;
        let protocol = self.select_protocol(framing)?;

        let accept = derive_accept_key(key.as_bytes());
        for (name, value) in [
            (header::CONNECTION, Some("Upgrade")),
            (header::UPGRADE, Some("websocket")),
            (header::SEC_WEBSOCKET_ACCEPT, Some(accept.as_str())),
            (header::SEC_WEBSOCKET_PROTOCOL, protocol),
        ] {
            if let Some(Ok(value)) = value.map(HeaderValue::from_str) {
                response.insert(name, value);
            }
        }
        Ok(match (framing, protocol) {
            (Framing::Log, Some(BASE64_PROTOCOL)) => Framing::Base64Log,
            _ => framing,
        })
    }

    /// A watch has no subprotocol, but confirms any, because a browser must offer one in order to send its token.
    /// The token itself is never selected, because the response would then contain it.
    fn select_protocol(&self, framing: Framing) -> Result<Option<&str>, Status> {
        let offered: Vec<&str> = list_items(&self.headers, header::SEC_WEBSOCKET_PROTOCOL)
            .filter(|protocol| !protocol.starts_with(TOKEN_PROTOCOL))
            .collect();
        if framing != Framing::Log || offered.is_empty() {
            return Ok(offered.first().copied());
        }
        let mut offered = offered.into_iter();
        match offered.find(|protocol| [BINARY_PROTOCOL, BASE64_PROTOCOL].contains(protocol)) {
            Some(protocol) => Ok(Some(protocol)),
            None => Err(Status::bad_request(format!(
                "logs support only the WebSocket subprotocols {BINARY_PROTOCOL} and {BASE64_PROTOCOL}"
            ))),
        }
    }
}

/// Adds the header that RFC 6455 requires when a client's version is rejected.
fn advertise_version(rejection: &mut Response<Body>) {
    let version = HeaderValue::from_static(VERSION);
    rejection
        .headers_mut()
        .insert(header::SEC_WEBSOCKET_VERSION, version);
}

/// Returns the comma-separated values of all headers named `name`.
fn list_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter();
    values
        .flat_map(|value| value.to_str().unwrap_or_default().split(','))
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// An accepted upgrade. It can start once the HTTP connection has sent the response.
pub(crate) struct Session {
    upgrade: OnUpgrade,
    body: Body,
    framing: Framing,
}

impl Session {
    /// Sends the body until it ends, the client leaves, or `shutdown` completes.
    pub fn run(self, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, ()> {
        Box::pin(self.serve(shutdown))
    }

    async fn serve(self, shutdown: BoxFuture<'_, ()>) {
        let Ok(stream) = self.upgrade.await else {
            return;
        };
        let configuration = WebSocketConfig::default()
            .read_buffer_size(MAX_INCOMING_BYTES)
            .max_frame_size(Some(MAX_INCOMING_BYTES))
            .max_message_size(Some(MAX_INCOMING_BYTES));
        let mut socket =
            Socket::from_raw_socket(TokioIo::new(stream), Role::Server, Some(configuration)).await;

        let code = tokio::select! {
            relayed = relay(self.body, self.framing, &mut socket) => match relayed {
                Ok(code) => code,
                Err(error) => match violation_code(&error) {
                    Some(code) => code,
                    None => return tracing::debug!(%error, "a WebSocket closed with an error"),
                },
            },
            () = shutdown => CloseCode::Away,
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close(socket, code)).await;
    }
}

/// Returns the code with which the socket must be closed. A body that fails must not look like a complete one.
async fn relay(
    mut body: Body,
    framing: Framing,
    socket: &mut Socket,
) -> Result<CloseCode, tungstenite::Error> {
    if let Some(message) = framing.first_message() {
        socket.send(message).await?;
    }
    let mut buffer = BytesMut::new();
    loop {
        // Reading also responds to pings.
        let frame = tokio::select! {
            frame = body.frame() => frame,
            incoming = socket.next() => match incoming.transpose()? {
                None | Some(Message::Close(_)) => return Ok(CloseCode::Normal),
                Some(_) => continue,
            },
        };
        match frame {
            None => return Ok(CloseCode::Normal),
            Some(Err(_)) => return Ok(CloseCode::Error),
            Some(Ok(frame)) => buffer.extend_from_slice(&frame.into_data().unwrap_or_default()),
        }

        while let Some(message) = framing.take_message(&mut buffer) {
            socket.feed(message).await?;
        }
        socket.flush().await?;
    }
}

/// Returns the close code for an error that the client caused by violating the protocol.
fn violation_code(error: &tungstenite::Error) -> Option<CloseCode> {
    match error {
        tungstenite::Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => None,
        tungstenite::Error::Protocol(_) => Some(CloseCode::Protocol),
        tungstenite::Error::Utf8(_) => Some(CloseCode::Invalid),
        tungstenite::Error::Capacity(_) => Some(CloseCode::Size),
        _ => None,
    }
}

async fn close(mut socket: Socket, code: CloseCode) {
    let reason = Default::default();
    let _ = socket.close(Some(CloseFrame { code, reason })).await;
    while let Some(Ok(_)) = socket.next().await {}
    let stream = socket.get_mut();
    let _ = tokio::io::AsyncWriteExt::shutdown(stream).await;
    // Closing a socket that has unread data resets the connection, which can discard the close frame.
    let _ = tokio::io::copy(stream, &mut tokio::io::sink()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_not_selected_as_the_subprotocol() {
        let offered = format!("{TOKEN_PROTOCOL}c2VjcmV0, {BINARY_PROTOCOL}");
        let mut headers = HeaderMap::new();
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, offered.parse().unwrap());
        let upgrade = hyper::upgrade::on(Request::new(()));
        let handshake = Handshake { upgrade, headers };

        let selected = handshake.select_protocol(Framing::JsonLines).unwrap();
        assert_eq!(selected, Some(BINARY_PROTOCOL));
    }

    #[test]
    fn each_event_is_one_message_however_the_body_is_divided() {
        let json = [Message::text("{\"é\":1}\n"), Message::text("{}\n")];
        let protobuf = [Message::binary(&b"a\n"[..]), Message::binary(&b"b"[..])];
        for (framing, body, expected) in [
            (Framing::JsonLines, "{\"é\":1}\n{}\n", json),
            (Framing::Protobuf, "\0\0\0\x02a\n\0\0\0\x01b", protobuf),
        ] {
            for size in 1..=body.len() {
                let mut buffer = BytesMut::new();
                let mut messages = Vec::new();
                for chunk in body.as_bytes().chunks(size) {
                    buffer.extend_from_slice(chunk);
                    messages.extend(std::iter::from_fn(|| framing.take_message(&mut buffer)));
                }
                assert_eq!(messages, expected, "chunks of {size}");
            }
        }
    }
}
