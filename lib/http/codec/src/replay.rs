//! Request body buffering for retries. The body is recorded, up to a limit, while the first attempt streams it. As in
//! Envoy, a body over the limit is discarded and the request is not retried.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Body as _, Frame, SizeHint};

use crate::body::Body;
use crate::h1::BodyError;

/// Maximum size of a recorded body. This is Envoy's default `per_connection_buffer_limit_bytes`.
pub const MAX_RECORDED_BYTES: usize = 1024 * 1024;

struct Recording {
    source: Body,
    chunks: Vec<Bytes>,
    bytes: usize,
    limit: usize,
    recording: bool,
    /// True once an upstream attempt has been given a reader for this request body.
    replayed: bool,
    trailers: Option<HeaderMap>,
    complete: bool,
    failed: Option<BodyError>,
    /// Task to wake when the body completes or exceeds the limit.
    watcher: Option<Waker>,
}

/// Progress of an incoming request body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BodyProgress {
    /// Number of bytes received.
    pub bytes: u64,
    /// True if the whole body has been received.
    pub complete: bool,
    /// True if the body exceeds the buffer limit.
    pub overflowed: bool,
}

/// Records one request body so that it can be replayed.
#[derive(Clone)]
pub struct Recorder(Rc<RefCell<Recording>>);

/// The request body as read by one attempt.
pub struct Replay {
    pub(crate) recorder: Recorder,
    at: usize,
    trailers_sent: bool,
}

impl Recorder {
    /// Records up to `limit` bytes of a body.
    #[must_use]
    pub fn new(source: Body, limit: usize) -> Self {
        let complete = source.is_end_stream();
        Self(Rc::new(RefCell::new(Recording {
            source,
            chunks: Vec::new(),
            bytes: 0,
            limit,
            recording: true,
            replayed: false,
            trailers: None,
            complete,
            failed: None,
            watcher: None,
        })))
    }

    /// Returns a reader of the request body for a new upstream attempt, starting at the first byte. Once the buffered
    /// data has been discarded, readers returned by earlier calls must no longer be used.
    #[must_use]
    #[inline]
    pub fn replay(&self) -> Replay {
        self.0.borrow_mut().replayed = true;
        Replay {
            recorder: self.clone(),
            at: 0,
            trailers_sent: false,
        }
    }

    /// Returns the body's progress, and arranges for the task to be woken when the body completes or overflows.
    ///
    /// While no attempt is reading the body, this method reads the body into the buffer. This is necessary because the
    /// route timeout starts only when the request is complete. If nothing read the body, the timeout would never start
    /// for a request that is waiting for a connection.
    #[must_use]
    pub fn progress(&self, context: &mut Context<'_>) -> BodyProgress {
        let unread = Rc::strong_count(&self.0) == 1;
        let mut recording = self.0.borrow_mut();
        while unread && recording.may_fill() {
            if !matches!(recording.poll_more(context), Poll::Ready(Some(Ok(_)))) {
                break;
            }
        }
        if !recording.complete {
            match &mut recording.watcher {
                Some(waker) => waker.clone_from(context.waker()),
                None => recording.watcher = Some(context.waker().clone()),
            }
        }
        recording.progress()
    }

    /// Stops recording, because there will be no further attempt.
    #[inline]
    pub fn stop_recording(&self) {
        self.0.borrow_mut().recording = false;
    }

    /// Queues a 100 response if the client waits for one before it sends the body. See [`Body::send_continue`].
    pub fn send_continue(&self) {
        self.0.borrow().source.send_continue();
    }

    /// Returns true if reading the body failed because it is not valid base64.
    #[must_use]
    #[inline]
    pub fn has_invalid_base64(&self) -> bool {
        matches!(self.0.borrow().failed, Some(BodyError::Base64))
    }

    /// Raises the buffer limit to at least `bytes`, unless recording has already stopped.
    #[inline]
    pub fn raise_limit(&self, bytes: usize) {
        let mut recording = self.0.borrow_mut();
        if recording.recording {
            recording.limit = recording.limit.max(bytes);
        }
    }

