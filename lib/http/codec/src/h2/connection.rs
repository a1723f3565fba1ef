//! HTTP/2 connection state for both clients and servers: frames, streams and flow-control windows. Two kinds of code
//! use this state. The driver is the future that performs the socket I/O. A stream handler serves one stream: it
//! consumes received data and appends frames to the output buffer. The driver flushes that buffer after all handlers
//! have been polled.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Buf as _;
use http::Method;
use tokio::time::Instant;

use super::flow::{self, Window};
use super::frame::{self, Head, Reason, setting};
use super::hpack;
use super::message::{self, Limits};
use super::stream::{Lost, Stream};
use crate::fast_hash::FastHashBuilder;
use crate::h1::Transport;

mod receive;

/// Amount of unsent output at which streams must wait before sending more DATA.
pub const MAX_UNSENT_BYTES: usize = 64 * 1024;
/// Amount of unsent output at which the connection stops reading input. Each PING or SETTINGS frame that is read queues
/// an acknowledgement, so this limit bounds the memory that unsent acknowledgements can use.
const MAX_UNSENT_CONTROL_BYTES: usize = 256 * 1024;
/// Number of locally reset streams whose IDs are remembered, so that frames that arrive for these streams after the
/// reset can be ignored.
const MAX_REMEMBERED_RESETS: usize = 1024;
/// Protects against the HTTP/2 Rapid Reset attack (CVE-2023-44487) by limiting the number of early stream resets within
/// each `EARLY_RESET_WINDOW`. A reset is early if the stream has no response yet and is younger than that window. Each
/// completed response allows one more early reset. Envoy has a similar rule: it closes a connection when half of 500
/// streams are reset within a second of being opened.
const MAX_EARLY_RESETS: u32 = 250;
pub(super) const EARLY_RESET_WINDOW: Duration = Duration::from_secs(1);

/// The local endpoint's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The peer opens streams.
    Server,
    /// The local endpoint opens streams.
    Client,
}

/// Local connection settings.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Maximum number of concurrent streams that the peer may open.
    pub max_streams: u32,
    /// Receive window of each stream, in bytes.
    pub stream_window: u32,
    /// Receive window of the connection, in bytes. It is replenished as DATA arrives.
    pub connection_window: u32,
    /// True if extended CONNECT (with `:protocol`) is accepted.
    pub connect_protocol: bool,
    /// Limits for header blocks.
    pub limits: Limits,
}

/// The reason that a connection failed.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum ConnectionError {
    /// The peer violated the protocol.
    #[error("{1} ({0})")]
    Protocol(Reason, &'static str),
    /// An I/O error occurred.
    #[error("{0}")]
    Connection(io::ErrorKind),
    /// The peer did not acknowledge a keepalive PING.
    #[error("timed out waiting for a PING acknowledgement")]
    PingTimeout,
}

