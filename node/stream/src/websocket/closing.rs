//! The end of a WebSocket connection (RFC 6455, section 7).

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::liveness::Liveness;

/// How long the client has to receive the last frame and to close its side of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason that a client sends no more messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The client sent a close frame.
    Closed,
    /// The client violated the protocol. The server reports that with this code.
    Violation(CloseCode),
    /// The connection is broken, or the client has stopped responding.
    Lost,
}

impl From<Error> for Ending {
    fn from(error: Error) -> Ending {
        match error {
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => Ending::Lost,
            Error::Protocol(_) => Ending::Violation(CloseCode::Protocol),
            Error::Utf8(_) => Ending::Violation(CloseCode::Invalid),
            Error::Capacity(_) => Ending::Violation(CloseCode::Size),
            _ => Ending::Lost,
        }
    }
}

/// Returns the payload of the client's next text or binary message. Reading also responds to pings.
pub(crate) async fn next_payload(
    source: &mut (impl Stream<Item = Result<Message, Error>> + Unpin),
    liveness: &Liveness,
) -> Result<Bytes, Ending> {
    loop {
        let message = source.next().await.ok_or(Ending::Lost)??;
        liveness.record_activity();
        match message {
            Message::Binary(data) => return Ok(data),
            Message::Text(text) => return Ok(text.into()),
            Message::Close(_) => return Err(Ending::Closed),
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => {}
        }
    }
}

pub(crate) async fn send_close(sink: &mut (impl Sink<Message> + Unpin), code: CloseCode) {
    let reason = Default::default();
    let frame = CloseFrame { code, reason };
    let _ = sink.send(Message::Close(Some(frame))).await;
}

/// Runs both directions of a connection until the client's messages end. After `writer` has finished, the client has to
/// show that it is still reading.
pub(crate) async fn exchange(
    reader: impl Future<Output = Ending>,
    writer: impl Future<Output = ()>,
    liveness: &Liveness,
) -> Ending {
    tokio::pin!(reader);
    tokio::select! {
        ending = &mut reader => ending,
        () = writer => liveness.until_idle(reader).await.unwrap_or(Ending::Lost),
    }
}

/// Sends the close frame that `ending` requires, and closes the connection.
pub(crate) async fn finish<Io>(mut socket: WebSocketStream<Io>, ending: Ending)
where
    Io: AsyncRead + AsyncWrite + Unpin,
{
    let closing = async {
        match ending {
            // tungstenite has already queued its response to the close frame.
            Ending::Closed => drop(socket.flush().await),
            Ending::Violation(code) => send_close(&mut socket, code).await,
            Ending::Lost => return,
        }
        let io = socket.get_mut();
        let _ = io.shutdown().await;
        // Closing a socket that has unread data resets the connection, which can discard the close frame.
        let _ = tokio::io::copy(io, &mut tokio::io::sink()).await;
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
}
