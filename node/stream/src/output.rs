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
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};

use crate::Body;
use crate::sessions::Sessions;
use crate::upgrade::{
    self, Transport, accept_websocket, error_response, header_values, negotiate, reject_protocol,
};

const BASE64: &str = "base64.binary.k8s.io";
const PROTOCOLS: &[&str] = &["binary.k8s.io", BASE64, ""];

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
    let response = match accept_websocket(request.headers(), protocol) {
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

async fn send<Io>(io: Io, base64: bool, mut chunks: mpsc::Receiver<Bytes>)
where
    Io: AsyncRead + AsyncWrite + Unpin,
{
    let socket = WebSocketStream::from_raw_socket(io, Role::Server, None).await;
    let (mut sink, mut source) = socket.split();
    let writing = async {
        while let Some(chunk) = chunks.recv().await {
            let message = match base64 {
                true => Message::text(base64::engine::general_purpose::STANDARD.encode(&chunk)),
                false => Message::Binary(chunk),
            };
            if sink.send(message).await.is_err() {
                return;
            }
        }
        let frame = CloseFrame {
            code: CloseCode::Normal,
            reason: "".into(),
        };
        let _ = sink.send(Message::Close(Some(frame))).await;
    };
    // Read from the client only to detect that it has disconnected.
    let disconnected = async { while let Some(Ok(_)) = source.next().await {} };
    tokio::select! {
        () = writing => {}
        () = disconnected => {}
    }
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
            assert_eq!((received.len(), received[0].is_text()), (3, base64));
            assert_eq!(received[0].clone().into_data(), first);
            assert!(received[2].is_close());
        }
    }
}
