//! The events that the proxy's I/O layer reports to an `Exchange` (the state machine for one HTTP request), and the
//! actions (effects) that the exchange requests in return.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};

use crate::config::{AppendAction, Authorizer, Entries, Origin, Priority, RateLimitFilter};
use crate::flags::Flags;
use crate::head::RequestHead;
use crate::headers::Headers;
use crate::outlier_detection::EjectionEvent;
use crate::rbac::Verdict;
use crate::retry_backoff::ResetReason;
use crate::upstream::{ClusterState, Host, Lease};

/// A response without its body.
#[derive(Clone, Debug, Default)]
pub struct ResponseHead {
    /// The response status.
    pub status: StatusCode,
    /// The response headers.
    pub headers: Headers,
}

/// An I/O or timer event that the proxy reports to the state machine of one HTTP request (`Exchange`).
#[derive(Debug)]
pub enum Event<'a> {
    /// The request body and trailers have been received completely.
    RequestEnd,
    /// The request body exceeds the buffer limit. The body is still forwarded, but is no longer buffered.
    BodyTooLarge,
    /// The body of a gRPC-Web text request is not valid base64.
    InvalidBase64,
    /// The attempt was assigned a stream on an upstream connection.
    Attached(Lease),
    /// A circuit breaker of the connection pool rejected the attempt.
    Overflow,
    /// The attempt failed with a connection failure or a reset. The string is the transport failure reason.
    UpstreamReset(ResetReason, &'a str),
    /// An informational response (1xx other than 101) arrived and is forwarded.
    Informational,
    /// The upstream response's status and headers arrived. If the `Exchange` decides to forward this response instead
    /// of retrying, it modifies `head` in place.
    Head {
        /// The response head.
        head: &'a mut ResponseHead,
        /// True if the response has no body or trailers.
        end: bool,
    },
    /// The response trailers arrived. The end of the response follows.
    Trailers(&'a Headers),
    /// The response was received completely and forwarded.
    ResponseEnd,
    /// The client disconnected.
    DownstreamDisconnect,
    /// The client reset its stream.
    DownstreamReset,
    /// The rate limit service responded.
    RateLimit(RateLimitVerdict),
    /// The external authorization service responded or timed out.
    Authorization(Authorization),
    /// The timer set for `Exchange::deadline` has fired. The request checks whether one of its timeouts or delays has
    /// expired.
    Time,
}

/// An action that the state machine of one HTTP request (`Exchange`) asks the proxy's I/O layer to perform.
#[derive(Debug)]
pub enum Effect {
    /// Send the request to an upstream host. Get a stream from the host's connection pool, then send the headers from
    /// [`super::Exchange::attempt_head`] and the request body.
    Attempt(Attempt),
    /// Cancel the attempt in flight: remove it from the pool's queue or reset its stream, and report no further events
    /// for it.
    Cancel,
    /// Send this local reply. The rest of the request may be discarded.
    Reply(Reply),
    /// Forward the upstream response: its modified head, then its body and trailers.
    Forward,
    /// Reset the response that is being sent to the client.
    ResetDownstream,
    /// Send a copy of the request, including its body, and discard the response.
    Mirror(MirrorRequest),
    /// Call the rate limit service.
    CallRateLimit(RateLimitQuery),
    /// Call an external authorization service. If the check needs the request body, first buffer the required part of
    /// it. The call's timeout starts only after that buffering.
    CallAuthorizer(Arc<Authorizer>),
    /// Record an authentication or authorization decision in statistics and logs.
    AuthDecision(Verdict),
    /// Log that outlier detection ejected a host.
    Ejected(EjectionEvent),
}

/// An upstream attempt to start.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The attempt number, starting at 1.
    pub number: u32,
    /// The upstream cluster.
    pub cluster: Arc<ClusterState>,
    /// The selected host.
    pub host: Arc<Host>,
    /// The routing priority, which selects the circuit breaker thresholds.
    pub priority: Priority,
}

/// A local reply: a response that the proxy generates itself.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The response status.
    pub status: StatusCode,
    /// The response headers, including `content-length` and, for gRPC, the gRPC status.
    pub headers: Headers,
    /// The response body, which is not sent for HEAD requests.
    pub body: Cow<'static, [u8]>,
    /// The response flags.
    pub flags: Flags,
    /// The reason for the reply, as in Envoy's `%RESPONSE_CODE_DETAILS%`.
    pub details: Cow<'static, str>,
    /// The API resource whose configuration caused the reply, if any.
    pub origin: Option<Origin>,
}

/// A mirrored request to send.
#[derive(Clone, Debug)]
pub struct MirrorRequest {
    /// The mirror cluster.
    pub cluster: Arc<ClusterState>,
    /// The selected host.
    pub host: Arc<Host>,
    /// The head of the mirrored request.
    pub head: RequestHead,
    /// Timeout of the mirrored request. `None` is unlimited.
    pub timeout: Option<Duration>,
}

/// A request to the rate limit service.
#[derive(Clone, Debug)]
pub struct RateLimitQuery {
    /// The rate limit service and the filter's settings.
    pub filter: Arc<RateLimitFilter>,
    /// The rate limit descriptors that were generated for the HTTP request. Each is a list of key-value pairs.
    pub descriptors: Vec<Entries>,
}

/// The response of the rate limit service.
#[derive(Clone, Debug)]
pub enum RateLimitVerdict {
    /// The request is within the limit.
    Ok {
        /// Headers to add to the request.
        request_headers: Headers,
        /// Headers to add to the response.
        response_headers: Headers,
    },
    /// The request exceeds the limit.
    OverLimit {
        /// Headers to add to the response.
        response_headers: Headers,
        /// The response's body.
        body: Vec<u8>,
    },
    /// The call failed or returned an invalid response.
    Error,
}

/// The result of an external authorization check.
#[derive(Clone, Debug)]
pub enum Authorization {
    /// The request is allowed, with these modifications.
    Allowed(AuthzMutations),
    /// The request is denied with this response head and body.
    Denied(ResponseHead, Vec<u8>),
    /// The request body exceeds the limit for the check.
    TooLarge,
    /// The call failed or returned an invalid response.
    Error,
}

/// The modifications that an authorization service makes to a request that it allows.
#[derive(Clone, Debug, Default)]
pub struct AuthzMutations {
    /// Changes to the request headers.
    pub request: Vec<HeaderEdit>,
    /// The request headers to remove after the changes in `request` have been applied.
    pub removed: Vec<HeaderName>,
    /// Query parameters to set, or to remove if the value is `None`.
    pub parameters: Vec<(String, Option<String>)>,
    /// Changes to the response headers.
    pub response: Vec<HeaderEdit>,
}

/// A header name and value, and how to treat an existing header of that name.
pub type HeaderEdit = (HeaderName, HeaderValue, AppendAction);
