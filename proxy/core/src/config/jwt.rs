//! Whose JSON Web Tokens are believed, and which requests need them: Envoy's `jwt_authn`.

use std::sync::Arc;

use http::HeaderName;

use super::route::RouteMatch;
use crate::jwt::Jwks;

/// The filter.
#[derive(Clone, Debug, PartialEq)]
pub struct JwtAuthentication {
    /// In the order of their names.
    pub issuers: Vec<Arc<Issuer>>,
    /// The first that matches a request counts; without one, nothing is asked of it.
    pub rules: Vec<(RouteMatch, Requirement)>,
    /// Whether a browser's question before a request from another origin needs no token.
    pub bypass_cors_preflight: bool,
}

/// Envoy's provider.
#[derive(Debug, Default, PartialEq)]
pub struct Issuer {
    /// What its tokens have as `iss`; none takes any.
    pub name: Option<Arc<str>>,
    /// A token must be for one of these, if there are any.
    pub audiences: Vec<Arc<str>>,
    /// What it signs with.
    pub keys: Jwks,
    /// How far its clock and ours may be apart.
    pub clock_skew_s: u64,
    /// Where its tokens are looked for.
    pub locations: Vec<TokenLocation>,
    /// Whether the token stays in the request.
    pub forward: bool,
    /// The header that gets the payload as it is in the token.
    pub payload_header: Option<HeaderName>,
    /// Headers that get a claim, by the keys that lead to it.
    pub claim_headers: Vec<(HeaderName, Vec<Arc<str>>)>,
    /// The key of the claims in the request's metadata.
    pub metadata_key: Option<Arc<str>>,
    /// Claims that are lists there, of the words in their text.
    pub space_delimited_claims: Vec<Arc<str>>,
    /// Whether the route is looked for again, now that claims are known.
    pub clear_route_cache: bool,
}

/// Where a request has a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLocation {
    /// In a header, after this text.
    Header(HeaderName, Arc<str>),
    /// In the query.
    Parameter(Arc<str>),
    /// In a cookie.
    Cookie(Arc<str>),
}

/// What is asked of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Requirement {
    /// A good token of this issuer.
    Issuer(Arc<Issuer>),
    /// One of these.
    Any(Vec<Requirement>),
    /// All of these.
    All(Vec<Requirement>),
    /// No token, or good ones.
    AllowMissing,
    /// Nothing, but good tokens count.
    AllowMissingOrFailed,
}
