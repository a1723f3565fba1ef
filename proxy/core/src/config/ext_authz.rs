//! Configuration of external authorization (Envoy's `ext_authz` filters).

use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;

use super::matcher::StringMatcher;
use super::metadata_matcher::MetadataMatcher;
use crate::format::Format;
use crate::metadata::Metadata;

/// An external service, such as an authorization server or a trace collector, that the proxy calls on its own behalf.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExternalService {
    /// The name of the upstream Envoy cluster through which the proxy reaches the external service.
    pub cluster: Arc<str>,
    /// The `:authority` header of the proxy's calls to the external service. If it is `None`, the hostname that is part
    /// of the service's cluster name is used.
    pub authority: Option<Arc<str>>,
    /// Timeout of one call, including connection setup.
    pub timeout: Duration,
    /// Headers to set in every call.
    pub headers: Vec<(HeaderName, Format)>,
}

/// Configuration of an HTTP or network `ext_authz` filter.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Authorizer {
    /// The authorization service.
    pub service: ExternalService,
    /// Settings for an HTTP authorization service. `None` selects gRPC.
    pub http: Option<HttpAuthorizer>,
    /// If set, only requests whose dynamic metadata matches are sent to the external authorization service. If `None`,
    /// all requests are.
    pub only_if: Option<MetadataMatcher>,
    /// Selects the request headers that are sent to the external authorization service. If it is `None`, a gRPC service
    /// gets all headers and an HTTP service gets the `authorization` header.
    pub allowed_headers: Option<Vec<StringMatcher>>,
    /// How much of the request body to include in the check.
    pub body: Option<BodyBuffering>,
    /// Whether requests are allowed when the service fails to respond (`failure_mode_allow`).
    pub fails_open: bool,
    /// The response status when the service fails to respond and `fails_open` is false.
    pub status_on_error: u16,
    /// Whether the route is selected again after the service has modified the request.
    pub clear_route_cache: bool,
}

impl Authorizer {
    /// Returns true if a request with this dynamic metadata must be checked.
    #[must_use]
    pub fn applies_to(&self, metadata: &Metadata) -> bool {
        self.only_if
            .as_ref()
            .is_none_or(|matcher| matcher.matches(metadata))
    }
}

/// Settings for an HTTP authorization service. The service receives a copy of the request, and allows the request by
/// responding with status 200.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HttpAuthorizer {
    /// Prefix to prepend to the request path.
    pub path_prefix: Arc<str>,
    /// Selects the headers to copy from the authorization service's response to the upstream request, if the request is
    /// allowed.
    pub to_upstream: Vec<StringMatcher>,
    /// Selects the headers to copy from the authorization service's response to the response that the client receives,
    /// if the request is allowed.
    pub to_client: Vec<StringMatcher>,
    /// Selects the headers to copy from the authorization service's response to the response that the client receives,
    /// if the request is denied. An empty list selects all headers.
    pub to_denied_client: Vec<StringMatcher>,
}

/// How much of the request body is buffered and sent to the authorization service (`with_request_body`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyBuffering {
    /// Maximum number of body bytes.
    pub max_bytes: usize,
    /// Whether a body longer than `max_bytes` is truncated for the check. If false, such a request is rejected
    /// with 413.
    pub partial: bool,
    /// Whether the request body is sent to a gRPC authorization service as raw bytes instead of as a string.
    pub as_bytes: bool,
}
