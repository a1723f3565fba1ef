//! A server-side SPDY connection, with one loop that reads frames and one that writes them.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use trireme_sync::lock;

use crate::liveness::Liveness;

use super::frame::{
    FLAG_FIN, FLOW_CONTROL_ERROR, Frame, FrameHeader, GOAWAY, HEADER_BYTES, HEADERS,
    INVALID_STREAM, PING, PROTOCOL_ERROR, REFUSED_STREAM, RST_STREAM, SETTINGS, SYN_STREAM,
    WINDOW_UPDATE, is_supported, read_header,
};
use super::header::{Decoder, Encoder, HeaderError};
use super::stream::{
    INITIAL_WINDOW_BYTES, MAX_WINDOW_BYTES, SendState, Stream, StreamSender, Window,
};

/// Maximum number of concurrent streams. Port forwarding uses two streams per forwarded connection, and a browser
/// rarely opens more than a few dozen connections.
const MAX_STREAMS: usize = 512;
/// Maximum size of a control frame. In practice, a control frame carries at most a few hundred bytes of headers.
const MAX_CONTROL_BYTES: usize = 64 * 1024;
/// Data frames can be up to 16 MiB, so they are delivered in chunks of this size.
const CHUNK_BYTES: usize = 32 * 1024;
/// Maximum number of received data chunks that are queued for one SPDY stream. A full queue blocks the whole
/// connection, because Kubernetes clients do not implement per-stream flow control.
const QUEUED_CHUNKS: usize = 16;
/// Capacity of the outgoing frame queue.
const QUEUED_FRAMES: usize = 16;
/// Capacity of the queue of streams waiting to be accepted.
const QUEUED_STREAMS: usize = 16;
/// Timeout for flushing the final frames to a peer that has closed its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const SETTINGS_INITIAL_WINDOW: u32 = 7;

/// A violation of the SPDY protocol by the client. It closes the connection.
#[derive(Debug, thiserror::Error)]
enum ProtocolError {
    #[error("control frame is too long or has an unsupported SPDY version")]
    UnsupportedControlFrame,
    #[error("truncated control frame of type {0}")]
    TruncatedControlFrame(u16),
    #[error("data frame for stream 0")]
    DataWithoutStream,
    #[error("the flow control window exceeds 2^31 - 1 bytes")]
    WindowOverflow,
    #[error("truncated SYN_STREAM frame")]
    TruncatedSynStream,
    #[error("truncated HEADERS frame")]
    TruncatedHeaders,
    #[error("invalid stream ID {0}: client stream IDs must be odd and increasing")]
    InvalidStreamId(u32),
    #[error(transparent)]
    HeaderBlock(#[from] HeaderError),
}

struct Entry {
    /// Delivers the client's data to the reader of this SPDY stream. `None` once the client has half-closed the stream.
    data: Option<mpsc::Sender<Bytes>>,
    window: Arc<Window>,
    reset: CancellationToken,
    /// True once the server has half-closed the stream.
    finished: bool,
}

type Streams = Arc<Mutex<BTreeMap<u32, Entry>>>;

/// The server side of a SPDY connection.
pub(crate) struct Connection {
    accepted: mpsc::Receiver<Stream>,
    shared: Arc<SendState>,
}

impl Connection {
    /// Starts serving SPDY on `io`. Returns the connection handle and a future that performs the connection's I/O and
    /// must be polled. The future completes when both the client and the server have closed.
    pub fn serve<Io>(io: Io) -> (Connection, impl Future<Output = ()>)
    where
        Io: AsyncRead + AsyncWrite + Send,
    {
        let (frames, queued) = mpsc::channel(QUEUED_FRAMES);
        let (accept, accepted) = mpsc::channel(QUEUED_STREAMS);
        let disconnected = CancellationToken::new();
        let shared = Arc::new(SendState {
            frames,
            window: Window::new(INITIAL_WINDOW_BYTES),
            flow_control: false.into(),
            last_stream: 0.into(),
            disconnected: disconnected.clone(),
        });
        let streams = Streams::default();
        let liveness = Arc::new(Liveness::default());
        let frame_reader = FrameReader {
            streams: streams.clone(),
            shared: shared.clone(),
            accept,
            headers: Decoder::new(),
            initial_window: INITIAL_WINDOW_BYTES,
            liveness: liveness.clone(),
        };

        let driver = async move {
            let (input, output) = tokio::io::split(io);
            let reader = async {
                let result = frame_reader.run(input).await;
                // The client has disconnected. Wake all tasks that are sending, receiving or waiting for a flow control
                // window, so that they notice.
                disconnected.cancel();
                for entry in lock(&streams).values_mut() {
                    entry.data = None;
                    entry.reset.cancel();
                    entry.window.wake();
                }
                if let Err(error) = result {
                    tracing::debug!(%error, "SPDY connection failed");
                }
            };
            let writer = write_frames(output, queued, &streams, &disconnected);
            tokio::pin!(reader);
            tokio::pin!(writer);
            tokio::select! {
                () = &mut reader => { let _ = timeout(CLOSE_TIMEOUT, writer).await; }
                () = &mut writer => { liveness.until_idle(reader).await; }
            }
        };
        (Connection { accepted, shared }, driver)
    }

