//! Token signing with ES256.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use ring::rand::SecureRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

use crate::jwks::Material;
use crate::{Algorithm, Key};

/// A private key that is not a P-256 key in PKCS #8 format.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidKey(ring::error::KeyRejected);

/// Signing failed because the source of randomness failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to sign a token: the random number generator returned an error")]
pub struct SignError;

/// A P-256 private key. Its key ID is the base64url-encoded SHA-256 digest of the uncompressed public key.
pub struct SigningKey {
    pair: EcdsaKeyPair,
    public: Key,
}

impl SigningKey {
    /// The algorithm of the tokens that this key signs.
    pub const ALGORITHM: Algorithm = Algorithm::ES256;

    /// Parses a DER-encoded PKCS #8 private key.
    pub fn from_pkcs8(der: &[u8], random: &dyn SecureRandom) -> Result<SigningKey, InvalidKey> {
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, random)
            .map_err(InvalidKey)?;
        let point = pair.public_key().as_ref();
        let public = Key {
            id: Some(URL_SAFE_NO_PAD.encode(digest(&SHA256, point))),
            algorithm: Some(Self::ALGORITHM.name().to_owned()),
            material: Material::P256(point.to_vec()),
        };
        Ok(SigningKey { pair, public })
    }

    /// Returns the public key, which verifies the tokens that this key signs.
    pub fn public_key(&self) -> &Key {
        &self.public
    }

    /// Returns a JWKS document that contains the public key.
    pub fn jwks(&self) -> Value {
        // The public key is an uncompressed elliptic curve point: one format byte, then the x and y coordinates. Skip
        // the format byte.
        let coordinates = &self.pair.public_key().as_ref()[1..];
        let (x, y) = coordinates.split_at(coordinates.len() / 2);
        json!({ "keys": [{
            "use": "sig",
            "kty": "EC",
            "crv": "P-256",
            "alg": Self::ALGORITHM.name(),
            "kid": self.public.id,
            "x": URL_SAFE_NO_PAD.encode(x),
            "y": URL_SAFE_NO_PAD.encode(y),
        }] })
    }

    /// Returns a signed token with the given claims, in compact serialization.
    pub fn sign(&self, claims: &Value, random: &dyn SecureRandom) -> Result<String, SignError> {
        let header = json!({ "alg": Self::ALGORITHM.name(), "kid": self.public.id });
        let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let input = format!("{}.{}", encode(&header), encode(claims));
        let signature = self
            .pair
            .sign(random, input.as_bytes())
            .map_err(|_| SignError)?;
        Ok(format!("{input}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}
