//! JWT parsing, claim validation and authentication errors.

use std::sync::Arc;

use trireme_jwt::{Algorithm, Dialect, ParseError, Token, VerifyError};

/// The reason why JWT authentication failed. The messages match Envoy's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    #[error("Jwt is missing")]
    Missing,
    #[error("Jwt is not in the form of Header.Payload.Signature with two dots and 3 sections")]
    BadFormat,
    #[error("Jwt {0} is an invalid Base64url encoded")]
    Base64(&'static str),
    #[error("Jwt {0} is an invalid JSON")]
    Json(&'static str),
    #[error("Jwt header [alg] field is required and must be a string")]
    NoAlgorithm,
    #[error("Jwt header [alg] is not supported")]
    Algorithm,
    #[error("Jwt header [kid] field is not a string")]
    KeyId,
    #[error("Jwt payload [{0}] field is not {1}")]
    Claim(&'static str, &'static str),
    #[error("Jwt issuer is not configured")]
    Issuer,
    #[error("Jwt not yet valid")]
    NotYetValid,
    #[error("Jwt is expired")]
    Expired,
    #[error("Audiences in Jwt are not allowed")]
    Audience,
    #[error("Jwks doesn't have any valid public key")]
    NoKeys,
    #[error("Jwks doesn't have key to match kid or alg from Jwt")]
    NoSuchKey,
    #[error("Jwt verification fails")]
    Signature,
}

impl JwtError {
    /// Returns the HTTP status of the rejection.
    #[must_use]
    pub fn status(self) -> u16 {
        if self == JwtError::Audience { 403 } else { 401 }
    }
}

impl From<ParseError> for JwtError {
    fn from(error: ParseError) -> JwtError {
        match error {
            ParseError::Segments => JwtError::BadFormat,
            ParseError::Base64(segment) => JwtError::Base64(segment),
            ParseError::Json(segment) => JwtError::Json(segment),
            ParseError::MissingAlgorithm => JwtError::NoAlgorithm,
            ParseError::UnacceptedAlgorithm => JwtError::Algorithm,
            ParseError::KeyId => JwtError::KeyId,
            ParseError::ClaimType { name, expected } => JwtError::Claim(name, expected),
        }
    }
}

impl From<VerifyError> for JwtError {
    fn from(error: VerifyError) -> JwtError {
        match error {
            VerifyError::NoKeys => JwtError::NoKeys,
            VerifyError::NoMatchingKey => JwtError::NoSuchKey,
            VerifyError::Signature => JwtError::Signature,
        }
    }
}

/// Strips the `http://` or `https://` scheme and a trailing slash, which are ignored when audiences are compared.
fn normalize_audience(audience: &str) -> &str {
    let rest = ["http://", "https://"]
        .iter()
        .find_map(|scheme| audience.strip_prefix(scheme));
    let rest = rest.unwrap_or(audience);
    rest.strip_suffix('/').unwrap_or(rest)
}

/// Parses a token without verifying it. Accepts the signature algorithms that Envoy supports, except ES512.
pub(super) fn parse_token(text: &str) -> Result<Token, JwtError> {
    Ok(Token::parse(text, Dialect::Envoy, Algorithm::ALL)?)
}

pub(super) fn check_validity_period(
    token: &Token,
    unix_s: u64,
    skew_s: u64,
) -> Result<(), JwtError> {
    let time = |name: &str| token.claims()[name].as_f64().map(|seconds| seconds as u64);
    if time("nbf").is_some_and(|first| unix_s.saturating_add(skew_s) < first) {
        return Err(JwtError::NotYetValid);
    }
    if time("exp").is_some_and(|last| unix_s > last.saturating_add(skew_s)) {
        return Err(JwtError::Expired);
    }
    Ok(())
}

pub(super) fn check_audience(token: &Token, allowed: &[Arc<str>]) -> Result<(), JwtError> {
    let mut audiences = token.audiences();
    let is_allowed = allowed.is_empty()
        || audiences.any(|name| {
            allowed
                .iter()
                .any(|audience| normalize_audience(audience) == normalize_audience(name))
        });
    is_allowed.then_some(()).ok_or(JwtError::Audience)
}
