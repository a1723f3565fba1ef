//! JSON Web Tokens (RFC 7519): parsing, JWKS (RFC 7517), signature verification and signing.
//!
//! The API server uses this crate for service account tokens and OIDC tokens, and the proxy for Envoy's `jwt_authn` filter.
//!
//! Inputs: a token in compact serialization, a JWKS document, the accepted [`Algorithm`]s and a [`Dialect`]; for signing, a
//! PKCS #8 key and a source of randomness. Outputs: a [`Token`] and the result of verifying it, or a signed token.
//!
//! Invariants:
//! - A signature verifies only with an algorithm that the caller accepts. `none` is never accepted.
//! - The key type limits the algorithm, so a token cannot cause a public key to be used as an HMAC secret.
//! - Keys come only from the caller. The `jwk`, `jku` and `x5c` headers are ignored.
//! - The crate does no I/O and reads no clock.
//!
//! Non-goals: validating `iss`, `aud`, `exp` and `nbf`, because each caller has its own rules for them; fetching and caching
//! keys; encrypted tokens (JWE); ES512, because `ring` does not implement P-521.

#![forbid(unsafe_code)]

mod algorithm;
mod dialect;
mod jwks;
mod sign;
mod token;

pub use algorithm::Algorithm;
pub use dialect::Dialect;
pub use jwks::{Key, parse_jwks};
pub use sign::{InvalidKey, SignError, SigningKey};
pub use token::{ParseError, Token, VerifyError};

#[cfg(test)]
mod tests;
