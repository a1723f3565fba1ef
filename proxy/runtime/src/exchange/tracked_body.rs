//! The body of a forwarded response, which drives its exchange until the response ends.

use std::any::Any;
use std::pin::Pin;
use std::task::{Context as Task, Poll};

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use trireme_http_codec::h1::BodyError;
use trireme_http_codec::{Body, Timed};
use trireme_proxy_core::Nanos;
use trireme_proxy_core::exchange::{Event, Exchange};
use trireme_proxy_core::retry_backoff::ResetReason;

use super::{DownstreamAction, InFlight};

/// A response body that reports data, trailers and errors to the request state machine while the body is streamed to
/// the client.
pub(super) struct TrackedBody {
    pub inner: Body,
    pub running: Box<InFlight>,
    pub upgraded: bool,
    pub _guard: Option<Box<dyn Any>>,
}

impl TrackedBody {
    fn end(&mut self, event: Event<'_>) {
        self.running.on(event);
        self.running.run_effects();
        if self.running.exchange.is_done() {
            self.running.finish();
        }
    }

    /// Handles the request's timeouts while the response body is streaming. The `deadline` function returns when the
    /// next relevant timeout expires. Returns `Ready` when the request has been aborted.
    fn poll_aborted(
        &mut self,
        deadline: fn(&Exchange) -> Option<Nanos>,
        task: &mut Task<'_>,
    ) -> Poll<()> {
        let in_flight = &mut self.running;
        while !matches!(
            in_flight.run_effects(),
            Some(DownstreamAction::Abort | DownstreamAction::Local(_))
        ) {
            std::task::ready!(in_flight.poll_time(deadline(&in_flight.exchange), task));
        }
        in_flight.finish();
        Poll::Ready(())
    }

    fn failed(&mut self, error: &BodyError) {
        let reset_reason = match error {
            BodyError::Connection(_) => ResetReason::ConnectionTermination,
            BodyError::Truncated | BodyError::Chunk(_) | BodyError::Length | BodyError::Base64 => {
                ResetReason::ProtocolError
            }
            BodyError::Reset(_) | BodyError::Cancelled => ResetReason::RemoteReset,
        };
        self.end(Event::UpstreamReset(reset_reason, ""));
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Task<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        if this.running.finished {
            return Poll::Ready(None);
        }
        this.running.refresh_clock();
        match Pin::new(&mut this.inner).poll_frame(task) {
            Poll::Ready(None) => {
                this.end(Event::ResponseEnd);
                Poll::Ready(None)
            }
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    this.running.response_bytes += data.len() as u64;
                    this.running.exchange.touch(this.running.now);
                    // If this is the last chunk of the body, reuse its timestamp for the end-of-response event. As in
                    // Envoy, a response ends when its last chunk is passed downstream.
                    this.running.clock_is_fresh = this.inner.is_end_stream();
                } else if let Some(trailers) = frame.trailers_ref() {
                    this.running.on(Event::Trailers(&trailers.into()));
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => {
                this.failed(&error);
                Poll::Ready(Some(Err(error)))
            }
            Poll::Pending => {
                this.running.check_request_body(task);
                this.poll_aborted(Exchange::deadline, task)
                    .map(|()| Some(Err(BodyError::Cancelled)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        !self.upgraded && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Timed for TrackedBody {
    fn poll_expired(mut self: Pin<&mut Self>, task: &mut Task<'_>) -> Poll<()> {
        // As in Envoy, route timeouts stop applying once the upstream's last byte has arrived.
        if self.inner.is_received() {
            self.poll_aborted(Exchange::downstream_deadline, task)
        } else {
            self.poll_aborted(Exchange::deadline, task)
        }
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        if !self.running.finished && (self.upgraded || self.inner.is_end_stream()) {
            self.running.refresh_clock();
            self.end(Event::ResponseEnd);
        }
    }
}