/// An error caused by a received frame (RFC 9113 §5.4).
#[derive(Debug)]
pub(super) enum FrameError {
    /// A connection error, which closes the connection.
    Connection(Reason, &'static str),
    /// A stream error, which resets the stream.
    Stream(u32, Reason),
}

/// A newly received request.
pub struct NewRequest {
    /// Stream ID.
    pub stream: u32,
    /// Request head.
    pub request: message::Request,
    /// True if the request has no body (END_STREAM was set).
    pub ended: bool,
}

struct PartialHeaders {
    stream: u32,
    end_stream: bool,
    bytes: Vec<u8>,
    continuations: u32,
}

/// The peer's settings.
struct PeerSettings {
    initial_window: i64,
    max_payload: usize,
    max_streams: u32,
}

/// State of one HTTP/2 connection.
pub struct Connection {
    pub(super) transport: Transport,
    pub(super) role: Role,
    pub(super) options: Options,
    pub(super) encoder: hpack::Encoder,
    decoder: hpack::Decoder,
    pub(super) streams: HashMap<u32, Stream, FastHashBuilder>,
    /// Number of streams that the peer has opened and not reset.
    open: u32,
    preface: usize,
    settings_received: bool,
    /// True once the peer has acknowledged the local SETTINGS.
    settings_acked: bool,
    partial_headers: Option<PartialHeaders>,
    /// Highest stream ID that the peer has opened.
    pub(super) last_peer_stream: u32,
    /// ID of the next locally opened stream, or `None` when IDs are exhausted.
    next_stream_id: Option<u32>,
    pub(super) send_window: Window,
    /// The time at which the connection-level send window reached zero, or `None` if the peer has replenished the
    /// window since then. This is used to detect a stalled connection.
    pub(super) exhausted_since: Option<Instant>,
    /// DATA bytes received since the last connection-level WINDOW_UPDATE.
    unreported: u32,
    peer: PeerSettings,
    /// Streams that are waiting for the connection window or for output buffer space.
    pub(super) blocked: Vec<u32>,
    /// ID of the stream that most recently sent a DATA frame. When blocked streams can send again, this stream is woken
    /// last, so that a bulk transfer cannot starve the others.
    pub(super) last_sender: u32,
    resets: VecDeque<u32>,
    early_resets: u32,
    early_resets_since: Option<Instant>,
    /// The last stream ID in the GOAWAY that was sent, if any. Streams with higher IDs are not served.
    goaway_sent: Option<u32>,
    /// True once the peer has sent GOAWAY.
    goaway_received: bool,
    ping_acked: bool,
    had_input: bool,
    error: Option<ConnectionError>,
    new_requests: Vec<NewRequest>,
    driver: Option<Waker>,
    driving: bool,
}

impl Connection {
    /// Creates a connection and queues its initial SETTINGS.
    #[must_use]
    pub fn new(transport: Transport, role: Role, options: Options) -> Self {
        let mut transport = transport;
        let out = &mut transport.output;
        let list = u32::try_from(options.limits.bytes).unwrap_or(u32::MAX);
        let mut settings = vec![
            (setting::INITIAL_WINDOW_SIZE, options.stream_window),
            (setting::MAX_HEADER_LIST_SIZE, list),
        ];
        if role == Role::Client {
            out.extend_from_slice(frame::PREFACE);
            settings.push((setting::ENABLE_PUSH, 0));
        } else {
            settings.push((setting::MAX_CONCURRENT_STREAMS, options.max_streams));
            if options.connect_protocol {
                settings.push((setting::ENABLE_CONNECT_PROTOCOL, 1));
            }
        }

        frame::put_settings(out, &settings);
        let increment = i64::from(options.connection_window) - frame::DEFAULT_WINDOW;
        if let Ok(increment @ 1..) = u32::try_from(increment) {
            frame::put_window_update(out, 0, increment);
        }

        Self {
            transport,
            role,
            options,
            encoder: hpack::Encoder::new(),
            decoder: hpack::Decoder::new(hpack::TABLE_BYTES),
            streams: HashMap::default(),
            open: 0,
            preface: if role == Role::Server {
                frame::PREFACE.len()
            } else {
                0
            },
            settings_received: false,
            settings_acked: false,
            partial_headers: None,
            last_peer_stream: 0,
            next_stream_id: Some(1),
            send_window: Window::new(frame::DEFAULT_WINDOW),
            exhausted_since: None,
            unreported: 0,
            peer: PeerSettings {
                initial_window: frame::DEFAULT_WINDOW,
                max_payload: frame::MAX_PAYLOAD_BYTES,
                max_streams: u32::MAX,
            },
            blocked: Vec::new(),
            last_sender: 0,
            resets: VecDeque::new(),
            early_resets: 0,
            early_resets_since: None,
            goaway_sent: None,
            goaway_received: false,
            ping_acked: false,
            had_input: false,
            error: None,
            new_requests: Vec::new(),
            driver: None,
            driving: false,
        }
    }

    // Methods for the driver, which is the future that performs the connection's socket I/O.

    /// Reads once and processes the received frames. Returns 0 at EOF. Returns `Pending` if there is no input, and also
    /// while reading is paused because too much output is unsent.
    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, ConnectionError>> {
        if let Some(broken) = self.error {
            return Poll::Ready(Err(broken));
        }
        if self.is_read_paused() {
            return Poll::Pending;
        }
        let read = match ready!(self.transport.poll_fill(context)) {
            Ok(read) => read,
            Err(error) => {
                return Poll::Ready(Err(self.fail(ConnectionError::Connection(error.kind()))));
            }
        };
        if read > 0 {
            self.had_input = true;
            if let Err(broken) = self.process_input() {
                return Poll::Ready(Err(broken));
            }
        }
        Poll::Ready(Ok(read))
    }

