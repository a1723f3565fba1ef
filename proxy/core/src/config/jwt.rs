//! JWT authentication configuration (Envoy's `jwt_authn`): the trusted providers, and which requests require a token.

use std::sync::Arc;

use http::HeaderName;

use super::route::RouteMatch;
use crate::jwks::Jwks;

/// Configuration of the JWT authentication filter.
#[derive(Clone, Debug, PartialEq)]
pub struct JwtAuthentication {
    /// The trusted JWT issuers (Envoy's `JwtProvider`s), sorted by their provider name in the configuration.
    pub issuers: Vec<Arc<Issuer>>,
    /// Rules that each pair a request matcher with a JWT requirement. The first matching rule applies. A request that
    /// matches no rule needs no token.
    pub rules: Vec<(RouteMatch, Requirement)>,
    /// Whether CORS preflight requests are exempt from authentication.
    pub bypass_cors_preflight: bool,
}

/// A JWT issuer, corresponding to Envoy's `JwtProvider`.
#[derive(Debug, Default, PartialEq)]
pub struct Issuer {
    /// The required `iss` claim. `None` accepts any issuer.
    pub name: Option<Arc<str>>,
    /// Allowed audiences. If the list is not empty, a token must have one of them.
    pub audiences: Vec<Arc<str>>,
    /// The issuer's verification keys (JWKS).
    pub keys: Jwks,
    /// Tolerated clock skew in seconds when checking `exp` and `nbf`.
    pub clock_skew_s: u64,
    /// The locations in a request from which tokens are extracted.
    pub locations: Vec<TokenLocation>,
    /// Whether the token is forwarded upstream instead of being removed.
    pub forward: bool,
    /// If set, the JWT's payload is copied to this header of the upstream request. The payload stays base64url-encoded,
    /// as it is in the token.
    pub payload_header: Option<HeaderName>,
    /// JWT claims to copy into headers of the upstream request. Each entry is a header name and the path to the claim
    /// in the token's JSON payload.
    pub claim_headers: Vec<(HeaderName, Vec<Arc<str>>)>,
    /// The dynamic metadata key under which the claims are stored.
    pub metadata_key: Option<Arc<str>>,
    /// The claims whose values are space-delimited lists. These claims are stored in the dynamic metadata as lists.
    pub space_delimited_claims: Vec<Arc<str>>,
    /// Whether the route is selected again after the claims are known.
    pub clear_route_cache: bool,
}

/// A location from which a JWT is extracted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLocation {
    /// A request header, given as the header name and the prefix that precedes the token in the header value.
    Header(HeaderName, Arc<str>),
    /// A query parameter.
    Parameter(Arc<str>),
    /// A cookie.
    Cookie(Arc<str>),
}

/// The JWT requirement for a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Requirement {
    /// Requires a valid token from this issuer.
    Issuer(Arc<Issuer>),
    /// At least one of the requirements must be met.
    Any(Vec<Requirement>),
    /// All of the requirements must be met.
    All(Vec<Requirement>),
    /// Allows a request without a token, but rejects invalid tokens (`allow_missing`).
    AllowMissing,
    /// Allows every request, and uses the claims of valid tokens (`allow_missing_or_failed`).
    AllowMissingOrFailed,
}
