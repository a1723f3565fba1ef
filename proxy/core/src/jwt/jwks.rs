//! An issuer's keys (RFC 7517), and the tokens that they were found to have signed.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::Value;
use trireme_jwt::{Dialect, Key, Token, parse_jwks};

use super::reading::Fault;

/// Tokens whose signature is not checked again, and the longest of them: the defaults of Envoy's cache.
const REMEMBERED_MAX: usize = 100;
const REMEMBERED_BYTES_MAX: usize = 4096;

/// Stands for a token, so that the time of a search tells nothing of others' tokens.
pub(super) type Digest = [u8; 32];

pub(super) fn digest(text: &str) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref());
    digest
}

/// A set of keys. What it remembers goes with it, so a key that is withdrawn opens nothing any more.
#[derive(Default)]
pub struct Keys {
    keys: Vec<Key>,
    signed: Mutex<VecDeque<(Digest, Arc<Token>)>>,
}

impl PartialEq for Keys {
    fn eq(&self, other: &Keys) -> bool {
        self.keys == other.keys
    }
}

/// Without the keys, which may be secrets.
impl fmt::Debug for Keys {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} keys", self.keys.len())
    }
}

impl Keys {
    /// Reads a JWKS. What is no key that can be used is left out: its tokens are refused, and all else goes on.
    #[must_use]
    pub fn read(jwks: &[u8]) -> Keys {
        let set: Value = serde_json::from_slice(jwks).unwrap_or_default();
        Keys {
            keys: parse_jwks(&set, Dialect::Envoy),
            signed: Mutex::default(),
        }
    }

    /// Whether no token can be good.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn signed(&self) -> MutexGuard<'_, VecDeque<(Digest, Arc<Token>)>> {
        self.signed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn remembered(&self, digest: &Digest) -> Option<Arc<Token>> {
        self.signed()
            .iter()
            .find(|(of, _)| of == digest)
            .map(|(_, token)| token.clone())
    }

    pub(super) fn verify(
        &self,
        text: &str,
        digest: Digest,
        token: &Arc<Token>,
    ) -> Result<(), Fault> {
        if self.remembered(&digest).is_some() {
            return Ok(());
        }
        token.verify(&self.keys)?;
        if text.len() <= REMEMBERED_BYTES_MAX {
            let mut signed = self.signed();
            signed.truncate(REMEMBERED_MAX - 1);
            signed.push_front((digest, token.clone()));
        }
        Ok(())
    }
}
