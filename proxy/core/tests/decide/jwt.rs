//! Tokens, where Envoy cannot be asked: as time passes, and with keys that it would not take.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::hmac;
use serde_json::{Value, json};
use trireme_proxy_core::config::{
    Issuer, PathMatch, Requirement, RouteMatch, TokenPlace, TokenRules,
};
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::metadata::Metadata;
use trireme_proxy_core::token::{Fault, Keys, check};

/// Its secret is `abc`.
const KEYS: &str = r#"{"keys": [{"kty": "strange"}, {"kty": "oct", "k": "YWJj"}]}"#;

fn rules(keys: &str) -> TokenRules {
    let issuer = Issuer {
        keys: Keys::read(keys.as_bytes()),
        clock_skew_s: 60,
        places: vec![
            TokenPlace::Parameter("a".into()),
            TokenPlace::Parameter("b".into()),
        ],
        claim_headers: vec![(http::header::FROM, vec!["sub".into()])],
        ..Issuer::default()
    };
    TokenRules {
        issuers: vec![Arc::new(issuer)],
        rules: vec![(
            RouteMatch::path(PathMatch::Prefix("/".into())),
            Requirement::GoodOrMissing,
        )],
        spares_preflights: false,
    }
}

fn token(claims: Value) -> String {
    let message = [json!({"alg": "HS256"}), claims]
        .map(|it| BASE64.encode(it.to_string()))
        .join(".");
    let signed = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, b"abc"),
        message.as_bytes(),
    );
    format!("{message}.{}", BASE64.encode(signed))
}

/// How many headers the request goes on with.
fn asked(rules: &TokenRules, query: &str, unix_s: u64) -> Result<usize, Fault> {
    let mut head = RequestHead::get("shop", &format!("/?{query}")).expect("valid");
    check(rules, &mut head, &mut Metadata::default(), unix_s).map(|_| head.headers.len())
}

#[test]
fn a_token_that_is_remembered_ends_all_the_same() {
    let (rules, query) = (
        rules(KEYS),
        format!("a={}", token(json!({"nbf": 1000, "exp": 2000}))),
    );
    let verdicts = [940, 939, 2060, 2061].map(|now| asked(&rules, &query, now));
    assert_eq!(
        verdicts,
        [Ok(0), Err(Fault::Early), Ok(0), Err(Fault::Expired)]
    );
}

#[test]
fn without_keys_no_token_is_good() {
    let query = format!("a={}", token(json!({})));
    for keys in [
        "",
        "<html>",
        "[]",
        r#"{"keys": [7, {"kty": "oct", "k": ""}]}"#,
    ] {
        assert_eq!(asked(&rules(keys), &query, 0), Err(Fault::NoKeys));
    }
}

#[test]
fn a_good_token_covers_no_bad_one() {
    let good = token(json!({}));
    for query in [
        format!("a={good}&b=bad"),
        format!("a=bad&b={good}"),
        format!("%61=bad&a={good}"),
    ] {
        assert_eq!(asked(&rules(KEYS), &query, 0), Err(Fault::Form));
    }
}

#[test]
fn a_claim_begins_no_header_of_its_own() {
    let headers = |name: &str| {
        asked(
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