    /// Returns true if reading is paused because the peer is not consuming the output.
    #[inline]
    pub(super) fn is_read_paused(&self) -> bool {
        self.transport.unsent() > MAX_UNSENT_CONTROL_BYTES
    }

    /// Processes all complete frames in the input buffer.
    pub(super) fn process_input(&mut self) -> Result<(), ConnectionError> {
        // Move the buffer out of `self` so that frames can be parsed in place.
        let mut input = std::mem::take(&mut self.transport.input);
        let mut at = 0;
        let result = self.frames(&input, &mut at);
        input.advance(at);
        if !input.is_empty() {
            self.transport.input = input;
        }
        result.map_err(|(reason, message)| {
            frame::put_goaway(&mut self.transport.output, self.last_peer_stream, reason);
            self.fail(ConnectionError::Protocol(reason, message))
        })
    }

    fn frames(&mut self, input: &[u8], at: &mut usize) -> Result<(), (Reason, &'static str)> {
        if self.preface > 0 {
            let expected = &frame::PREFACE[frame::PREFACE.len() - self.preface..];
            let available = expected.len().min(input.len());
            if input[..available] != expected[..available] {
                return Err((Reason::PROTOCOL_ERROR, "invalid connection preface"));
            }
            self.preface -= available;
            *at += available;
        }

        while let Some(head) = input[*at..].first_chunk() {
            let head = Head::read(head);
            if head.length > frame::MAX_PAYLOAD_BYTES {
                return Err((Reason::FRAME_SIZE_ERROR, "frame exceeds the maximum size"));
            }
            let begin = *at + frame::HEAD_BYTES;
            let Some(payload) = input.get(begin..begin + head.length) else {
                break;
            };
            *at = begin + head.length;
            match self.frame(&head, payload) {
                Ok(()) => {}
                Err(FrameError::Connection(reason, message)) => return Err((reason, message)),
                Err(FrameError::Stream(stream, reason)) => {
                    self.early_reset()?;
                    self.reset(stream, reason);
                }
            }
        }
        Ok(())
    }

