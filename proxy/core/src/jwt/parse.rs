//! A token's parts, and what can be wrong with one.

use std::sync::Arc;

use trireme_jwt::{Algorithm, Dialect, ParseError, Token, VerifyError};

/// Why a request's tokens do not do, in the words that clients know from Envoy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("Jwt is missing")]
    Missing,
    #[error("Jwt is not in the form of Header.Payload.Signature with two dots and 3 sections")]
    Form,
    #[error("Jwt {0} is an invalid Base64url encoded")]
    Base64(&'static str),
    #[error("Jwt {0} is an invalid JSON")]
    Json(&'static str),
    #[error("Jwt header [alg] field is required and must be a string")]
    NoAlgorithm,
    #[error("Jwt header [alg] is not supported")]
    Algorithm,
    #[error("Jwt header [kid] field is not a string")]
    KeyName,
    #[error("Jwt payload [{0}] field is not {1}")]
    Claim(&'static str, &'static str),
    #[error("Jwt issuer is not configured")]
    Issuer,
    #[error("Jwt not yet valid")]
    Early,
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

impl Fault {
    /// What the request is answered with.
    #[must_use]
    pub fn status(self) -> u16 {
        if self == Fault::Audience { 403 } else { 401 }
    }
}

impl From<ParseError> for Fault {
    fn from(error: ParseError) -> Fault {
        match error {
            ParseError::Segments => Fault::Form,
            ParseError::Base64(segment) => Fault::Base64(segment),
            ParseError::Json(segment) => Fault::Json(segment),
            ParseError::MissingAlgorithm => Fault::NoAlgorithm,
            ParseError::UnacceptedAlgorithm => Fault::Algorithm,
            ParseError::KeyId => Fault::KeyName,
            ParseError::ClaimType { name, expected } => Fault::Claim(name, expected),
        }
    }
}

impl From<VerifyError> for Fault {
    fn from(error: VerifyError) -> Fault {
        match error {
            VerifyError::NoKeys => Fault::NoKeys,
            VerifyError::NoMatchingKey => Fault::NoSuchKey,
            VerifyError::Signature => Fault::Signature,
        }
    }
}

/// Audiences that are addresses are the same without their scheme and last slash.
fn bare(audience: &str) -> &str {
    let rest = ["http://", "https://"]
        .iter()
        .find_map(|it| audience.strip_prefix(it));
    let rest = rest.unwrap_or(audience);
    rest.strip_suffix('/').unwrap_or(rest)
}

/// Parses a token without verifying it. Accepts Envoy's algorithms, except ES512.
pub(super) fn read(text: &str) -> Result<Token, Fault> {
    Ok(Token::parse(text, Dialect::Envoy, Algorithm::ALL)?)
}

pub(super) fn is_valid_at(token: &Token, unix_s: u64, skew_s: u64) -> Result<(), Fault> {
    let time = |name: &str| token.claims()[name].as_f64().map(|it| it as u64);
    if time("nbf").is_some_and(|first| unix_s.saturating_add(skew_s) < first) {
        return Err(Fault::Early);
    }
    if time("exp").is_some_and(|last| unix_s > last.saturating_add(skew_s)) {
        return Err(Fault::Expired);
    }
    Ok(())
}

pub(super) fn is_for(token: &Token, allowed: &[Arc<str>]) -> Result<(), Fault> {
    let mut named = token.audiences();
    let fits =
        allowed.is_empty() || named.any(|name| allowed.iter().any(|it| bare(it) == bare(name)));
    fits.then_some(()).ok_or(Fault::Audience)
}
