//! A session's stream to the client, over either WebSocket or SPDY.

use base64::Engine as _;
use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};

use crate::spdy::StreamSender;

/// Error returned when the client has disconnected or reset the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamClosed;

pub(crate) enum Outgoing {
    /// A WebSocket channel, whose messages are prefixed with the channel number.
    Channel {
        number: u8,
        base64: bool,
        messages: mpsc::Sender<Message>,
    },
    Spdy(StreamSender),
}

impl Outgoing {
    pub async fn send(&self, data: Bytes) -> Result<(), StreamClosed> {
        match self {
            Outgoing::Channel {
                number,
                base64: false,
                messages,
            } => {
                let mut message = BytesMut::with_capacity(data.len() + 1);
                message.put_u8(*number);
                message.put_slice(&data);
                messages
                    .send(Message::Binary(message.freeze()))
                    .await
                    .map_err(|_| StreamClosed)
            }
            Outgoing::Channel {
                number,
                base64: true,
                messages,
            } => {
                let encoded = base64::engine::general_purpose::STANDARD.encode(&data);
                let channel_prefix = char::from(b'0' + number);
                let text = Utf8Bytes::from(format!("{channel_prefix}{encoded}"));
                messages
                    .send(Message::Text(text))
                    .await
                    .map_err(|_| StreamClosed)
            }
            Outgoing::Spdy(stream) => stream.send(data).await,
        }
    }

    /// Waits until the client has disconnected or reset the stream.
    pub async fn closed(&self) {
        match self {
            Outgoing::Channel { messages, .. } => messages.closed().await,
            Outgoing::Spdy(stream) => stream.closed().await,
        }
    }

    /// Signals the end of the stream. This does nothing for WebSocket channels, which only end with the connection.
    pub async fn finish(&self) {
        if let Outgoing::Spdy(stream) = self {
            stream.finish().await;
        }
    }
}
