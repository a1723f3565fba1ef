//! One attempt: a connection from the pool, the request on it, and the head of the response.

use std::any::Any;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BytesMut;
use http::{HeaderName, HeaderValue, StatusCode};
use trireme_proxy_core::config::Scheme;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;
use trireme_proxy_core::retry_backoff::ResetReason;
use trireme_proxy_core::upstream::{ClusterState, Lease as Permit};

use crate::body::Body;
use crate::h1::client::{self, SendError};
use crate::h2::{self, Lost};
use crate::net::{Local, Stream};
use crate::pool::{HostPool, Lease, PoolError, StreamSlot};

/// A request refused by a connection that was going away goes to another so often. Nothing of it was sent.
const MAX_CONNECTION_SWITCHES: u32 = 2;

/// A response whose body follows.
pub struct Received {
    /// Its status.
    pub status: StatusCode,
    /// Its headers.
    pub headers: Headers,
    /// Its body.
    pub body: Body,
    /// With status 101: the upstream's connection and what was read of it.
    pub upgrade: Option<(Stream, BytesMut)>,
    /// What it occupies until its body has ended.
    pub guard: Option<Box<dyn Any>>,
}

/// Why an attempt failed.
#[derive(Debug)]
pub enum Failure {
    /// A limit refused.
    Overflow,
    /// It broke.
    Broken(ResetReason, String),
    /// The client's side of the body failed; the client's connection deals with it.
    Client,
}

enum Stage {
    Acquiring(Local<'static, Result<(Lease, Permit), PoolError>>),
    Attached(Lease),
    Http1(client::Sending),
    Http2(h2::client::Sending, Option<StreamSlot>),
    Resending(Local<'static, Result<Received, Failure>>),
    Done,
}

/// What an attempt comes to next.
pub enum Progress {
    /// It has a place on a connection; [`Attempt::send`] is to follow.
    Attached(Permit),
    /// The response's head.
    Head(Box<Received>),
    /// It failed.
    Failed(Failure),
}

/// One attempt.
pub struct Attempt {
    pool: Rc<HostPool>,
    cluster: Arc<ClusterState>,
    stage: Stage,
}

fn pool_failure(error: PoolError) -> Failure {
    match error {
        PoolError::Overflow => Failure::Overflow,
        PoolError::Timeout => Failure::Broken(ResetReason::ConnectionTimeout, String::new()),
        PoolError::Connect(reason) => Failure::Broken(ResetReason::RemoteConnectionFailure, reason),
    }
}

impl Attempt {
    /// Begins one. What is ready at once is given back with it.
    #[must_use]
    pub fn begin(pool: Rc<HostPool>, cluster: Arc<ClusterState>) -> (Self, Option<Progress>) {
        let (stage, progress) = match pool.acquire_ready(&cluster) {
            Some(Ok((lease, permit))) => (Stage::Attached(lease), Some(Progress::Attached(permit))),
            Some(Err(error)) => (Stage::Done, Some(Progress::Failed(pool_failure(error)))),
            None => {
                let (pool, cluster) = (pool.clone(), cluster.clone());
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
            },
            progress,
        )
    }

    /// Sends the request on the connection that was attached. What becomes of its scheme concerns HTTP/2 only.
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
                        let (pool, cluster) = (self.pool.clone(), self.cluster.clone());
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

    /// What it comes to next.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<Progress> {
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
            Stage::Http1(sending) => match Pin::new(sending).poll(context) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(result) => {
                    self.stage = Stage::Done;
                    Poll::Ready(match result {
                        Ok(received) => Progress::Head(Box::new(Received {
                            status: received.status,
                            headers: received.headers,
                            body: received.body,
                            upgrade: received.upgrade,
                            guard: None,
                        })),
                        Err(SendError::Closed(_)) => Progress::Failed(Failure::Broken(
                            ResetReason::ConnectionTermination,
                            String::new(),
                        )),
                        Err(SendError::Protocol(error)) => Progress::Failed(Failure::Broken(
                            ResetReason::ProtocolError,
                            error.to_string(),
                        )),
                        Err(SendError::Request(_)) => Progress::Failed(Failure::Client),
                    })
                }
            },
            Stage::Http2(sending, slot) => match Pin::new(sending).poll(context) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(result) => {
                    let slot = slot.take();
                    self.stage = Stage::Done;
                    Poll::Ready(match (result, slot) {
                        (Ok(response), Some(slot)) => {
                            Progress::Head(Box::new(received(response, slot)))
                        }
                        (Ok(_), None) => Progress::Failed(Failure::Client),
                        (Err(error), _) => Progress::Failed(stream_failure(error)),
                    })
                }
            },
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

/// What the end of an HTTP/2 stream means for an attempt.
fn stream_failure(error: h2::client::SendError) -> Failure {
    let cause = match error {
        h2::client::SendError::Request => return Failure::Client,
        h2::client::SendError::Lost(cause) => cause,
    };
    match cause {
        Lost::Refused => Failure::Broken(ResetReason::RemoteRefusedStream, String::new()),
        Lost::Reset(_) => Failure::Broken(ResetReason::RemoteReset, String::new()),
        Lost::Protocol(reason) => Failure::Broken(ResetReason::ProtocolError, reason.to_owned()),
        Lost::Connection(_) => Failure::Broken(ResetReason::ConnectionTermination, String::new()),
    }
}

fn received(response: h2::client::Received, slot: StreamSlot) -> Received {
    Received {
        status: response.status,
        headers: response.headers,
        body: response.body,
        upgrade: None,
        guard: Some(Box::new(slot)),
    }
}

/// Sends a request that its connection did not take any more on another.
async fn resend(
    pool: Rc<HostPool>,
    cluster: Arc<ClusterState>,
    head: RequestHead,
    extra: Option<(HeaderName, HeaderValue)>,
    body: Body,
) -> Result<Received, Failure> {
    let mut body = body;
    for _ in 0..MAX_CONNECTION_SWITCHES {
        let Lease::Http2(sender, slot) = pool.acquire(&cluster).await.map_err(pool_failure)?.0
        else {
            return Err(Failure::Broken(
                ResetReason::ProtocolError,
                "the upstream changed its protocol".into(),
            ));
        };
        let extra = extra.as_ref().map(|(name, value)| (name, value));
        match sender.send(&head, head.https, extra, body) {
            Ok(sending) => {
                return sending
                    .await
                    .map(|response| received(response, slot))
                    .map_err(stream_failure);
            }
            Err(unsent) => body = unsent,
        }
    }
    Err(Failure::Broken(
        ResetReason::RemoteRefusedStream,
        "connections kept draining before the request was sent".into(),
    ))
}
