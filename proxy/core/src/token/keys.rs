//! An issuer's keys (RFC 7517), and the tokens that they were found to have signed.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::Engine as _;
use ring::{hmac, signature};
use serde_json::Value;

use super::reading::{BASE64, Fault, Token};

/// Envoy's, but for ES512: ring lacks its curve.
pub(super) const ALGORITHMS: [&str; 12] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "HS256",
    "HS384", "HS512",
];
/// Tokens whose signature is not checked again, and the longest of them: the defaults of Envoy's cache.
const REMEMBERED_MAX: usize = 100;
const REMEMBERED_BYTES_MAX: usize = 4096;
/// Begins a point of a curve with both its coordinates (SEC 1).
const UNCOMPRESSED: u8 = 4;

/// Stands for a token, so that the time of a search tells nothing of others' tokens.
pub(super) type Digest = [u8; 32];

pub(super) fn digest(text: &str) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref());
    digest
}

#[derive(PartialEq)]
enum Material {
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
    Secret(Vec<u8>),
}

#[derive(PartialEq)]
struct Key {
    name: Option<String>,
    algorithm: Option<String>,
    material: Material,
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
        let listed = set["keys"].as_array().into_iter().flatten();
        Keys {
            keys: listed.filter_map(Key::read).collect(),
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
        let mut named = self
            .keys
            .iter()
            .filter(|key| key.is_named_by(token))
            .peekable();
        if named.peek().is_none() {
            return Err(if self.is_empty() {
                Fault::NoKeys
            } else {
                Fault::NoSuchKey
            });
        }
        let (message, _) = text.rsplit_once('.').ok_or(Fault::Form)?;
        if !named.any(|key| key.has_signed(token.algorithm, message.as_bytes(), &token.signature)) {
            return Err(Fault::Signature);
        }
        if text.len() <= REMEMBERED_BYTES_MAX {
            let mut signed = self.signed();
            signed.truncate(REMEMBERED_MAX - 1);
            signed.push_front((digest, token.clone()));
        }
        Ok(())
    }
}

impl Key {
    fn read(key: &Value) -> Option<Key> {
        let text = |name: &str| key[name].as_str().filter(|it| !it.is_empty());
        let bytes = |name: &str| BASE64.decode(text(name)?).ok();
        // Issuers write numbers with zeros before them, and without.
        let number = |name: &str| {
            Some(
                bytes(name)?
                    .into_iter()
                    .skip_while(|it| *it == 0)
                    .collect::<Vec<u8>>(),
            )
        };
        let point = |width: usize| {
            let mut point = vec![UNCOMPRESSED];
            for coordinate in [number("x")?, number("y")?] {
                point.extend(std::iter::repeat_n(0, width.checked_sub(coordinate.len())?));
                point.extend(coordinate);
            }
            Some(point)
        };
        let material = match (text("kty")?, text("crv"), text("alg")) {
            ("RSA", ..) => Material::Rsa {
                modulus: number("n")?,
                exponent: number("e")?,
            },
            ("EC", Some("P-384"), _) | ("EC", None, Some("ES384")) => Material::P384(point(48)?),
            ("EC", Some("P-256") | None, _) => Material::P256(point(32)?),
            ("OKP", Some("Ed25519"), _) => Material::Ed25519(bytes("x")?),
            ("oct", ..) => Material::Secret(bytes("k")?),
            _ => return None,
        };
        Some(Key {
            name: text("kid").map(str::to_owned),
            algorithm: text("alg").map(str::to_owned),
            material,
        })
    }

    fn is_named_by(&self, token: &Token) -> bool {
        let names = self.name.as_ref().zip(token.key_name.as_ref());
        names.is_none_or(|(own, named)| own == named)
            && self
                .algorithm
                .as_ref()
                .is_none_or(|it| it == token.algorithm)
    }

    /// The key's kind decides what it can sign: no public key is taken for a secret because a token says so.
    fn has_signed(&self, algorithm: &str, message: &[u8], signed: &[u8]) -> bool {
        let public = |scheme: &'static dyn signature::VerificationAlgorithm, key: &[u8]| {
            signature::UnparsedPublicKey::new(scheme, key)
                .verify(message, signed)
                .is_ok()
        };
        let secret = |scheme, key: &[u8]| {
            hmac::verify(&hmac::Key::new(scheme, key), message, signed).is_ok()
        };
        match (&self.material, algorithm) {
            (Material::Rsa { modulus, exponent }, _) => {
                let scheme = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                let key = signature::RsaPublicKeyComponents {
                    n: modulus,
                    e: exponent,
                };
                key.verify(scheme, message, signed).is_ok()
            }
            (Material::P256(key), "ES256") => public(&signature::ECDSA_P256_SHA256_FIXED, key),
            (Material::P384(key), "ES384") => public(&signature::ECDSA_P384_SHA384_FIXED, key),
            (Material::Ed25519(key), "EdDSA") => public(&signature::ED25519, key),
            (Material::Secret(key), "HS256") => secret(hmac::HMAC_SHA256, key),
            (Material::Secret(key), "HS384") => secret(hmac::HMAC_SHA384, key),
            (Material::Secret(key), "HS512") => secret(hmac::HMAC_SHA512, key),
            _ => false,
        }
    }
}
