//! JWT tests for cases that cannot be compared with Envoy: the passage of time, and key sets that Envoy rejects.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::hmac;
use serde_json::{Value, json};
use trireme_proxy_core::config::{
    Issuer, JwtAuthentication, PathMatch, Requirement, RouteMatch, TokenLocation,
};
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::jwks::Jwks;
use trireme_proxy_core::jwt::{JwtError, authenticate};
use trireme_proxy_core::metadata::Metadata;

/// A JWKS with two keys: a key of an unsupported type, and an HMAC key whose secret is `abc`.
const KEYS: &str = r#"{"keys": [{"kty": "strange"}, {"kty": "oct", "k": "YWJj"}]}"#;

fn rules(keys: &str) -> JwtAuthentication {
    let issuer = Issuer {
        keys: Jwks::parse(keys.as_bytes()),
        clock_skew_s: 60,
        locations: vec![
            TokenLocation::Parameter("a".into()),
            TokenLocation::Parameter("b".into()),
        ],
        claim_headers: vec![(http::header::FROM, vec!["sub".into()])],
        ..Issuer::default()
    };
    JwtAuthentication {
        issuers: vec![Arc::new(issuer)],
        rules: vec![(
            RouteMatch::path(PathMatch::Prefix("/".into())),
            Requirement::AllowMissing,
        )],
        bypass_cors_preflight: false,
    }
}

fn token(claims: Value) -> String {
    let message = [json!({"alg": "HS256"}), claims]
        .map(|part| BASE64.encode(part.to_string()))
        .join(".");
    let signed = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, b"abc"),
        message.as_bytes(),
    );
    format!("{message}.{}", BASE64.encode(signed))
}

/// Authenticates a request with the given query string, and returns the number of request headers after authentication.
fn header_count_after_auth(
    rules: &JwtAuthentication,
    query: &str,
    unix_s: u64,
) -> Result<usize, JwtError> {
    let mut head =
        RequestHead::get("shop", &format!("/?{query}")).expect("test input should be valid");
    authenticate(rules, &mut head, &mut Metadata::default(), unix_s).map(|_| head.headers.len())
}

#[test]
fn cached_token_still_expires() {
    let rules = rules(KEYS);
    let query = format!("a={}", token(json!({"nbf": 1000, "exp": 2000})));
    let verdicts = [940, 939, 2060, 2061].map(|now| header_count_after_auth(&rules, &query, now));
    assert_eq!(
        verdicts,
        [
            Ok(0),
            Err(JwtError::NotYetValid),
            Ok(0),
            Err(JwtError::Expired)
        ]
    );
}

#[test]
fn tokens_are_rejected_without_keys() {
    let query = format!("a={}", token(json!({})));
    for keys in [
        "",
        "<html>",
        "[]",
        r#"{"keys": [7, {"kty": "oct", "k": ""}]}"#,
    ] {
        assert_eq!(
            header_count_after_auth(&rules(keys), &query, 0),
            Err(JwtError::NoKeys)
        );
    }
}

#[test]
fn valid_token_does_not_mask_invalid_one() {
    let valid = token(json!({}));
    for query in [
        format!("a={valid}&b=bad"),
        format!("a=bad&b={valid}"),
        format!("%61=bad&a={valid}"),
    ] {
        assert_eq!(
            header_count_after_auth(&rules(KEYS), &query, 0),
            Err(JwtError::BadFormat)
        );
    }
}

#[test]
fn claim_cannot_inject_headers() {
    let headers = |name: &str| {
        header_count_after_auth(
            &rules(KEYS),
            &format!("a={}", token(json!({"sub": name}))),
            0,
        )
    };
    assert_eq!(
        [headers("jason"), headers("jason\r\nx-admin: 1")],
        [Ok(1), Ok(0)]
    );
}