    /// Returns at most the first `bytes` bytes of the recorded body. This method may be called only before the first
    /// attempt.
    #[must_use]
    #[inline]
    pub fn prefix(&self, bytes: usize) -> Bytes {
        self.0
            .borrow()
            .chunks
            .iter()
            .flatten()
            .copied()
            .take(bytes)
            .collect()
    }

    /// Returns a copy of the complete body, if it was recorded.
    #[must_use]
    pub fn copy(&self) -> Option<Bytes> {
        let recording = self.0.borrow();
        if !recording.complete || !recording.recording {
            return None;
        }
        if let [only] = recording.chunks.as_slice() {
            return Some(only.clone());
        }
        let mut body = BytesMut::with_capacity(recording.bytes);
        for chunk in &recording.chunks {
            body.extend_from_slice(chunk);
        }
        Some(body.freeze())
    }
}

/// Free space that the retry buffer must have before more of the request body is read ahead into it. This applies once
/// an upstream attempt has started to read the body. Without this headroom, a chunk that is read ahead could overflow
/// the buffer, and would be discarded without ever being sent upstream.
const READ_AHEAD_HEADROOM_BYTES: usize = 64 * 1024;

impl Recording {
    fn may_fill(&self) -> bool {
        let has_headroom = !self.replayed || self.bytes + READ_AHEAD_HEADROOM_BYTES <= self.limit;
        !self.complete && self.failed.is_none() && self.recording && has_headroom
    }

    fn progress(&self) -> BodyProgress {
        BodyProgress {
            bytes: self.bytes as u64,
            complete: self.complete,
            overflowed: self.bytes > self.limit,
        }
    }

    fn wake(&mut self) {
        if let Some(waker) = self.watcher.take() {
            waker.wake();
        }
    }

    fn poll_more(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(error) = &self.failed {
            return Poll::Ready(Some(Err(error.clone())));
        }
        match ready!(Pin::new(&mut self.source).poll_frame(context)) {
            None => {
                self.complete = true;
                self.wake();
                Poll::Ready(None)
            }
            Some(Err(error)) => {
                self.failed = Some(error.clone());
                self.wake();
                Poll::Ready(Some(Err(error)))
            }
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    self.bytes += data.len();
                    if self.bytes > self.limit && self.recording {
                        self.recording = false;
                        // The body exceeds the limit, so it cannot be replayed. If no attempt has read the data yet,
                        // keep the data for the first attempt.
                        if self.replayed {
                            self.chunks = Vec::new();
                        } else {
                            self.chunks.push(data.clone());
                        }
                        self.wake();
                    }
                    if self.recording {
                        self.chunks.push(data.clone());
                    }
                } else if let Some(trailers) = frame.trailers_ref() {
                    self.trailers = Some(trailers.clone());
                    self.complete = true;
                }
                if self.source.is_end_stream() {
                    self.complete = true;
                }
                if self.complete {
                    self.wake();
                }
                Poll::Ready(Some(Ok(frame)))
            }
        }
    }
}

impl http_body::Body for Replay {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        let mut recording = this.recorder.0.borrow_mut();
        if let Some(chunk) = recording.chunks.get(this.at) {
            this.at += 1;
            return Poll::Ready(Some(Ok(Frame::data(chunk.clone()))));
        }
        if recording.complete {
            if !this.trailers_sent
                && let Some(trailers) = recording.trailers.clone()
            {
                this.trailers_sent = true;
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
            return Poll::Ready(None);
        }
        let frame = ready!(recording.poll_more(context));
        if let Some(Ok(frame)) = &frame {
            if frame.is_trailers() {
                this.trailers_sent = true;
            } else {
                this.at = recording.chunks.len();
            }
        }
        Poll::Ready(frame)
    }

    #[inline]
    fn is_end_stream(&self) -> bool {
        let recording = self.recorder.0.borrow();
        recording.complete
            && self.at >= recording.chunks.len()
            && (self.trailers_sent || recording.trailers.is_none())
    }

    #[inline]
    fn size_hint(&self) -> SizeHint {
        let recording = self.recorder.0.borrow();
        if self.at == 0 && recording.bytes == 0 {
            return recording.source.size_hint();
        }
        SizeHint::new()
    }
}
