//! A token's parts, and what can be wrong with one.

use std::sync::Arc;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use serde_json::Value;

use super::keys::ALGORITHMS;

/// Some issuers pad, though they should not.
pub(super) const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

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

/// A token that is well formed. Nothing in it is believed yet.
#[derive(Debug)]
pub(super) struct Token {
    pub algorithm: &'static str,
    pub key_name: Option<String>,
    /// An object.
    pub claims: Arc<Value>,
    pub signature: Vec<u8>,
}

/// Its size is bounded by that of a request's head, its depth by the reader of JSON.
fn object(part: &'static str, text: &str) -> Result<Value, Fault> {
    let bytes = BASE64.decode(text).map_err(|_| Fault::Base64(part))?;
    serde_json::from_slice(&bytes)
        .ok()
        .filter(Value::is_object)
        .ok_or(Fault::Json(part))
}

fn audiences(claims: &Value) -> &[Value] {
    match claims.get("aud") {
        None => &[],
        Some(Value::Array(list)) => list,
        Some(one) => std::slice::from_ref(one),
    }
}

fn check_kinds(claims: &Value) -> Result<(), Fault> {
    for name in ["iss", "sub", "jti"] {
        if claims.get(name).is_some_and(|it| !it.is_string()) {
            return Err(Fault::Claim(name, "a string"));
        }
    }
    for name in ["iat", "nbf", "exp"] {
        match claims.get(name).map(Value::as_f64) {
            Some(None) => return Err(Fault::Claim(name, "an integer")),
            Some(Some(time)) if !(0.0..u64::MAX as f64).contains(&time) => {
                return Err(Fault::Claim(name, "a positive 64 bit integer"));
            }
            _ => {}
        }
    }
    match audiences(claims).iter().all(Value::is_string) {
        true => Ok(()),
        false => Err(Fault::Claim("aud", "a string or string list")),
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

impl Token {
    pub fn read(text: &str) -> Result<Token, Fault> {
        let parts: Vec<&str> = text.splitn(4, '.').collect();
        let (&[header, payload, signature], false) = (parts.as_slice(), parts.contains(&"")) else {
            return Err(Fault::Form);
        };
        let header = object("header", header)?;
        let named = header["alg"].as_str().ok_or(Fault::NoAlgorithm)?;
        let algorithm = ALGORITHMS
            .into_iter()
            .find(|it| *it == named)
            .ok_or(Fault::Algorithm)?;
        let key_name = header
            .get("kid")
            .map(|it| it.as_str().ok_or(Fault::KeyName))
            .transpose()?;
        let claims = object("payload", payload)?;
        check_kinds(&claims)?;
        Ok(Token {
            algorithm,
            key_name: key_name.filter(|it| !it.is_empty()).map(str::to_owned),
            claims: Arc::new(claims),
            signature: BASE64
                .decode(signature)
                .map_err(|_| Fault::Base64("signature"))?,
        })
    }

    pub fn is_valid_at(&self, unix_s: u64, skew_s: u64) -> Result<(), Fault> {
        let time = |name: &str| self.claims[name].as_f64().map(|it| it as u64);
        if time("nbf").is_some_and(|first| unix_s.saturating_add(skew_s) < first) {
            return Err(Fault::Early);
        }
        if time("exp").is_some_and(|last| unix_s > last.saturating_add(skew_s)) {
            return Err(Fault::Expired);
        }
        Ok(())
    }

    pub fn is_for(&self, allowed: &[Arc<str>]) -> Result<(), Fault> {
        let mut named = audiences(&self.claims).iter().filter_map(Value::as_str);
        let fits =
            allowed.is_empty() || named.any(|name| allowed.iter().any(|it| bare(it) == bare(name)));
        fits.then_some(()).ok_or(Fault::Audience)
    }
}