    /// Writes pending output and wakes the streams that were waiting for buffer space.
    #[inline]
    pub(super) fn poll_flush(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionError>> {
        let result = self.transport.poll_flush(context);
        if self.transport.unsent() < MAX_UNSENT_BYTES && self.send_window.available() > 0 {
            self.unblock();
        }
        match ready!(result) {
            Ok(()) => Poll::Ready(Ok(())),
            Err(error) => Poll::Ready(Err(self.fail(ConnectionError::Connection(error.kind())))),
        }
    }

    /// Moves newly received requests into `into`.
    #[inline]
    pub(super) fn take_requests(&mut self, into: &mut Vec<NewRequest>) {
        into.append(&mut self.new_requests);
    }

    /// Records whether the connection's I/O task (the driver) is currently being polled. The driver passes its context
    /// when a poll starts, and `None` when the poll ends. Streams do not need to wake the driver while it is being
    /// polled.
    #[inline]
    pub(super) fn driving(&mut self, context: Option<&mut Context<'_>>) {
        self.driving = context.is_some();
        if let Some(context) = context {
            match &mut self.driver {
                Some(waker) => waker.clone_from(context.waker()),
                None => self.driver = Some(context.waker().clone()),
            }
        }
    }

    /// Wakes the connection's I/O task so that it writes newly queued frames to the socket.
    #[inline]
    pub(super) fn wake_driver(&mut self) {
        if !self.driving
            && let Some(waker) = &self.driver
        {
            // Treat the I/O task as already running, so that further calls do not wake it again before its next poll.
            self.driving = true;
            waker.wake_by_ref();
        }
    }

    /// Marks the connection as failed and notifies every stream.
    pub(super) fn fail(&mut self, error: ConnectionError) -> ConnectionError {
        if self.error.is_none() {
            self.error = Some(error);
            for stream in self.streams.values_mut() {
                stream.abort(match error {
                    ConnectionError::Protocol(_, message) => Lost::Protocol(message),
                    ConnectionError::Connection(kind) => Lost::Connection(kind),
                    ConnectionError::PingTimeout => Lost::Connection(io::ErrorKind::TimedOut),
                });
            }
        }
        error
    }

    /// Handles EOF from the peer by failing the connection.
    pub(super) fn on_eof(&mut self) {
        self.fail(ConnectionError::Connection(io::ErrorKind::UnexpectedEof));
    }

    /// Frees the buffers of an idle connection.
    #[inline]
    pub(super) fn release_buffers(&mut self) {
        self.transport.release_buffers();
        if self.streams.is_empty() {
            self.decoder.release_buffers();
            self.streams.shrink_to(0);
        }
    }

    /// Returns true if any data has been read since the previous call.
    pub(super) fn had_input(&mut self) -> bool {
        std::mem::take(&mut self.had_input)
    }

    /// Queues a keepalive PING.
    pub(super) fn ping(&mut self) {
        self.ping_acked = false;
        frame::put_ping(&mut self.transport.output, *b"trireme\0", false);
    }

    /// Returns true if the last PING has been acknowledged.
    #[inline]
    pub(super) fn ping_acked(&self) -> bool {
        self.ping_acked
    }

    /// Starts a graceful shutdown by sending a GOAWAY with the maximum stream ID, followed by a PING. A GOAWAY rejects
    /// only the streams above its ID, so the requests that are already in flight are still served.
    #[inline]
    pub(super) fn start_drain(&mut self) {
        if self.goaway_sent.is_none() {
            self.goaway_sent = Some(frame::MAX_STREAM);
            frame::put_goaway(
                &mut self.transport.output,
                frame::MAX_STREAM,
                Reason::NO_ERROR,
            );
            self.ping();
        }
    }

    /// Sends the final GOAWAY, after which new streams are not served. Call it once the PING from
    /// [`Connection::start_drain`] is acknowledged.
    #[inline]
    pub(super) fn send_final_goaway(&mut self) {
        if self.goaway_sent == Some(frame::MAX_STREAM) {
            self.goaway_sent = Some(self.last_peer_stream);
            frame::put_goaway(
                &mut self.transport.output,
                self.last_peer_stream,
                Reason::NO_ERROR,
            );
        }
    }

    /// Returns true if the connection accepts no new streams, because it has failed, received a GOAWAY or sent its
    /// final GOAWAY.
    #[inline]
    pub(super) fn is_closing(&self) -> bool {
        self.error.is_some()
            || self.goaway_received
            || self
                .goaway_sent
                .is_some_and(|last| last < frame::MAX_STREAM)
    }

    /// Returns the stream receive window that applies until the peer acknowledges the local SETTINGS.
    fn early_receive_window(&self) -> i64 {
        i64::from(self.options.stream_window).max(frame::DEFAULT_WINDOW)
    }

    fn stream(&self, method: Method) -> Stream {
        let receive = if self.settings_acked {
            i64::from(self.options.stream_window)
        } else {
            self.early_receive_window()
        };
        Stream::new(
            Window::new(self.peer.initial_window),
            Window::new(receive),
            method,
            self.role == Role::Server,
        )
    }

    // ---- Opening streams ----

    /// Returns true if a new stream can be opened.
    pub(super) fn is_open(&self) -> bool {
        self.error.is_none() && !self.goaway_received && self.next_stream_id.is_some()
    }

    /// Returns the peer's limit of concurrent streams, or `None` before its SETTINGS have arrived.
    pub(super) fn max_streams(&self) -> Option<u32> {
        self.settings_received.then_some(self.peer.max_streams)
    }

    /// Opens a stream for a request with `method` and returns its ID.
    pub(super) fn open(&mut self, method: Method) -> Option<u32> {
        if !self.is_open() {
            return None;
        }
        let stream_id = self.next_stream_id?;
        self.next_stream_id = stream_id
            .checked_add(2)
            .filter(|next| *next <= frame::MAX_STREAM);
        let stream = self.stream(method);
        self.streams.insert(stream_id, stream);
        Some(stream_id)
    }

    // Methods for stream handlers, each of which reads and writes the data of one stream.

    /// Returns the number of bytes that a stream may send immediately. If the result is 0, the stream must wait to be
    /// woken.
    pub(super) fn sendable(&mut self, stream_id: u32) -> usize {
        let unsent = self.transport.unsent();
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return 0;
        };
        let stream_window = stream.send_window.available();
        let buffer_space = MAX_UNSENT_BYTES.saturating_sub(unsent);
        let shared = self.send_window.available().min(buffer_space);
        let limit = stream_window.min(shared).min(self.peer.max_payload);
        // Add the stream to the `blocked` list only if it is waiting for the connection window or for buffer space. If
        // its own window is exhausted, the WINDOW_UPDATE for that stream will wake it.
        if stream_window > 0 && limit == 0 && !stream.blocked {
            stream.blocked = true;
            self.blocked.push(stream_id);
        }
        limit
    }

