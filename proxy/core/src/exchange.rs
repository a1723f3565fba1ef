//! `Exchange` is the proxy's state machine for one HTTP request, from its headers to the end of its response. It
//! performs no I/O: it consumes events and emits the actions to perform (effects).
//!
//! The proxy's I/O layer, called the runtime, owns the sockets, connection pools and timers. It calls
//! [`Exchange::begin`] with a request's headers, performs the [`Effect`]s, and reports what happens through
//! [`Exchange::on`]. It sends [`Event::Time`] when [`Exchange::deadline`] is reached.
//!
//! ```text
//! begin ─ filters (auth, faults, limits …) ─ router ─ attempt ─ response ─ done
//!              │ delay, external call             ↑ backoff ↓ failed
//!              └ local reply ←───────────────────── limits, timeouts, resets
//! ```
//!
//! **Invariants**
//! - A request gets exactly one response, [`Effect::Reply`] or [`Effect::Forward`], unless the client disconnects
//!   first. Once a response has started, it can only complete or be reset.
//! - At most one upstream attempt is in flight. An attempt ends in one of three ways: its response ends, the runtime
//!   reports a failure, or the exchange emits [`Effect::Cancel`].
//! - The exchange owns its circuit breaker permits and releases them when it finishes or is dropped, in any state.
//! - Retries stay within the retry policy and the cluster's retry limit or budget.

mod auth;
mod begin;
mod connection;
mod effect;
mod filters;
mod hop;
mod outcome;
mod path;
mod reply;
mod response;
mod router;
mod timer;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;

use crate::config::{BucketStatus, Origin, Priority};
use crate::cors::AllowedOrigin;
use crate::fault::ActiveFault;
use crate::flags::Flags;
use crate::head::RequestHead;
use crate::headers::Headers;
use crate::metadata::Metadata;
use crate::retry_backoff::RetryState;
use crate::route::MatchedRoute;
use crate::span::SpanIds;
use crate::time::Nanos;
use crate::timeouts::Timeouts;
use crate::upstream::{ClusterState, Host, Lease};

pub use crate::peer_certificate::PeerCertificate;
pub use connection::{Connection, Context, Protocol};
pub use effect::{
    Attempt, Authorization, AuthzMutations, Effect, Event, HeaderEdit, MirrorRequest,
    RateLimitQuery, RateLimitVerdict, Reply, ResponseHead,
};
pub use outcome::Outcome;

/// The processing stage of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The request is paused in the filter at this index of the filter chain.
    Filter(usize, Wait),
    /// An upstream attempt is waiting for its response.
    Waiting,
    /// The request waits until this time, when the retry backoff ends.
    Backoff(Nanos),
    /// The response is being forwarded to the client.
    Streaming,
    /// The exchange has finished.
    Done,
}

/// The reason why a filter has paused the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// An injected delay, which ends at this time.
    Delay(Nanos),
    /// A call to the rate limit service, which times out at this time.
    RateLimit(Nanos),
    /// A call to an external authorization service.
    Authorizer,
}

/// The upstream attempt that is in flight.
#[derive(Debug)]
struct ActiveAttempt {
    host: Arc<Host>,
    /// The attempt's lease on a stream of an upstream connection. It is `None` until the connection pool has assigned
    /// one.
    lease: Option<Lease>,
    attached_at: Option<Nanos>,
    per_try_deadline: Option<Nanos>,
    stream_deadline: Option<Nanos>,
    last_activity: Nanos,
}

/// The router's state for a request that it forwards.
#[derive(Debug)]
struct Forwarding {
    cluster: Arc<ClusterState>,
    name: Arc<str>,
    priority: Priority,
    labels: Vec<(Arc<str>, Arc<str>)>,
    hash: Option<u64>,
    timeouts: Timeouts,
    retries: Option<RetryState>,
    attempts: u32,
    current: Option<ActiveAttempt>,
    /// The upstream host of the latest attempt for which a host was selected. The field is cleared when a new attempt
    /// starts with a selected host. It is set to that host when the attempt gets an upstream stream, or when the
    /// attempt is reset for a reason other than a circuit breaker overflow.
    last_host: Option<Arc<Host>>,
    route_deadline: Option<Nanos>,
    set_cookies: Vec<HeaderValue>,
    /// Whether the request body is buffered for another attempt.
    buffers_body: bool,
}

