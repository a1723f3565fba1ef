//! A single upstream attempt: acquires a pooled connection, sends the request and receives the response head.

use std::any::Any;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use http::{HeaderName, HeaderValue, StatusCode};
use trireme_http_codec::h1::client::{self, SendError};
use trireme_http_codec::h2::{self, Lost};
use trireme_http_codec::{Body, InterimResponse};
use trireme_proxy_core::config::Scheme;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;
use trireme_proxy_core::retry_backoff::ResetReason;
use trireme_proxy_core::upstream::{ClusterState, Lease as Permit};
use trireme_proxy_xds::metadata::UNREACHED_HEADER;

use crate::net::{Local, Stream};
use crate::pool::{HostPool, Lease, PoolError, StreamSlot};

/// Maximum number of times that a request is moved to another upstream HTTP/2 connection because its connection is
/// draining and accepts no new streams. Moving the request is safe, because no part of it has been sent.
const MAX_CONNECTION_SWITCHES: u32 = 2;

static UNREACHED: HeaderName = HeaderName::from_static(UNREACHED_HEADER);

/// An upstream response whose head has arrived and whose body is still streaming.
pub struct UpstreamResponse {
    /// Response status.
    pub status: StatusCode,
    /// Response headers.
    pub headers: Headers,
    /// Response body.
    pub body: Body,
    /// For status 101 (Switching Protocols), the upstream connection and the bytes already read from it.
    pub upgrade: Option<(Stream, BytesMut)>,
    /// Resources, such as an HTTP/2 stream slot, that are held until the body ends.
    pub guard: Option<Box<dyn Any>>,
}

/// The reason that an attempt failed.
#[derive(Debug)]
pub enum Failure {
    /// A circuit breaker rejected the attempt.
    Overflow,
    /// The upstream connection or stream failed, with a detail message.
    Reset(ResetReason, String),
    /// Reading the request body from the downstream client failed. The task that serves the client's connection handles
    /// this error.
    Client,
}

enum Stage {
    Acquiring(Local<'static, Result<(Lease, Permit), PoolError>>),
    Attached(Lease),
    Http1(client::ResponseFuture),
    Http2(h2::client::ResponseFuture, Option<StreamSlot>),
    Resending(Local<'static, Result<UpstreamResponse, Failure>>),
    Done,
}

/// The next event of an attempt.
pub enum Progress {
    /// A connection was acquired. The caller must call [`Attempt::send`] next.
    Attached(Permit),
    /// The response head arrived.
    Head(Box<UpstreamResponse>),
    /// The attempt failed.
    Failed(Failure),
}

/// State machine of one upstream attempt.
pub struct Attempt {
    pool: Rc<HostPool>,
    cluster: Arc<ClusterState>,
    stage: Stage,
    interim: Option<Box<InterimResponse>>,
}

fn pool_failure(error: PoolError) -> Failure {
    match error {
        PoolError::Overflow => Failure::Overflow,
        PoolError::Timeout => Failure::Reset(ResetReason::ConnectionTimeout, String::new()),
        PoolError::Connect(reason) => Failure::Reset(ResetReason::RemoteConnectionFailure, reason),
    }
}

impl Attempt {
    /// Starts one attempt to send a request upstream by acquiring a connection from `pool`. If the pool immediately
    /// provides a connection or fails, that result is returned as the `Progress`.
    #[must_use]
    pub fn begin(pool: Rc<HostPool>, cluster: Arc<ClusterState>) -> (Self, Option<Progress>) {
        let (stage, progress) = match pool.acquire_ready(&cluster) {
            Some(Ok((lease, permit))) => (Stage::Attached(lease), Some(Progress::Attached(permit))),
            Some(Err(error)) => (Stage::Done, Some(Progress::Failed(pool_failure(error)))),
            None => {
                let pool = pool.clone();
                let cluster = cluster.clone();
                (
                    Stage::Acquiring(Box::pin(async move { pool.acquire(&cluster).await })),
                    None,
                )
            }
        };
        (
            Self {
                pool,
                cluster,
                stage,
                interim: None,
            },
            progress,
        )
    }

    /// Sends the request on the upstream connection that this attempt has acquired. `scheme` is used only for the
    /// `:scheme` pseudo-header of HTTP/2. `extra` is one additional header to send.
    pub fn send(
        &mut self,
        head: &RequestHead,
        scheme: Scheme,
        extra: Option<(&HeaderName, &HeaderValue)>,
        body: Body,
    ) {
        let stage = std::mem::replace(&mut self.stage, Stage::Done);
        self.stage = match stage {
            Stage::Attached(Lease::Http1(connection)) => {
                let owner: Rc<dyn client::Recycler> = self.pool.clone();
                Stage::Http1(client::send(connection, head, extra, body, Some(owner)))
            }
            Stage::Attached(Lease::Http2(sender, slot)) => {
                let https = match scheme {
                    Scheme::MatchUpstream => self.pool.dialer().tls.is_some(),
                    Scheme::Kept | Scheme::Overwritten { .. } => head.https,
                };
                match sender.send(head, https, extra, body) {
                    Ok(sending) => Stage::Http2(sending, Some(slot)),
                    Err(body) => {
                        let extra = extra.map(|(name, value)| (name.clone(), value.clone()));
                        let pool = self.pool.clone();
                        let cluster = self.cluster.clone();
                        let head = RequestHead {
                            https,
                            ..head.clone()
                        };
                        Stage::Resending(Box::pin(resend(pool, cluster, head, extra, body)))
                    }
                }
            }
            other => other,
        };
    }

    /// Returns true if the upstream is a mesh proxy, with which headers that only proxies may set can be exchanged.
    pub fn is_to_mesh_proxy(&self) -> bool {
        self.pool.dialer().is_mesh
    }

    /// Takes the interim response that the last poll has received, if any.
    pub fn take_interim(&mut self) -> Option<Box<InterimResponse>> {
        self.interim.take()
    }

    /// Polls for the attempt's next event.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<Progress> {
        let mut progress = self.poll_stage(context);
        if let Poll::Ready(Progress::Head(response)) = &mut progress
            && !self.is_to_mesh_proxy()
        {
            // An application that relays this header has processed the request, which must not be sent again.
            response.headers.remove(&UNREACHED);
        }
        progress
    }

    fn poll_stage(&mut self, context: &mut Context<'_>) -> Poll<Progress> {
        match &mut self.stage {
            Stage::Acquiring(acquiring) => match acquiring.as_mut().poll(context) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(Ok((lease, permit))) => {
                    self.stage = Stage::Attached(lease);
                    Poll::Ready(Progress::Attached(permit))
                }
                Poll::Ready(Err(error)) => {
                    self.stage = Stage::Done;
                    Poll::Ready(Progress::Failed(pool_failure(error)))
                }
            },
            Stage::Http1(sending) => {
                let polled = Pin::new(&mut *sending).poll(context);
                self.interim = sending.take_interim();
                let result = ready!(polled);
                self.stage = Stage::Done;
                Poll::Ready(match result {
                    Ok(received) => Progress::Head(Box::new(UpstreamResponse {
                        status: received.status,
                        headers: received.headers,
                        body: received.body,
                        upgrade: received.upgrade,
                        guard: None,
                    })),
                    Err(SendError::Closed(_)) => Progress::Failed(Failure::Reset(
                        ResetReason::ConnectionTermination,
                        String::new(),
                    )),
                    Err(SendError::Protocol(error)) => Progress::Failed(Failure::Reset(
                        ResetReason::ProtocolError,
                        error.to_string(),
                    )),
                    Err(SendError::Request(_)) => Progress::Failed(Failure::Client),
                })
            }
            Stage::Http2(sending, slot) => {
                let polled = Pin::new(&mut *sending).poll(context);
                self.interim = sending.take_interim();
                let result = ready!(polled);
                let slot = slot.take();
                self.stage = Stage::Done;
                Poll::Ready(match (result, slot) {
                    (Ok(response), Some(slot)) => {
                        Progress::Head(Box::new(upstream_response(response, slot)))
                    }
                    (Ok(_), None) => Progress::Failed(Failure::Client),
                    (Err(error), _) => Progress::Failed(stream_failure(error)),
                })
            }
            Stage::Resending(sending) => match sending.as_mut().poll(context) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(result) => {
                    self.stage = Stage::Done;
                    Poll::Ready(match result {
                        Ok(received) => Progress::Head(Box::new(received)),
                        Err(failure) => Progress::Failed(failure),
                    })
                }
            },
            Stage::Attached(_) | Stage::Done => Poll::Pending,
        }
    }
}