    /// Returns the next stream that the client opens, or `None` if it has disconnected.
    pub async fn accept(&mut self) -> Option<Stream> {
        self.accepted.recv().await
    }

    /// Returns a token that is cancelled when the client disconnects.
    pub fn disconnected(&self) -> CancellationToken {
        self.shared.disconnected.clone()
    }

    /// Sends GOAWAY after all previously queued frames.
    pub async fn close(self) {
        let frame = Frame::GoAway {
            last_stream: self.shared.last_stream.load(Ordering::Acquire),
            code: 0,
        };
        tokio::select! {
            _ = self.shared.frames.send(frame) => {}
            () = self.shared.disconnected.cancelled() => {}
        }
    }
}

async fn write_frames(
    mut output: impl AsyncWrite + Unpin,
    mut queued: mpsc::Receiver<Frame>,
    streams: &Streams,
    disconnected: &CancellationToken,
) {
    let result: io::Result<()> = async {
        let mut headers = Encoder::new().map_err(io::Error::other)?;
        let mut out = BytesMut::new();
        loop {
            // Queued frames go first, because the last one can be the GOAWAY that reports a protocol error.
            let frame = tokio::select! {
                biased;
                frame = queued.recv() => frame,
                () = disconnected.cancelled() => None,
            };
            let Some(frame) = frame else { break };
            let block = match frame {
                Frame::Reply { .. } => headers.encode(&[]).map_err(io::Error::other)?,
                _ => Vec::new(),
            };
            frame.write(&mut out, &block);
            match &frame {
                Frame::Data {
                    stream, last: true, ..
                } => {
                    let mut streams = lock(streams);
                    if let Some(entry) = streams.get_mut(stream) {
                        entry.finished = true;
                        if entry.data.is_none() {
                            streams.remove(stream);
                        }
                    }
                }
                Frame::Reset { stream, .. } => {
                    lock(streams).remove(stream);
                }
                _ => {}
            }
            output.write_all(&out).await?;
            out.clear();
            if queued.is_empty() {
                output.flush().await?;
            }
            if matches!(frame, Frame::GoAway { .. }) {
                break;
            }
        }
        output.flush().await?;
        output.shutdown().await
    }
    .await;
    if let Err(error) = result {
        tracing::debug!(%error, "failed to write to a SPDY connection");
        disconnected.cancel();
    }
}

struct FrameReader {
    streams: Streams,
    shared: Arc<SendState>,
    accept: mpsc::Sender<Stream>,
    headers: Decoder,
    initial_window: i64,
    liveness: Arc<Liveness>,
}

impl FrameReader {
    async fn run(mut self, mut input: impl AsyncRead + Unpin) -> io::Result<()> {
        loop {
            let mut header = [0; HEADER_BYTES];
            match input.read_exact(&mut header).await {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error),
            }

            self.liveness.record_activity();
            match read_header(header) {
                FrameHeader::Data { stream: 0, .. } => {
                    return self.fail(ProtocolError::DataWithoutStream).await;
                }
                FrameHeader::Data {
                    stream,
                    flags,
                    length,
                } => self.data(&mut input, stream, flags, length).await?,
                FrameHeader::Control {
                    version,
                    kind,
                    flags,
                    length,
                } => {
                    if length > MAX_CONTROL_BYTES || !is_supported(version) {
                        return self.fail(ProtocolError::UnsupportedControlFrame).await;
                    }
                    let mut body = vec![0; length];
                    input.read_exact(&mut body).await?;
                    if kind == GOAWAY {
                        // Ignore the client's GOAWAY frame. It only means that the client will open no more streams;
                        // the existing ones continue.
                        continue;
                    }
                    if let Err(error) = self.control(kind, flags, &body).await {
                        return self.fail(error).await;
                    }
                }
            }
        }
    }

