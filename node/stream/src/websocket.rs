//! WebSocket transport for streaming sessions: channel multiplexing and SPDY tunneling.

pub(crate) mod closing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use base64::Engine as _;
use bytes::Bytes;
use futures_util::{SinkExt, Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::sync::CancellationToken;

use self::closing::{Ending, next_payload, send_close};
use crate::exec::{Channels, run};
use crate::liveness::Liveness;
use crate::outgoing::Outgoing;
use crate::status::StatusFormat;
use crate::{ExecBackend, StreamOptions};

/// The supported exec subprotocols. Their order here does not matter, because the server picks the first supported
/// protocol in the client's list.
pub(crate) const EXEC_PROTOCOLS: &[&str] = &[
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
    "",
];

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// In `v5.channel.k8s.io`, a WebSocket message that starts with this byte closes one channel, such as stdin. The
/// message's second byte is the number of that channel.
const CLOSE: u8 = 255;

/// Capacity of the outgoing message queue. Each message is at most 32 KiB.
const QUEUED_MESSAGES: usize = 16;
/// Capacity of each channel's input queue.
const QUEUED_INPUT: usize = 16;
/// Messages are queued in chunks of this size, so that a large message fills the queue and stops further reads.
const CHUNK_BYTES: usize = 32 * 1024;
/// Maximum size of a client message. A client may send its entire input in one message. A larger message closes the
/// connection.
const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;
/// Size of the in-memory pipe that connects a WebSocket to the SPDY connection that is tunneled through it.
const TUNNEL_BYTES: usize = 64 * 1024;

fn configuration() -> WebSocketConfig {
    WebSocketConfig::default()
        .max_message_size(Some(MAX_MESSAGE_BYTES))
        .max_frame_size(Some(MAX_MESSAGE_BYTES))
        // Disable write buffering, so that terminal output is sent immediately.
        .write_buffer_size(0)
}

pub(crate) async fn serve_exec<Io, E>(io: Io, protocol: &str, options: StreamOptions, backend: E)
where
    Io: AsyncRead + AsyncWrite + Unpin + Send,
    E: ExecBackend,
{
    let status_format = if protocol.starts_with('v') {
        StatusFormat::Json
    } else {
        StatusFormat::Text
    };
    let mut wire = Multiplexer::new(protocol);
    let channels = Channels {
        stdin: options.stdin.then(|| wire.incoming(STDIN)),
        resize: options.tty.then(|| wire.incoming(RESIZE)),
        stdout: options.stdout.then(|| wire.outgoing(STDOUT)),
        stderr: options.stderr.then(|| wire.outgoing(STDERR)),
        error: Some(wire.outgoing(ERROR)),
        status_format,
        disconnected: wire.disconnected(),
    };

    let session = async move {
        // Send an empty first message, which clients wait for as the signal that the streams are ready.
        let first = [&channels.stdout, &channels.stderr, &channels.error]
            .into_iter()
            .flatten()
            .next();
        if let Some(first) = first {
            let _ = first.send(Bytes::new()).await;
        }
        run(channels, options, backend).await;
    };
    wire.drive(io, session).await;
}

/// Multiplexes numbered channels over one WebSocket. Each message starts with its channel number.
pub(crate) struct Multiplexer {
    inputs: Inputs,
    messages: mpsc::Sender<Message>,
    queued: mpsc::Receiver<Message>,
    disconnected: CancellationToken,
}

impl Multiplexer {
    pub fn new(protocol: &str) -> Multiplexer {
        let (messages, queued) = mpsc::channel(QUEUED_MESSAGES);
        Multiplexer {
            inputs: Inputs {
                base64: protocol.contains("base64"),
                supports_close: protocol == "v5.channel.k8s.io",
                channels: BTreeMap::new(),
            },
            messages,
            queued,
            disconnected: CancellationToken::new(),
        }
    }

    /// Returns the receiver for data that the client sends on a channel.
    pub fn incoming(&mut self, number: u8) -> mpsc::Receiver<Bytes> {
        let (sender, receiver) = mpsc::channel(QUEUED_INPUT);
        self.inputs.channels.insert(number, sender);
        receiver
    }

    pub fn outgoing(&self, number: u8) -> Outgoing {
        Outgoing::Channel {
            number,
            base64: self.inputs.base64,
            messages: self.messages.clone(),
        }
    }

    /// Returns a token that is cancelled when the client disconnects.
    pub fn disconnected(&self) -> CancellationToken {
        self.disconnected.clone()
    }

    /// Performs the WebSocket's reads and writes until the `session` future completes. `session` must own the senders
    /// and receivers of all channels of this multiplexer.
    pub async fn drive<Io>(self, io: Io, session: impl Future<Output = ()>)
    where
        Io: AsyncRead + AsyncWrite + Unpin + Send,
    {
        let Multiplexer {
            mut inputs,
            messages,
            mut queued,
            disconnected,
        } = self;
        drop(messages);

        let connection = async {
            let mut socket =
                WebSocketStream::from_raw_socket(io, Role::Server, Some(configuration())).await;
            let (mut sink, mut source) = (&mut socket).split();
            let writer = async {
                while let Some(message) = queued.recv().await {
                    if sink.send(message).await.is_err() {
                        queued.close();
                        disconnected.cancel();
                        return;
                    }
                }
                // The queue ends with the session.
                send_close(&mut sink, CloseCode::Normal).await;
            };
            let liveness = Liveness::default();
            let reader = inputs.receive(&mut source, &liveness);
            let ending = closing::exchange(reader, writer, &liveness).await;

            drop((sink, source, queued));
            disconnected.cancel();
            // Clients take the response to their close frame as a sign that their input has arrived.
            inputs.close_when_drained().await;
            closing::finish(socket, ending).await;
        };
        tokio::join!(session, connection);
    }
}

/// The channels on which the client sends.
struct Inputs {
    base64: bool,
    /// True if the client can close individual channels (protocol v5).
    supports_close: bool,
    channels: BTreeMap<u8, mpsc::Sender<Bytes>>,
}

impl Inputs {
    /// Distributes the client's messages to their channels. Like Kubernetes, it ignores a message that is empty, is not
    /// valid base64, or names an unknown channel.
    async fn receive(
        &mut self,
        source: &mut (impl Stream<Item = Result<Message, Error>> + Unpin),
        liveness: &Liveness,
    ) -> Ending {
        loop {
            let payload = match next_payload(source, liveness).await {
                Ok(payload) => payload,
                Err(ending) => return ending,
            };
            match split_channel(payload, self.base64) {
                Some((CLOSE, data)) if self.supports_close => match data[..] {
                    [number @ STDIN..=RESIZE] => drop(self.channels.remove(&number)),
                    _ => return Ending::Violation(CloseCode::Protocol),
                },
                Some((number, data)) => self.deliver(number, data).await,
                None => {}
            }
        }
    }

    async fn deliver(&self, number: u8, mut data: Bytes) {
        let Some(channel) = self.channels.get(&number) else {
            return;
        };
        while !data.is_empty() {
            let chunk = data.split_to(data.len().min(CHUNK_BYTES));
            if channel.send(chunk).await.is_err() {
                return;
            }
        }
    }

    /// Waits until the session has taken all queued input or has stopped reading, and then ends the channels.
    async fn close_when_drained(self) {
        for channel in self.channels.into_values() {
            let _ = channel.reserve_many(QUEUED_INPUT).await;
        }
    }
}

fn split_channel(mut data: Bytes, base64: bool) -> Option<(u8, Bytes)> {
    if data.is_empty() {
        return None;
    }
    let number = data.split_to(1)[0];
    if !base64 {
        return Some((number, data));
    }
    let number = number.checked_sub(b'0')?;
    // Some encoders, such as Ruby's, break lines. Go's decoder skips the line breaks.
    let mut encoded = Vec::from(data);
    encoded.retain(|byte| !matches!(byte, b'\r' | b'\n'));
    let decoded = base64::engine::general_purpose::STANDARD
        .decode(encoded)
        .ok()?;
    Some((number, Bytes::from(decoded)))
}

/// Tunnels a byte stream through binary messages on the WebSocket `io`. Returns an in-memory stream that carries the
/// tunneled bytes, and a future that copies between that stream and the WebSocket until either side closes.
pub(crate) fn tunnel<Io>(io: Io) -> (DuplexStream, impl Future<Output = ()>)
where
    Io: AsyncRead + AsyncWrite + Unpin + Send,
{
    let (inner, outer) = tokio::io::duplex(TUNNEL_BYTES);
    let driver = async move {
        let mut socket =
            WebSocketStream::from_raw_socket(io, Role::Server, Some(configuration())).await;
        let (mut sink, mut source) = (&mut socket).split();
        let (mut from_inner, mut to_inner) = tokio::io::split(outer);
        let outward = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(read @ 1..) = from_inner.read(&mut buffer).await {
                let message = Message::Binary(Bytes::copy_from_slice(&buffer[..read]));
                if sink.send(message).await.is_err() {
                    return;
                }
            }
            send_close(&mut sink, CloseCode::Normal).await;
        };
        let liveness = &Liveness::default();
        let inward = async move {
            loop {
                match next_payload(&mut source, liveness).await {
                    // A write fails if the SPDY connection has ended, and then `outward` closes the WebSocket.
                    Ok(data) => drop(to_inner.write_all(&data).await),
                    Err(ending) => return ending,
                }
            }
        };
        let ending = closing::exchange(inward, outward, liveness).await;
        closing::finish(socket, ending).await;
    };
    (inner, driver)
}
