//! An issuer's JWKS (RFC 7517), with a cache of the tokens whose signatures have been verified.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex};

use serde_json::Value;
use trireme_jwt::{Dialect, Key, Token, VerifyError, parse_jwks};
use trireme_sync::lock;

/// Limits of the cache of verified JWTs: the number of tokens, and the length of one token in bytes. Both limits are
/// the defaults of Envoy's JWT cache.
const MAX_CACHED_TOKENS: usize = 100;
const MAX_CACHED_TOKEN_BYTES: usize = 4096;

/// The SHA-256 digest that identifies a cached token. Lookups compare digests instead of tokens, so the duration of a
/// lookup reveals nothing about the tokens of other clients.
pub(crate) type Digest = [u8; 32];

pub(crate) fn digest(text: &str) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref());
    digest
}

/// A JSON Web Key Set. The cache of verified tokens is dropped together with the key set, so tokens signed by a
/// withdrawn key stop being accepted when the key set is replaced.
#[derive(Default)]
pub struct Jwks {
    keys: Vec<Key>,
    verified: Mutex<VecDeque<(Digest, Arc<Token>)>>,
}

impl PartialEq for Jwks {
    fn eq(&self, other: &Jwks) -> bool {
        self.keys == other.keys
    }
}

/// Prints only the number of keys, because the keys themselves may be secrets.
impl fmt::Debug for Jwks {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} keys", self.keys.len())
    }
}

impl Jwks {
    /// Parses a JWKS document. Unusable keys are skipped: tokens signed with such a key are rejected, and the other
    /// keys keep working.
    #[must_use]
    pub fn parse(jwks: &[u8]) -> Jwks {
        let set: Value = serde_json::from_slice(jwks).unwrap_or_default();
        Jwks {
            keys: parse_jwks(&set, Dialect::Envoy),
            verified: Mutex::default(),
        }
    }

    /// Returns true if the set has no usable key, in which case every token is rejected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(crate) fn cached(&self, digest: &Digest) -> Option<Arc<Token>> {
        lock(&self.verified)
            .iter()
            .find(|(of, _)| of == digest)
            .map(|(_, token)| token.clone())
    }

    pub(crate) fn verify(
        &self,
        text: &str,
        digest: Digest,
        token: &Arc<Token>,
    ) -> Result<(), VerifyError> {
        if self.cached(&digest).is_some() {
            return Ok(());
        }
        token.verify(&self.keys)?;
        if text.len() <= MAX_CACHED_TOKEN_BYTES {
            let mut cache = lock(&self.verified);
            cache.truncate(MAX_CACHED_TOKENS - 1);
            cache.push_front((digest, token.clone()));
        }
        Ok(())
    }
}
