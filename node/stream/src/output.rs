//! Streams container logs over WebSocket, with one message per chunk.

use base64::Engine as _;
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http::header::SEC_WEBSOCKET_PROTOCOL;
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use crate::Body;
use crate::liveness::Liveness;
use crate::sessions::Sessions;
use crate::upgrade::{
    self, Transport, accept_websocket, error_response, header_values, negotiate, reject_protocol,
};
use crate::websocket::closing::{self, next_payload, send_close};

const BASE64: &str = "base64.binary.k8s.io";
const PROTOCOLS: &[&str] = &["binary.k8s.io", BASE64, ""];
/// Clients have nothing to send but pings, so their messages are discarded, and a larger one ends the connection.
const MAX_INCOMING_BYTES: usize = 4 << 10;

/// Streams container log `chunks` to a WebSocket client. Returns the HTTP upgrade response, and spawns a task in
/// `sessions` that runs until the log ends or the client disconnects.
pub fn serve_output<B>(
    mut request: Request<B>,
    chunks: mpsc::Receiver<Bytes>,
    sessions: &Sessions,
) -> Response<Body> {
    let transport = match upgrade::transport(request.headers()) {
        Ok(Transport::WebSocket) => Transport::WebSocket,
        Ok(Transport::Spdy) => {
            let message = "logs cannot be streamed over SPDY; use WebSocket or plain HTTP";
            return error_response(http::StatusCode::BAD_REQUEST, "BadRequest", message);
        }
        Err(rejection) => return rejection,
    };
    if !sessions.has_capacity() {
        return upgrade::too_many_sessions_response();
    }

    let offered: Vec<&str> = header_values(request.headers(), &SEC_WEBSOCKET_PROTOCOL).collect();
    let Some(protocol) = negotiate(&offered, PROTOCOLS) else {
        return reject_protocol(transport, &offered, PROTOCOLS);
    };
    let response = match accept_websocket(&request, protocol) {
        Ok(response) => response,
        Err(rejection) => return rejection,
    };
    let upgraded = hyper::upgrade::on(&mut request);
    sessions.spawn(async move {
        match upgraded.await {
            Ok(io) => send(TokioIo::new(io), protocol == BASE64, chunks).await,
            Err(error) => tracing::debug!(%error, "failed to upgrade a log connection"),
        }
    });
    response
}

pub(crate) async fn send<Io>(io: Io, base64: bool, mut chunks: mpsc::Receiver<Bytes>)
where
    Io: AsyncRead + AsyncWrite + Unpin,
{
    let configuration = WebSocketConfig::default()
        .read_buffer_size(MAX_INCOMING_BYTES)
        .max_frame_size(Some(MAX_INCOMING_BYTES))
        .max_message_size(Some(MAX_INCOMING_BYTES));
    let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(configuration)).await;
    let (mut sink, mut source) = (&mut socket).split();
    let writer = async move {
        // As in Kubernetes, the first message is empty.
        let mut next = Some(Bytes::new());
        while let Some(chunk) = next {
            let message = match base64 {
                true => Message::text(base64::engine::general_purpose::STANDARD.encode(&chunk)),
                false => Message::Binary(chunk),
            };
            if sink.send(message).await.is_err() {
                return;
            }
            next = chunks.recv().await;
        }
        send_close(&mut sink, CloseCode::Normal).await;
    };
    let liveness = &Liveness::default();
    let reader = async move {
        loop {
            if let Err(ending) = next_payload(&mut source, liveness).await {
                return ending;
            }
        }
    };
    let ending = closing::exchange(reader, writer, liveness).await;
    closing::finish(socket, ending).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sends_one_message_per_chunk_then_closes() {
        for (base64, first) in [(false, "alive\n"), (true, "YWxpdmUK")] {
            let (near, far) = tokio::io::duplex(1 << 16);
            let (sender, chunks) = mpsc::channel(2);
            sender.send(Bytes::from("alive\n")).await.unwrap();
            sender.send(Bytes::from("well")).await.unwrap();
            drop(sender);
            tokio::spawn(send(near, base64, chunks));
            let mut socket = WebSocketStream::from_raw_socket(far, Role::Client, None).await;
            let mut received = Vec::new();
            while let Some(Ok(message)) = socket.next().await {
                received.push(message);
            }
            assert_eq!((received.len(), received[0].is_text()), (4, base64));
            assert!(received[0].is_empty());
            assert_eq!(received[1].clone().into_data(), first);
            assert!(received[3].is_close());
        }
    }
}
