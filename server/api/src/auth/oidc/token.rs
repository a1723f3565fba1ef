//! Parsing and claim validation of OIDC tokens (JWT, RFC 7519).

use jiff::{SignedDuration, Timestamp};
use trireme_jwt::{Algorithm, Dialect, Token};
use trireme_rules::authentication::ClaimError;

/// Allowed clock skew of an issuer when checking `nbf`.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);

/// The signature algorithms accepted from OIDC issuers.
const ALGORITHMS: &[Algorithm] = &[
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
];

/// The reason that an OIDC token is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TokenError {
    #[error("the token matches none of the configured audiences")]
    Audience,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    NotYetValid,
    #[error("the signature matches none of the issuer's keys")]
    Signature,
    #[error(transparent)]
    Claims(#[from] ClaimError),
}

/// Parses an OIDC token without verifying it.
pub(super) fn read(text: &str) -> Option<Token> {
    Token::parse(text, Dialect::Standard, ALGORITHMS).ok()
}

/// Validates the token's audience, expiry and not-before time.
pub(super) fn check(token: &Token, audiences: &[String], now: Timestamp) -> Result<(), TokenError> {
    let mut token_audiences = token.audiences();
    if !token_audiences.any(|audience| audiences.iter().any(|accepted| accepted == audience)) {
        return Err(TokenError::Audience);
    }
    // Read the `exp` and `nbf` claims as floating-point numbers, because some issuers use fractional seconds.
    let seconds = |claim: &str| token.claims()[claim].as_f64();
    let at = now.as_second() as f64;
    if seconds("exp").is_none_or(|expires| expires < at) {
        return Err(TokenError::Expired);
    }
    if seconds("nbf").is_some_and(|not_before| not_before > at + MAX_CLOCK_SKEW.as_secs_f64()) {
        return Err(TokenError::NotYetValid);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
    use serde_json::{Value, json};
    use trireme_jwt::parse_jwks;

    use super::*;

    fn encode(value: &Value) -> String {
        URL_SAFE_NO_PAD.encode(value.to_string())
    }

    #[test]
    fn token_needs_valid_signature_audience_and_time() {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap();
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|part| URL_SAFE_NO_PAD.encode(part));
        let shown =
            json!({"kty": "EC", "crv": "P-256", "kid": "one", "use": "sig", "x": x, "y": y});
        let keys = parse_jwks(&json!({"keys": [{"kty": "oct"}, shown]}), Dialect::Standard);
        assert_eq!(keys.len(), 1);
        let header = json!({"alg": "ES256", "kid": "one"});
        let claims = json!({"iss": "https://a", "aud": ["x", "cluster"], "exp": 100, "nbf": 350});
        let signed = format!("{}.{}", encode(&header), encode(&claims));
        let signature = pair.sign(&random, signed.as_bytes()).unwrap();
        let text = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature));
        let token = read(&text).unwrap();
        assert_eq!(token.issuer(), Some("https://a"));
        assert!(token.verify(&keys).is_ok());
        let check = |audience: &str, at: i64| {
            let at = Timestamp::from_second(at).unwrap();
            check(&token, &[audience.to_owned()], at).map_err(|error| error.to_string())
        };
        assert_eq!(check("cluster", 100), Ok(()));
        assert!(check("other", 100).unwrap_err().contains("audiences"));
        assert!(check("cluster", 101).unwrap_err().contains("expired"));
        assert!(check("cluster", 40).unwrap_err().contains("not valid yet"));

        let forged = text.replacen(&encode(&claims), &encode(&json!({"iss": "https://a"})), 1);
        assert!(read(&forged).unwrap().verify(&keys).is_err());
        let none = format!("{}.{}.", encode(&json!({"alg": "none"})), encode(&claims));
        assert!(read(&none).unwrap().verify(&keys).is_err());
        assert!(read("a.b").is_none());
    }
}
