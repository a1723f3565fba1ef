//! JSON Web Key Sets (RFC 7517) and signature verification with one key.

use std::fmt;

use ring::{hmac, signature};
use serde_json::Value;

use crate::{Algorithm, Dialect};

/// The first byte of an uncompressed elliptic curve point (SEC 1).
const UNCOMPRESSED: u8 = 4;
const P256_COORDINATE_BYTES: usize = 32;
const P384_COORDINATE_BYTES: usize = 48;

/// A verification key: a public key or an HMAC secret.
#[derive(PartialEq)]
pub struct Key {
    pub(crate) id: Option<String>,
    /// The `alg` field of the JSON Web Key. If it is set, the key verifies only tokens that are signed with that
    /// algorithm.
    pub(crate) algorithm: Option<String>,
    pub(crate) material: Material,
}

#[derive(PartialEq)]
pub(crate) enum Material {
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// A P-256 public key as an uncompressed point.
    P256(Vec<u8>),
    /// A P-384 public key as an uncompressed point.
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
    Secret(Vec<u8>),
}

/// Omits the key material, which may be a secret.
impl fmt::Debug for Key {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Key")
            .field("id", &self.id)
            .field("algorithm", &self.algorithm)
            .finish_non_exhaustive()
    }
}

/// Returns the usable keys of a JWKS document. Malformed and unsupported keys are skipped, so that they do not disable the
/// issuer's other keys.
pub fn parse_jwks(jwks: &Value, dialect: Dialect) -> Vec<Key> {
    let keys = jwks["keys"].as_array().into_iter().flatten();
    keys.filter_map(|jwk| Key::parse(jwk, dialect)).collect()
}

impl Key {
    /// Returns the key ID, which is the `kid` field of the JSON Web Key.
    pub fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    fn parse(jwk: &Value, dialect: Dialect) -> Option<Key> {
        let envoy = dialect == Dialect::Envoy;
        let member = |name: &str| {
            jwk[name]
                .as_str()
                .filter(|value| !envoy || !value.is_empty())
        };
        if !envoy && member("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }

        let bytes = |name: &str| dialect.decode(member(name)?);
        // Some issuers encode integers with leading zeros, which `ring` rejects.
        let integer = |name: &str| -> Option<Vec<u8>> {
            Some(
                bytes(name)?
                    .into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect(),
            )
        };
        let coordinate = |name: &str, width: usize| match dialect {
            Dialect::Standard => bytes(name).filter(|bytes| bytes.len() == width),
            Dialect::Envoy => {
                let digits = integer(name)?;
                Some([vec![0; width.checked_sub(digits.len())?], digits].concat())
            }
        };

        let point = |width: usize| {
            Some(
                [
                    vec![UNCOMPRESSED],
                    coordinate("x", width)?,
                    coordinate("y", width)?,
                ]
                .concat(),
            )
        };
        let curve = member("crv").or(match member("alg") {
            _ if !envoy => None,
            Some("ES384") => Some("P-384"),
            _ => Some("P-256"),
        });
        let material = match (member("kty")?, curve) {
            ("RSA", _) => Material::Rsa {
                modulus: integer("n")?,
                exponent: integer("e")?,
            },
            ("EC", Some("P-256")) => Material::P256(point(P256_COORDINATE_BYTES)?),
            ("EC", Some("P-384")) => Material::P384(point(P384_COORDINATE_BYTES)?),
            ("OKP", Some("Ed25519")) if envoy => Material::Ed25519(bytes("x")?),
            ("oct", _) if envoy => Material::Secret(bytes("k")?),
            _ => return None,
        };
        Some(Key {
            id: member("kid").map(str::to_owned),
            algorithm: member("alg").map(str::to_owned),
            material,
        })
    }

    /// Returns whether `tag` is this key's signature of `message`. Returns false if `algorithm` is meant for a
    /// different type of key.
    pub(crate) fn verifies(&self, algorithm: Algorithm, message: &[u8], tag: &[u8]) -> bool {
        let public = |scheme: &'static dyn signature::VerificationAlgorithm, key: &[u8]| {
            signature::UnparsedPublicKey::new(scheme, key)
                .verify(message, tag)
                .is_ok()
        };
        let secret =
            |scheme, key: &[u8]| hmac::verify(&hmac::Key::new(scheme, key), message, tag).is_ok();
        match (&self.material, algorithm) {
            (Material::Rsa { modulus, exponent }, _) => {
                let scheme = match algorithm {
                    Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                let key = signature::RsaPublicKeyComponents {
                    n: modulus,
                    e: exponent,
                };
                key.verify(scheme, message, tag).is_ok()
            }
            (Material::P256(key), Algorithm::ES256) => {
                public(&signature::ECDSA_P256_SHA256_FIXED, key)
            }
            (Material::P384(key), Algorithm::ES384) => {
                public(&signature::ECDSA_P384_SHA384_FIXED, key)
            }
            (Material::Ed25519(key), Algorithm::EdDSA) => public(&signature::ED25519, key),
            (Material::Secret(key), Algorithm::HS256) => secret(hmac::HMAC_SHA256, key),
            (Material::Secret(key), Algorithm::HS384) => secret(hmac::HMAC_SHA384, key),
            (Material::Secret(key), Algorithm::HS512) => secret(hmac::HMAC_SHA512, key),
            _ => false,
        }
    }
}
