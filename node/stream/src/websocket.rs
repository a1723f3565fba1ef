//! WebSocket transport for streaming sessions: channel multiplexing and SPDY tunneling.

use std::collections::BTreeMap;

use base64::Engine as _;
use bytes::Bytes;
use futures_util::{SinkExt, Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_util::sync::CancellationToken;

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
    base64: bool,
    /// True if the client can close individual channels (protocol v5).
    supports_close: bool,
    inputs: BTreeMap<u8, mpsc::Sender<Bytes>>,
    messages: mpsc::Sender<Message>,
    queued: mpsc::Receiver<Message>,
    disconnected: CancellationToken,
}

impl Multiplexer {
    pub fn new(protocol: &str) -> Multiplexer {
        let (messages, queued) = mpsc::channel(QUEUED_MESSAGES);
        Multiplexer {
            base64: protocol.contains("base64"),
            supports_close: protocol == "v5.channel.k8s.io",
            inputs: BTreeMap::new(),
            messages,
            queued,
            disconnected: CancellationToken::new(),
        }
    }

    /// Returns the receiver for data that the client sends on a channel.
    pub fn incoming(&mut self, number: u8) -> mpsc::Receiver<Bytes> {
        let (sender, receiver) = mpsc::channel(QUEUED_INPUT);
        self.inputs.insert(number, sender);
        receiver
    }

    pub fn outgoing(&self, number: u8) -> Outgoing {
        Outgoing::Channel {
            number,
            base64: self.base64,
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
            base64,
            supports_close: closes,
            mut inputs,
            messages,
            mut queued,
            disconnected,
        } = self;
        drop(messages);

        let socket =
            WebSocketStream::from_raw_socket(io, Role::Server, Some(configuration())).await;
        let (mut sink, mut source) = socket.split();
        let writer_disconnected = disconnected.clone();
        let writer = async move {
            while let Some(message) = queued.recv().await {
                if sink.send(message).await.is_err() {
                    writer_disconnected.cancel();
                    return;
                }
            }
            // The outgoing message queue is closed, which means that the streaming session has ended. Send a WebSocket
            // close frame.
            let frame = CloseFrame {
                code: CloseCode::Normal,
                reason: "".into(),
            };
            let _ = sink.send(Message::Close(Some(frame))).await;
        };

        let liveness = Liveness::default();
        let reader = async {
            while let Some(Ok(message)) = source.next().await {
                liveness.record_activity();
                let data = match message {
                    Message::Binary(data) => data,
                    Message::Text(text) => Bytes::from(text),
                    Message::Close(_) => break,
                    _ => continue,
                };
                let Some((number, data)) = split_channel(data, base64) else {
                    continue;
                };
                if number == CLOSE && closes {
                    inputs.retain(|number, _| data.first() != Some(number));
                } else if !data.is_empty()
                    && let Some(open) = inputs.get(&number)
                    && open.send(data).await.is_err()
                {
                    inputs.remove(&number);
                }
            }
            // The client has disconnected. Drop the senders of all input channels, so that each channel's reader gets
            // EOF after the data that is already queued.
            inputs.clear();
            disconnected.cancel();
            confirm_close(&mut source).await;
        };
        tokio::pin!(reader);

        let work = async { tokio::join!(session, writer) };
        tokio::pin!(work);
        tokio::select! {
            // The WebSocket reader has finished because the client disconnected. Wait for the session, which learns of
            // the disconnect through its cancellation token, to finish.
            () = &mut reader => { work.await; }
            _ = &mut work => liveness.until_idle(reader).await,
        }
    }
}

/// Responds to the client's close frame, as RFC 6455 requires. tungstenite sends that response with the next read.
async fn confirm_close(source: &mut (impl Stream + Unpin)) {
    let _ = source.next().await;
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
    let decoded = base64::engine::general_purpose::STANDARD
        .decode(&data)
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
        let socket =
            WebSocketStream::from_raw_socket(io, Role::Server, Some(configuration())).await;
        let (mut sink, mut source) = socket.split();
        let (mut from_inner, mut to_inner) = tokio::io::split(outer);
        let outward = async move {
            let mut buffer = vec![0; 32 * 1024];
            loop {
                match from_inner.read(&mut buffer).await {
                    Ok(0) | Err(_) => break,
                    Ok(read) => {
                        if sink
                            .send(Message::Binary(Bytes::copy_from_slice(&buffer[..read])))
                            .await
                            .is_err()
                        {
                            return;
                        }
                    }
                }
            }
            let frame = CloseFrame {
                code: CloseCode::Normal,
                reason: "".into(),
            };
            let _ = sink.send(Message::Close(Some(frame))).await;
        };
        let liveness = Liveness::default();
        let inward = async {
            let mut is_closed = false;
            while let Some(Ok(message)) = source.next().await {
                liveness.record_activity();
                let Message::Binary(data) = message else {
                    is_closed = message.is_close();
                    if is_closed {
                        break;
                    }
                    continue;
                };
                if to_inner.write_all(&data).await.is_err() {
                    break;
                }
            }
            let _ = to_inner.shutdown().await;
            if is_closed {
                confirm_close(&mut source).await;
            }
        };
        tokio::pin!(inward);
        tokio::select! {
            () = outward => liveness.until_idle(inward).await,
            () = &mut inward => {}
        }
    };
    (inner, driver)
}
