//! JWT issuers with keys that are generated for each test run.

use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use crate::config::merged;

pub const ALGORITHMS: [&str; 12] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "HS256",
    "HS384", "HS512",
];

/// A JWT issuer with one key of every type.
pub struct Issuer {
    rsa: RsaKeyPair,
    p256: EcdsaKeyPair,
    p384: EcdsaKeyPair,
    ed25519: Ed25519KeyPair,
    secret: Vec<u8>,
}

pub fn encoded(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the two JWT issuers of this test run. The proxies are configured to trust the first issuer's keys, but not
/// the second's.
///
/// # Panics
/// Panics if key generation fails.
pub fn issuers() -> &'static [Issuer; 2] {
    static ISSUERS: OnceLock<[Issuer; 2]> = OnceLock::new();
    ISSUERS.get_or_init(|| {
        [(); 2].map(|()| Issuer::new().expect("failed to generate the issuer keys"))
    })
}

/// Returns an HS256 token signed with an arbitrary secret.
pub fn hs256_token(secret: &[u8], claims: &Value) -> String {
    let message = format!(
        "{}.{}",
        encoded(r#"{"alg":"HS256"}"#),
        encoded(claims.to_string())
    );
    let signed = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret),
        message.as_bytes(),
    );
    format!("{message}.{}", encoded(signed))
}

impl Issuer {
    fn new() -> Result<Issuer> {
        // Generate the RSA key with openssl, because the `ring` crate cannot generate RSA keys.
        let rsa = Command::new("openssl")
            .args(["genpkey", "-algorithm", "RSA"])
            .output()
            .context("failed to run openssl")?;
        let rsa = PrivatePkcs8KeyDer::from_pem_slice(&rsa.stdout)?;
        let generate = |kind| rcgen::KeyPair::generate_for(kind).map(|key| key.serialize_der());
        let rejected = |error: ring::error::KeyRejected| anyhow!("{error}");
        let curve = |scheme, key: Vec<u8>| {
            EcdsaKeyPair::from_pkcs8(scheme, &key, &SystemRandom::new()).map_err(rejected)
        };
        Ok(Issuer {
            rsa: RsaKeyPair::from_pkcs8(rsa.secret_pkcs8_der()).map_err(rejected)?,
            p256: curve(
                &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
                generate(&rcgen::PKCS_ECDSA_P256_SHA256)?,
            )?,
            p384: curve(
                &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
                generate(&rcgen::PKCS_ECDSA_P384_SHA384)?,
            )?,
            ed25519: Ed25519KeyPair::from_pkcs8(&generate(&rcgen::PKCS_ED25519)?)
                .map_err(rejected)?,
            secret: generate(&rcgen::PKCS_ED25519)?,
        })
    }

    /// Returns the DER-encoded RSA public key.
    pub fn public_rsa(&self) -> &[u8] {
        self.rsa.public().as_ref()
    }

    /// Returns the JWK for an algorithm, without a `kid`.
    pub fn key(&self, algorithm: &str) -> Value {
        let point = |curve: &str, key: &EcdsaKeyPair| {
            let both = &key.public_key().as_ref()[1..];
            let (x, y) = both.split_at(both.len() / 2);
            json!({ "kty": "EC", "crv": curve, "x": encoded(x), "y": encoded(y) })
        };
        match algorithm {
            "ES256" => point("P-256", &self.p256),
            "ES384" => point("P-384", &self.p384),
            "EdDSA" => {
                json!({ "kty": "OKP", "crv": "Ed25519", "x": encoded(self.ed25519.public_key()) })
            }
            "HS256" | "HS384" | "HS512" => json!({ "kty": "oct", "k": encoded(&self.secret) }),
            _ => {
                let key = signature::RsaPublicKeyComponents::<Vec<u8>>::from(self.rsa.public());
                json!({ "kty": "RSA", "n": encoded(key.n), "e": encoded(key.e) })
            }
        }
    }

    /// Signs a token. `header` is merged into the default header, and `claims` is used verbatim as the payload.
    ///
    /// # Panics
    /// Panics if the system's random number generator fails.
    pub fn token(&self, algorithm: &str, header: Value, claims: impl ToString) -> String {
        let header = merged(json!({ "alg": algorithm, "typ": "JWT" }), header);
        let message = format!(
            "{}.{}",
            encoded(header.to_string()),
            encoded(claims.to_string())
        );
        let signed = self
            .sign(algorithm, message.as_bytes())
            .expect("failed to sign the token");
        format!("{message}.{signed}")
    }

    fn sign(&self, algorithm: &str, message: &[u8]) -> Result<String, ring::error::Unspecified> {
        let random = SystemRandom::new();
        let rsa = |padding: &'static dyn signature::RsaEncoding| {
            let mut signed = vec![0; self.rsa.public().modulus_len()];
            self.rsa
                .sign(padding, &random, message, &mut signed)
                .map(|()| encoded(signed))
        };
        let secret = |scheme| {
            Ok(encoded(hmac::sign(
                &hmac::Key::new(scheme, &self.secret),
                message,
            )))
        };
        match algorithm {
            "RS256" => rsa(&signature::RSA_PKCS1_SHA256),
            "RS384" => rsa(&signature::RSA_PKCS1_SHA384),
            "RS512" => rsa(&signature::RSA_PKCS1_SHA512),
            "PS256" => rsa(&signature::RSA_PSS_SHA256),
            "PS384" => rsa(&signature::RSA_PSS_SHA384),
            "PS512" => rsa(&signature::RSA_PSS_SHA512),
            "ES256" => self.p256.sign(&random, message).map(encoded),
            "ES384" => self.p384.sign(&random, message).map(encoded),
            "HS256" => secret(hmac::HMAC_SHA256),
            "HS384" => secret(hmac::HMAC_SHA384),
            "HS512" => secret(hmac::HMAC_SHA512),
            _ => Ok(encoded(self.ed25519.sign(message))),
        }
    }
}