    /// Wakes the blocked streams in round-robin order.
    fn unblock(&mut self) {
        let mut blocked = std::mem::take(&mut self.blocked);
        if let Some(at) = blocked
            .iter()
            .position(|stream_id| *stream_id == self.last_sender)
        {
            blocked.rotate_left(at + 1);
        }
        for stream_id in blocked {
            if let Some(stream) = self.streams.get_mut(&stream_id) {
                stream.blocked = false;
                stream.wake();
            }
        }
    }

    /// Credits `bytes`, which the handler has read from a stream, back to that stream's receive window.
    pub(super) fn consumed(&mut self, stream_id: u32, bytes: usize) {
        if let Some(stream) = self.streams.get_mut(&stream_id)
            && !stream.received
            && let Some(increment) =
                flow::report(&mut stream.unreported, bytes, self.options.stream_window)
        {
            stream.receive_window.widen(increment);
            frame::put_window_update(&mut self.transport.output, stream_id, increment);
            self.wake_driver();
        }
    }

    /// Credits the bytes of a DATA frame back to the connection's receive window, whether the frame is delivered or
    /// discarded.
    fn replenish(&mut self, bytes: usize) {
        let window = self.options.connection_window;
        if let Some(increment) = flow::report(&mut self.unreported, bytes, window) {
            frame::put_window_update(&mut self.transport.output, 0, increment);
            self.wake_driver();
        }
    }

    /// Resets a stream after a stream error and notifies its handler.
    pub(super) fn reset(&mut self, stream_id: u32, reason: Reason) {
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            if stream.lost.is_some() {
                return;
            }
            let was_open = std::mem::take(&mut stream.counted);
            stream.abort(Lost::Protocol("protocol error on the stream"));
            self.open -= u32::from(was_open);
        }
        self.remember_reset(stream_id, reason);
    }

    fn remember_reset(&mut self, stream_id: u32, reason: Reason) {
        if self.resets.len() == MAX_REMEMBERED_RESETS {
            self.resets.pop_front();
        }
        self.resets.push_back(stream_id);
        frame::put_reset(&mut self.transport.output, stream_id, reason);
        self.wake_driver();
    }

    /// Removes an HTTP/2 stream after the code that served it has finished. If the local side of the stream was not
    /// completely sent, queues a RST_STREAM with `abort_reason`.
    pub(super) fn release(&mut self, stream_id: u32, abort_reason: Reason) {
        let Some(stream) = self.streams.remove(&stream_id) else {
            return;
        };
        if stream.counted {
            self.open -= 1;
        }
        if stream.lost.is_none() && self.error.is_none() {
            if !stream.sent {
                self.remember_reset(stream_id, abort_reason);
            } else if !stream.received {
                // Everything has been sent, but the peer is still sending, so reset the stream. A server reaches this
                // point when it has responded without needing the rest of the request (RFC 9113 §8.1). A client reaches
                // it when it does not want the rest of the response.
                let reason = match self.role {
                    Role::Server => Reason::NO_ERROR,
                    Role::Client => Reason::CANCEL,
                };
                self.remember_reset(stream_id, reason);
            }
            if self.role == Role::Server && stream.sent {
                self.early_resets = self.early_resets.saturating_sub(1);
            }
        }
        if self.streams.is_empty() {
            // Wake the connection's I/O task, which may be waiting for the last stream to end so that it can close the
            // connection.
            self.wake_driver();
        }
    }

    /// Counts a stream that was reset before it got a response, and fails if the Rapid Reset limit is exceeded.
    fn early_reset(&mut self) -> Result<(), (Reason, &'static str)> {
        if self.role == Role::Server {
            let now = Instant::now();
            let in_window = self
                .early_resets_since
                .is_some_and(|since| now < since + EARLY_RESET_WINDOW);
            if !in_window {
                (self.early_resets, self.early_resets_since) = (0, Some(now));
            }
            self.early_resets += 1;
            if self.early_resets > MAX_EARLY_RESETS {
                return Err((Reason::ENHANCE_YOUR_CALM, "too many streams were reset"));
            }
        }
        Ok(())
    }
}
