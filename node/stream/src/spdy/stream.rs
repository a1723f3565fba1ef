//! SPDY streams and their flow control windows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::frame::{CANCEL, Frame};
use super::header::Headers;
use crate::outgoing::StreamClosed;

/// The initial window size from the specification, used until a SETTINGS frame changes it.
pub(super) const INITIAL_WINDOW_BYTES: i64 = 64 * 1024;
/// The largest window that the specification allows.
pub(super) const MAX_WINDOW_BYTES: i64 = (1 << 31) - 1;

/// A stream that the client opened.
pub(crate) struct Stream {
    pub(super) headers: Headers,
    /// Data from the client. The channel closes when the client half-closes the stream.
    pub data: mpsc::Receiver<Bytes>,
    pub sender: StreamSender,
}

impl Stream {
    pub fn id(&self) -> u32 {
        self.sender.id
    }

    /// Returns the first value of a header. The name is case-insensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(header_name, _)| header_name.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }
}

/// A flow control window: the number of bytes that may be sent.
#[derive(Debug)]
pub(super) struct Window {
    available: AtomicI64,
    changed: Notify,
}

impl Window {
    pub fn new(bytes: i64) -> Window {
        Window {
            available: AtomicI64::new(bytes),
            changed: Notify::new(),
        }
    }

    pub fn add(&self, bytes: i64) {
        self.available.fetch_add(bytes, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    pub fn available(&self) -> i64 {
        self.available.load(Ordering::Acquire)
    }

    pub fn wake(&self) {
        self.changed.notify_waiters();
    }

    /// Waits until the window is open, and takes up to `wanted` bytes from it. Returns how many it took. If the peer does
    /// not use flow control, takes all of them at once, and the window can become negative.
    async fn take(&self, wanted: usize, flow_control: &AtomicBool) -> usize {
        let wanted = wanted as i64;
        loop {
            let changed = self.changed.notified();
            if !flow_control.load(Ordering::Acquire) {
                self.available.fetch_sub(wanted, Ordering::AcqRel);
                return wanted as usize;
            }
            let subtract = |available: i64| (available > 0).then(|| (available - wanted).max(0));
            match self
                .available
                .try_update(Ordering::AcqRel, Ordering::Acquire, subtract)
            {
                Ok(available) => return available.min(wanted) as usize,
                Err(_) => changed.await,
            }
        }
    }
}

/// The state that all streams of a SPDY connection share for sending: the outgoing frame queue and the connection-level
/// flow control window.
#[derive(Debug)]
pub(super) struct SendState {
    pub frames: mpsc::Sender<Frame>,
    pub window: Window,
    /// True once the client has shown that it uses flow control, by sending a WINDOW_UPDATE frame or an initial window
    /// size in a SETTINGS frame. Flow control windows are enforced only from then on, because Kubernetes clients do not
    /// implement them.
    pub flow_control: AtomicBool,
    /// The ID of the newest stream that the client has opened.
    pub last_stream: AtomicU32,
    pub disconnected: CancellationToken,
}

/// The sending half of a stream.
#[derive(Debug, Clone)]
pub(crate) struct StreamSender {
    pub(super) id: u32,
    pub(super) shared: Arc<SendState>,
    pub(super) window: Arc<Window>,
    /// Cancelled when the client resets the stream, or violates the protocol on it.
    pub(super) reset: CancellationToken,
}

impl StreamSender {
    async fn put(&self, frame: Frame) -> Result<(), StreamClosed> {
        tokio::select! {
            sent = self.shared.frames.send(frame) => sent.map_err(|_| StreamClosed),
            () = self.shared.disconnected.cancelled() => Err(StreamClosed),
        }
    }

    /// Accepts the stream by sending SYN_REPLY.
    pub async fn reply(&self) {
        let _ = self.put(Frame::Reply { stream: self.id }).await;
    }

    /// Sends data. Waits for space in the frame queue. If the peer uses flow control, also waits until the stream
    /// window and the connection window are open.
    pub async fn send(&self, mut bytes: Bytes) -> Result<(), StreamClosed> {
        while !bytes.is_empty() {
            let allowed = tokio::select! {
                biased;
                () = self.closed() => return Err(StreamClosed),
                allowed = self.take_from_windows(bytes.len()) => allowed,
            };
            self.put(Frame::Data {
                stream: self.id,
                bytes: bytes.split_to(allowed),
                last: false,
            })
            .await?;
        }
        Ok(())
    }

    /// Returns how many of `wanted` bytes both the stream window and the connection window allow, at least one.
    async fn take_from_windows(&self, wanted: usize) -> usize {
        let flow_control = &self.shared.flow_control;
        let reserved = self.window.take(wanted, flow_control).await;
        let allowed = self.shared.window.take(reserved, flow_control).await;
        self.window.add((reserved - allowed) as i64);
        allowed
    }

    /// Waits until the stream is reset or the client has disconnected.
    pub async fn closed(&self) {
        tokio::select! {
            () = self.reset.cancelled() => {}
            () = self.shared.disconnected.cancelled() => {}
        }
    }

    /// Half-closes the stream by sending FIN.
    pub async fn finish(&self) {
        if !self.reset.is_cancelled() {
            let _ = self
                .put(Frame::Data {
                    stream: self.id,
                    bytes: Bytes::new(),
                    last: true,
                })
                .await;
        }
    }

    /// Rejects or aborts the stream by sending RST_STREAM.
    pub async fn reset(&self) {
        let _ = self
            .put(Frame::Reset {
                stream: self.id,
                code: CANCEL,
            })
            .await;
    }
}
