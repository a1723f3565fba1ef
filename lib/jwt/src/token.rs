//! Parsing of a token in JWS compact serialization (RFC 7515), and selection of its verification key.

use std::sync::Arc;

use serde_json::Value;

use crate::{Algorithm, Dialect, Key};

/// An error from parsing a token. `Base64` and `Json` contain the name of the malformed segment: `header`, `payload` or
/// `signature`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("token does not have three segments")]
    Segments,
    #[error("token {0} is not valid base64url")]
    Base64(&'static str),
    #[error("token {0} is not a JSON object")]
    Json(&'static str),
    #[error("token header \"alg\" is missing or not a string")]
    MissingAlgorithm,
    #[error("token algorithm is not accepted")]
    UnacceptedAlgorithm,
    #[error("token header \"kid\" is not a string")]
    KeyId,
    #[error("token claim {name:?} is not {expected}")]
    ClaimType {
        name: &'static str,
        expected: &'static str,
    },
}

/// The reason why no key verifies a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    #[error("the key set is empty")]
    NoKeys,
    #[error("no key matches the token's key ID and algorithm")]
    NoMatchingKey,
    #[error("token signature is invalid")]
    Signature,
}

/// A well-formed token. Its claims are untrusted until [`Token::verify`] or [`Token::is_signed_by`] succeeds.
#[derive(Debug)]
pub struct Token {
    dialect: Dialect,
    /// The signature algorithm from the token's `alg` header. It is `None` if that algorithm was not among those
    /// accepted by `Token::parse`, in which case verification fails.
    algorithm: Option<Algorithm>,
    key_id: Option<String>,
    claims: Arc<Value>,
    /// The encoded header and payload, which the signature covers.
    signing_input: Box<str>,
    signature: Vec<u8>,
}

impl Token {
    /// Parses a JWT without verifying it. Later verification succeeds only if the token is signed with one of the
    /// `accepted` algorithms.
    ///
    /// The checks run in the same order as in Envoy, so that the mesh proxy reports the same error as Envoy for a
    /// malformed token. The caller must limit the length of `encoded`. The JSON parser limits the nesting depth.
    pub fn parse(
        encoded: &str,
        dialect: Dialect,
        accepted: &[Algorithm],
    ) -> Result<Token, ParseError> {
        let envoy = dialect == Dialect::Envoy;
        let segments: Vec<&str> = encoded.splitn(4, '.').collect();
        let &[header, payload, signature] = segments.as_slice() else {
            return Err(ParseError::Segments);
        };
        if envoy && segments.contains(&"") {
            return Err(ParseError::Segments);
        }
        let signing_input = &encoded[..header.len() + 1 + payload.len()];

        let header = decode_object("header", header, dialect)?;
        let name = header["alg"].as_str().ok_or(ParseError::MissingAlgorithm)?;
        let algorithm = accepted
            .iter()
            .copied()
            .find(|algorithm| algorithm.name() == name);
        if envoy && algorithm.is_none() {
            return Err(ParseError::UnacceptedAlgorithm);
        }
        if envoy && header.get("kid").is_some_and(|id| !id.is_string()) {
            return Err(ParseError::KeyId);
        }
        let key_id = header["kid"].as_str().filter(|id| !id.is_empty());

        let claims = decode_object("payload", payload, dialect)?;
        if envoy {
            check_claim_types(&claims)?;
        }
        Ok(Token {
            dialect,
            algorithm,
            key_id: key_id.map(str::to_owned),
            claims: Arc::new(claims),
            signing_input: signing_input.into(),
            signature: dialect
                .decode(signature)
                .ok_or(ParseError::Base64("signature"))?,
        })
    }

    /// Returns the `kid` header, unless it is missing or empty.
    pub fn key_id(&self) -> Option<&str> {
        self.key_id.as_deref()
    }

    /// Returns the claims, which are always a JSON object.
    pub fn claims(&self) -> &Arc<Value> {
        &self.claims
    }

    /// Returns the `iss` claim.
    pub fn issuer(&self) -> Option<&str> {
        self.claims["iss"].as_str()
    }

    /// Returns the strings of the `aud` claim, which is a string or a list.
    pub fn audiences(&self) -> impl Iterator<Item = &str> {
        audiences(&self.claims).iter().filter_map(Value::as_str)
    }

    /// Verifies the signature with those `keys` that match the token's key ID and algorithm.
    pub fn verify(&self, keys: &[Key]) -> Result<(), VerifyError> {
        if keys.is_empty() {
            return Err(VerifyError::NoKeys);
        }
        let mut candidates = keys.iter().filter(|key| self.matches(key)).peekable();
        if candidates.peek().is_none() {
            return Err(VerifyError::NoMatchingKey);
        }
        match candidates.any(|key| self.is_signed_by(key)) {
            true => Ok(()),
            false => Err(VerifyError::Signature),
        }
    }

    /// Returns whether `key` verifies the signature, regardless of the key's `kid` and `alg` members.
    pub fn is_signed_by(&self, key: &Key) -> bool {
        self.algorithm.is_some_and(|algorithm| {
            key.verifies(algorithm, self.signing_input.as_bytes(), &self.signature)
        })
    }

    fn matches(&self, key: &Key) -> bool {
        let id_matches = match (self.key_id(), key.id()) {
            (None, _) => true,
            (Some(_), None) => self.dialect == Dialect::Envoy,
            (Some(token_key_id), Some(id)) => token_key_id == id,
        };
        let algorithm = self.algorithm.map(Algorithm::name);
        id_matches && (key.algorithm.is_none() || key.algorithm.as_deref() == algorithm)
    }
}

fn decode_object(
    segment: &'static str,
    encoded: &str,
    dialect: Dialect,
) -> Result<Value, ParseError> {
    let bytes = dialect.decode(encoded).ok_or(ParseError::Base64(segment))?;
    serde_json::from_slice(&bytes)
        .ok()
        .filter(Value::is_object)
        .ok_or(ParseError::Json(segment))
}

fn audiences(claims: &Value) -> &[Value] {
    match claims.get("aud") {
        None => &[],
        Some(Value::Array(list)) => list,
        Some(one) => std::slice::from_ref(one),
    }
}

/// Checks that the registered JWT claims, such as `iss` and `exp`, have the correct JSON types. The type descriptions
/// in the errors, such as "a string", must match Envoy's error messages.
fn check_claim_types(claims: &Value) -> Result<(), ParseError> {
    let reject = |name, expected| Err(ParseError::ClaimType { name, expected });
    for name in ["iss", "sub", "jti"] {
        if claims.get(name).is_some_and(|claim| !claim.is_string()) {
            return reject(name, "a string");
        }
    }
    for name in ["iat", "nbf", "exp"] {
        match claims.get(name).map(Value::as_f64) {
            Some(None) => return reject(name, "an integer"),
            Some(Some(time)) if !(0.0..u64::MAX as f64).contains(&time) => {
                return reject(name, "a positive 64 bit integer");
            }
            _ => {}
        }
    }
    if !audiences(claims).iter().all(Value::is_string) {
        return reject("aud", "a string or string list");
    }
    Ok(())
}
