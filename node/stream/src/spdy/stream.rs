//! SPDY streams and their flow control windows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::frame::{CANCEL, Frame};
use super::header::Headers;
use crate::outgoing::StreamClosed;

/// The initial window size from the specification, used until a SETTINGS frame changes it.
pub(super) const INITIAL_WINDOW_BYTES: i64 = 64 * 1024;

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

    pub fn wake(&self) {
        self.changed.notify_waiters();
    }

    /// Waits until the window is open. Returns immediately if the peer does not use flow control.
    async fn wait(&self, flow_control: &AtomicBool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if !flow_control.load(Ordering::Acquire) || self.available.load(Ordering::Acquire) > 0 {
                return;
            }
            changed.await;
        }
    }

    fn take(&self, bytes: usize) {
        self.available.fetch_sub(bytes as i64, Ordering::AcqRel);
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
    pub disconnected: CancellationToken,
}

/// The sending half of a stream.
#[derive(Debug, Clone)]
pub(crate) struct StreamSender {
    pub(super) id: u32,
    pub(super) shared: Arc<SendState>,
    pub(super) window: Arc<Window>,
    /// Cancelled when the client resets the stream.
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
    pub async fn send(&self, bytes: Bytes) -> Result<(), StreamClosed> {
        if self.reset.is_cancelled() {
            return Err(StreamClosed);
        }
        if bytes.is_empty() {
            return Ok(());
        }
        let windows_open = async {
            self.window.wait(&self.shared.flow_control).await;
            self.shared.window.wait(&self.shared.flow_control).await;
        };
        tokio::select! {
            () = windows_open => {}
            () = self.reset.cancelled() => return Err(StreamClosed),
            () = self.shared.disconnected.cancelled() => return Err(StreamClosed),
        }
        // Subtract the whole chunk from the stream's and the connection's flow control window, even if less space is
        // left. A window can then go negative by at most one chunk, which is acceptable because chunks are small.
        self.window.take(bytes.len());
        self.shared.window.take(bytes.len());
        self.put(Frame::Data {
            stream: self.id,
            bytes,
            last: false,
        })
        .await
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
