//! A service that says who may pass: Envoy's `ext_authz`.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;

use super::matcher::StringMatcher;
use crate::format::Format;
use crate::metadata::{Metadata, MetadataMatcher};

/// A service that the proxy calls for itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExternalService {
    /// Where it is.
    pub cluster: Arc<str>,
    /// What it is called; none is the host in the cluster's name.
    pub authority: Option<Arc<str>>,
    /// Of one call, with connecting.
    pub timeout: Duration,
    /// Set in every call.
    pub headers: Vec<(HeaderName, Format)>,
}

/// The filter, of requests or of connections.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Authorizer {
    /// Who is asked.
    pub callee: ExternalService,
    /// How, if not by gRPC.
    pub http: Option<HttpAuthorizer>,
    /// About whom; none is everybody.
    pub only_if: Option<MetadataMatcher>,
    /// The headers that it is shown; none is all by gRPC, and `authorization` by HTTP.
    pub allowed_headers: Option<Vec<StringMatcher>>,
    /// What it is shown of the body.
    pub body: Option<BodyBuffering>,
    /// Whether everybody passes while it gives no answer.
    pub fails_open: bool,
    /// What requests get otherwise.
    pub status_on_error: u16,
    /// Whether the route is looked for again after its changes.
    pub clear_route_cache: bool,
}

impl Authorizer {
    /// Whether it is asked about somebody of whom this is known.
    #[must_use]
    pub fn applies_to(&self, metadata: &Metadata) -> bool {
        self.only_if.as_ref().is_none_or(|it| it.matches(metadata))
    }
}

/// One that gets a likeness of the request, and allows it by answering 200.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HttpAuthorizer {
    /// Stands before the request's path.
    pub path_prefix: Arc<str>,
    /// Headers of its consent that are set in the request,
    pub to_upstream: Vec<StringMatcher>,
    /// and those that are added to the response.
    pub to_client: Vec<StringMatcher>,
    /// Headers of its refusal that the client gets; empty is all.
    pub to_denied_client: Vec<StringMatcher>,
}

/// How much of a body is waited for and shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyBuffering {
    /// No more than this.
    pub max_bytes: usize,
    /// Whether the beginning of a longer one will do; else it gets 413.
    pub partial: bool,
    /// Whether gRPC carries it as bytes instead of text.
    pub as_bytes: bool,
}