/// Converts an HTTP/2 stream error to an attempt failure.
fn stream_failure(error: h2::client::SendError) -> Failure {
    let cause = match error {
        h2::client::SendError::Request => return Failure::Client,
        h2::client::SendError::Lost(cause) => cause,
    };
    match cause {
        Lost::Refused => Failure::Reset(ResetReason::RemoteRefusedStream, String::new()),
        Lost::Reset(_) => Failure::Reset(ResetReason::RemoteReset, String::new()),
        Lost::Protocol(reason) => Failure::Reset(ResetReason::ProtocolError, reason.to_owned()),
        Lost::Connection(_) => Failure::Reset(ResetReason::ConnectionTermination, String::new()),
    }
}

fn upstream_response(response: h2::client::UpstreamResponse, slot: StreamSlot) -> UpstreamResponse {
    UpstreamResponse {
        status: response.status,
        headers: response.headers,
        body: response.body,
        upgrade: None,
        guard: Some(Box::new(slot)),
    }
}

/// Resends a request on another connection after the original connection stopped accepting new streams.
async fn resend(
    pool: Rc<HostPool>,
    cluster: Arc<ClusterState>,
    head: RequestHead,
    extra: Option<(HeaderName, HeaderValue)>,
    body: Body,
) -> Result<UpstreamResponse, Failure> {
    let mut body = body;
    for _ in 0..MAX_CONNECTION_SWITCHES {
        let Lease::Http2(sender, slot) = pool.acquire(&cluster).await.map_err(pool_failure)?.0
        else {
            return Err(Failure::Reset(
                ResetReason::ProtocolError,
                "cannot resend the request: the new upstream connection does not use HTTP/2".into(),
            ));
        };
        let extra = extra.as_ref().map(|(name, value)| (name, value));
        match sender.send(&head, head.https, extra, body) {
            Ok(sending) => {
                return sending
                    .await
                    .map(|response| upstream_response(response, slot))
                    .map_err(stream_failure);
            }
            Err(unsent) => body = unsent,
        }
    }

    Err(Failure::Reset(
        ResetReason::RemoteRefusedStream,
        "failed to send the request: all attempted upstream connections were draining".into(),
    ))
}