    async fn fail(&self, error: ProtocolError) -> io::Result<()> {
        self.put(Frame::GoAway {
            last_stream: self.last_stream(),
            code: PROTOCOL_ERROR,
        })
        .await;
        Err(io::Error::new(io::ErrorKind::InvalidData, error))
    }

    fn last_stream(&self) -> u32 {
        self.shared.last_stream.load(Ordering::Acquire)
    }

    /// Removes a stream, and wakes the tasks that use it.
    fn abort(&self, stream: u32) {
        if let Some(entry) = lock(&self.streams).remove(&stream) {
            entry.reset.cancel();
            entry.window.wake();
        }
    }

    /// Reports a stream error. The connection's other streams continue.
    async fn reset(&self, stream: u32, code: u32) {
        self.abort(stream);
        self.put(Frame::Reset { stream, code }).await;
    }

    async fn put(&self, frame: Frame) {
        let _ = self.shared.frames.send(frame).await;
    }

    async fn data(
        &mut self,
        input: &mut (impl AsyncRead + Unpin),
        stream: u32,
        flags: u8,
        length: usize,
    ) -> io::Result<()> {
        // Data for a closed stream is ignored, because the client may have sent it before it learned of the closure.
        if stream.is_multiple_of(2) || stream > self.last_stream() {
            self.reset(stream, INVALID_STREAM).await;
        }
        let sender = lock(&self.streams)
            .get(&stream)
            .and_then(|entry| entry.data.clone());
        let mut remaining = length;
        while remaining > 0 {
            let mut chunk = BytesMut::zeroed(remaining.min(CHUNK_BYTES));
            input.read_exact(&mut chunk).await?;
            remaining -= chunk.len();
            let bytes = chunk.len() as u32;
            if let Some(sender) = &sender {
                // If the stream's receiver was dropped, discard the data. Send the window update in either case, so
                // that the client can keep sending.
                let _ = sender.send(chunk.freeze()).await;
                self.put(Frame::WindowUpdate { stream, bytes }).await;
            }
            self.put(Frame::WindowUpdate { stream: 0, bytes }).await;
        }
        if flags & FLAG_FIN != 0 {
            self.half_closed(stream);
        }
        Ok(())
    }

    fn half_closed(&self, stream: u32) {
        let mut streams = lock(&self.streams);
        if let Some(entry) = streams.get_mut(&stream) {
            entry.data = None;
            if entry.finished {
                streams.remove(&stream);
            }
        }
    }

    /// Enlarges the window of a stream, or that of the connection if `stream` is 0.
    async fn update_window(&self, stream: u32, bytes: i64) -> Result<(), ProtocolError> {
        self.shared.flow_control.store(true, Ordering::Release);
        let overflows = |window: &Window| window.available() + bytes > MAX_WINDOW_BYTES;
        if stream == 0 {
            if overflows(&self.shared.window) {
                return Err(ProtocolError::WindowOverflow);
            }
            self.shared.window.add(bytes);
            return Ok(());
        }

        let window = lock(&self.streams)
            .get(&stream)
            .map(|entry| entry.window.clone());
        match window {
            Some(window) if overflows(&window) => self.reset(stream, FLOW_CONTROL_ERROR).await,
            Some(window) => window.add(bytes),
            None => {}
        }
        Ok(())
    }