/// The state machine for one proxied HTTP request and its response. It runs the HTTP filters and routing, and handles
/// retries and timeouts.
#[derive(Debug)]
pub struct Exchange {
    connection: Arc<Connection>,
    head: RequestHead,
    remote: std::net::SocketAddr,
    internal: bool,
    grpc: bool,
    /// The encoding of the response, if the request was translated from gRPC-Web.
    grpc_web: Option<crate::grpc_web::Encoding>,
    /// Whether the request arrived with an `x-envoy-*` header that controls proxy behavior, such as retries or
    /// timeouts.
    has_control_headers: bool,
    upgrade: Option<Box<str>>,
    /// A random number that is generated once per request. It decides whether the request matches a route that applies
    /// to only a fraction of requests, and which weighted cluster is selected.
    random_value: u64,
    started_at: Nanos,
    start_unix_nanos: u64,
    matched_route: Option<MatchedRoute>,
    needs_tls: bool,
    stage: Stage,
    forwarding: Option<Box<Forwarding>>,
    request_ended: Option<Nanos>,
    response_started_at: Option<Nanos>,
    ended: Option<Nanos>,
    last_activity: Nanos,
    idle_timeout: Option<Duration>,
    stream_deadline: Option<Nanos>,
    request_deadline: Option<Nanos>,
    flags: Flags,
    details: Cow<'static, str>,
    transport_failure: Option<Box<str>>,
    status: Option<u16>,
    grpc_status: Option<u64>,
    is_local_reply: bool,
    cors: Option<AllowedOrigin>,
    rate_limit_status: Option<BucketStatus>,
    limit_headers: Option<Box<Headers>>,
    fault: Option<ActiveFault>,
    metadata: Metadata,
    /// Response header changes requested by external authorization services.
    response_edits: Vec<HeaderEdit>,
    span: Option<Box<SpanIds>>,
}

impl Exchange {
    /// Returns the request's method, path and headers, including the changes that the proxy has made so far. This is
    /// what is sent upstream.
    #[must_use]
    pub fn head(&self) -> &RequestHead {
        &self.head
    }

    /// Returns a copy of the request head for an attempt. The original is kept for retries.
    #[must_use]
    pub fn attempt_head(&self) -> RequestHead {
        self.head.clone()
    }

    /// Returns true if the request body must be buffered for possible retries or mirrors.
    #[must_use]
    pub fn buffers_body(&self) -> bool {
        self.forwarding
            .as_ref()
            .is_some_and(|forwarding| forwarding.buffers_body)
    }

    /// Returns the maximum number of body bytes to buffer, or `None` for the listener's buffer limit. The caller
    /// reports a larger body with [`Event::BodyTooLarge`].
    #[must_use]
    pub fn body_limit(&self) -> Option<u64> {
        let matched = self.matched_route.as_ref()?;
        matched
            .route()
            .request_body_buffer_limit
            .or(matched.virtual_host().request_body_buffer_limit)
    }

    /// Returns the requested upgrade protocol, such as `websocket`, if the upgrade is allowed.
    #[must_use]
    pub fn upgrade(&self) -> Option<&str> {
        self.upgrade.as_deref()
    }

    /// Returns the route that matched the request.
    #[must_use]
    pub fn matched_route(&self) -> Option<&MatchedRoute> {
        self.matched_route.as_ref()
    }

    /// Returns the upstream cluster of the request.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<ClusterState>> {
        self.forwarding
            .as_ref()
            .map(|forwarding| &forwarding.cluster)
    }

    /// Returns the host of the current or most recent attempt.
    #[must_use]
    pub fn host(&self) -> Option<&Arc<Host>> {
        self.forwarding.as_ref()?.last_host.as_ref()
    }

    /// Returns the number of attempts started.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.forwarding
            .as_ref()
            .map_or(0, |forwarding| forwarding.attempts)
    }

    /// Returns the client address, taken from `x-forwarded-for` if that header is trusted.
    #[must_use]
    pub fn remote(&self) -> std::net::SocketAddr {
        self.remote
    }

    /// Returns the trace and span IDs if the request is sampled.
    #[must_use]
    pub fn span(&self) -> Option<SpanIds> {
        self.span.as_deref().copied()
    }

    /// Returns true for a gRPC request.
    #[must_use]
    pub fn is_grpc(&self) -> bool {
        self.grpc
    }

    /// Returns the gRPC-Web encoding to apply to the response body, if any.
    #[must_use]
    pub fn grpc_web(&self) -> Option<crate::grpc_web::Encoding> {
        self.grpc_web
    }

    /// Returns true if the exchange has finished.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    /// Returns true while the response is being forwarded to the client.
    #[must_use]
    pub fn is_streaming(&self) -> bool {
        self.stage == Stage::Streaming
    }

    /// Returns the API resource, such as a VirtualService or DestinationRule, that produced the request's route or
    /// virtual host. Falls back to the resource that produced the upstream cluster.
    #[must_use]
    pub fn origin(&self) -> Option<&Origin> {
        let by_route = self.matched_route.as_ref().and_then(MatchedRoute::origin);
        by_route.or_else(|| self.cluster()?.config.origin.as_ref())
    }

    /// Records body activity in either direction, which resets the idle timeouts. This method is cheap enough to call
    /// for every chunk.
    pub fn touch(&mut self, now: Nanos) {
        self.last_activity = now;
        if let Some(current) = self
            .forwarding
            .as_mut()
            .and_then(|forwarding| forwarding.current.as_mut())
        {
            current.last_activity = now;
        }
    }
}