    async fn control(&mut self, kind: u16, flags: u8, body: &[u8]) -> Result<(), ProtocolError> {
        let number = |at: usize| -> Result<u32, ProtocolError> {
            let bytes = body.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
            bytes
                .map(u32::from_be_bytes)
                .ok_or(ProtocolError::TruncatedControlFrame(kind))
        };
        match kind {
            SYN_STREAM => {
                let stream = number(0)? & 0x7fff_ffff;
                let block = body.get(10..).ok_or(ProtocolError::TruncatedSynStream)?;
                // Decode the headers even if the stream will be rejected. All header blocks are part of one zlib
                // stream, so skipping a block would make the later blocks impossible to decode.
                let headers = self.headers.decode(block)?;
                if lock(&self.streams).contains_key(&stream) {
                    self.reset(stream, PROTOCOL_ERROR).await;
                    return Ok(());
                }
                if stream.is_multiple_of(2) || stream <= self.last_stream() {
                    return Err(ProtocolError::InvalidStreamId(stream));
                }
                self.shared.last_stream.store(stream, Ordering::Release);
                if lock(&self.streams).len() >= MAX_STREAMS {
                    self.put(Frame::Reset {
                        stream,
                        code: REFUSED_STREAM,
                    })
                    .await;
                    return Ok(());
                }
                let (sender, data) = mpsc::channel(QUEUED_CHUNKS);
                let window = Arc::new(Window::new(self.initial_window));
                let reset = CancellationToken::new();
                let open = flags & FLAG_FIN == 0;
                let entry = Entry {
                    data: open.then_some(sender),
                    window: window.clone(),
                    reset: reset.clone(),
                    finished: false,
                };
                lock(&self.streams).insert(stream, entry);
                let sender = StreamSender {
                    id: stream,
                    shared: self.shared.clone(),
                    window,
                    reset,
                };
                // Hand the new SPDY stream to the session that accepts streams. Ignore a send error, which means that
                // the session has already ended.
                let _ = self
                    .accept
                    .send(Stream {
                        headers,
                        data,
                        sender,
                    })
                    .await;
            }
            RST_STREAM => self.abort(number(0)? & 0x7fff_ffff),
            PING => {
                let id = number(0)?;
                // Echo only the client's pings, which have odd IDs. Even IDs are reserved for the server, which never
                // sends pings.
                if !id.is_multiple_of(2) {
                    self.put(Frame::Ping { id }).await;
                }
            }
            WINDOW_UPDATE => {
                let stream = number(0)? & 0x7fff_ffff;
                let bytes = i64::from(number(4)? & 0x7fff_ffff);
                self.update_window(stream, bytes).await?;
            }
            SETTINGS => {
                for entry in body.get(4..).unwrap_or_default().as_chunks::<8>().0 {
                    let id = u32::from_be_bytes([0, entry[1], entry[2], entry[3]]);
                    let value =
                        i64::from(u32::from_be_bytes([entry[4], entry[5], entry[6], entry[7]]));
                    if id == SETTINGS_INITIAL_WINDOW {
                        if value > MAX_WINDOW_BYTES {
                            return Err(ProtocolError::WindowOverflow);
                        }
                        self.shared.flow_control.store(true, Ordering::Release);
                        let change = value - self.initial_window;
                        self.initial_window = value;
                        lock(&self.streams)
                            .values()
                            .for_each(|entry| entry.window.add(change));
                    }
                }
            }
            // The header block is decoded only to keep the shared zlib stream in sync.
            HEADERS => {
                let block = body.get(4..).ok_or(ProtocolError::TruncatedHeaders)?;
                self.headers.decode(block)?;
                if flags & FLAG_FIN != 0 {
                    self.half_closed(number(0)? & 0x7fff_ffff);
                }
            }
            // The specification requires that unknown frame types are ignored.
            _ => {}
        }
        Ok(())
    }
}
