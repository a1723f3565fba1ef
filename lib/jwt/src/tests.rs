//! Unit tests. `test_vectors.json` contains a JWKS and one token for each algorithm, signed with the `openssl` command.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};

use crate::Dialect::{Envoy, Standard};
use crate::*;

fn vectors() -> Value {
    serde_json::from_str(include_str!("test_vectors.json")).unwrap()
}

fn signed(algorithm: Algorithm) -> String {
    vectors()["tokens"][algorithm.name()]
        .as_str()
        .unwrap()
        .to_owned()
}

fn encode(value: &Value) -> String {
    URL_SAFE_NO_PAD.encode(value.to_string())
}

fn unsigned(header: Value, claims: Value) -> String {
    format!("{}.{}.AAAA", encode(&header), encode(&claims))
}

fn parse(encoded: &str, dialect: Dialect) -> Result<Token, ParseError> {
    Token::parse(encoded, dialect, Algorithm::ALL)
}

fn keys(jwk: &Value, dialect: Dialect) -> Vec<Key> {
    parse_jwks(&json!({ "keys": [jwk] }), dialect)
}

fn signing_key() -> SigningKey {
    let random = SystemRandom::new();
    let der = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
    SigningKey::from_pkcs8(der.as_ref(), &random).unwrap()
}

#[test]
fn every_algorithm_verifies_and_detects_modified_claims() {
    let keys = parse_jwks(&vectors(), Envoy);
    for &algorithm in Algorithm::ALL {
        let encoded = signed(algorithm);
        let token = parse(&encoded, Envoy).unwrap();
        assert_eq!(token.verify(&keys), Ok(()), "{algorithm:?}");
        assert_eq!(keys.iter().filter(|key| token.is_signed_by(key)).count(), 1);
        let modified = encoded.replace(&encode(token.claims()), &encode(&json!({"iss": "b"})));
        let result = parse(&modified, Envoy).unwrap().verify(&keys);
        assert_eq!(result, Err(VerifyError::Signature), "{algorithm:?}");
    }
}

#[test]
fn only_accepted_algorithms_verify() {
    let keys = parse_jwks(&vectors(), Standard);
    let encoded = signed(Algorithm::RS256);
    let accepting = |dialect, algorithm| Token::parse(&encoded, dialect, &[algorithm]);
    assert!(
        accepting(Standard, Algorithm::RS256)
            .unwrap()
            .verify(&keys)
            .is_ok()
    );
    assert!(
        accepting(Standard, Algorithm::ES256)
            .unwrap()
            .verify(&keys)
            .is_err()
    );
    assert_eq!(
        accepting(Envoy, Algorithm::ES256).err(),
        Some(ParseError::UnacceptedAlgorithm)
    );

    let none = format!(
        "{}.{}.",
        encode(&json!({"alg": "none"})),
        encode(&json!({}))
    );
    assert!(parse(&none, Standard).unwrap().verify(&keys).is_err());
    assert_eq!(parse(&none, Envoy).err(), Some(ParseError::Segments));
}

#[test]
fn a_public_key_is_not_an_hmac_secret() {
    let jwk = &vectors()["keys"][3];
    let public = URL_SAFE_NO_PAD.decode(jwk["x"].as_str().unwrap()).unwrap();
    let input = format!(
        "{}.{}",
        encode(&json!({"alg": "HS256"})),
        encode(&json!({}))
    );
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, &public),
        input.as_bytes(),
    );
    let token = parse(&format!("{input}.{}", URL_SAFE_NO_PAD.encode(tag)), Envoy).unwrap();
    assert_eq!(token.verify(&keys(jwk, Envoy)), Err(VerifyError::Signature));
    assert_eq!(
        token.verify(&keys(&json!({"kty": "oct", "k": jwk["x"]}), Envoy)),
        Ok(())
    );
}

#[test]
fn signed_tokens_verify_with_the_published_jwks() {
    let key = signing_key();
    let claims = json!({"iss": "a", "aud": ["b", "c"]});
    let encoded = key.sign(&claims, &SystemRandom::new()).unwrap();
    let token = parse(&encoded, Standard).unwrap();
    assert_eq!(**token.claims(), claims);
    assert_eq!(token.issuer(), Some("a"));
    assert!(token.audiences().eq(["b", "c"]));
    assert_eq!(token.key_id(), key.public_key().id());
    assert_eq!(token.verify(&parse_jwks(&key.jwks(), Standard)), Ok(()));
    assert!(token.is_signed_by(key.public_key()));
    assert!(!token.is_signed_by(signing_key().public_key()));
    assert!(SigningKey::from_pkcs8(b"not a key", &SystemRandom::new()).is_err());
}

#[test]
fn keys_are_selected_by_id_and_algorithm() {
    let key = signing_key();
    let encoded = key.sign(&json!({}), &SystemRandom::new()).unwrap();
    let verify = |member: &str, value: Value, dialect| {
        let mut jwk = key.jwks()["keys"][0].clone();
        jwk[member] = value;
        parse(&encoded, dialect)
            .unwrap()
            .verify(&keys(&jwk, dialect))
    };
    let mismatch = Err(VerifyError::NoMatchingKey);
    for dialect in [Standard, Envoy] {
        assert_eq!(verify("kid", json!("other"), dialect), mismatch);
        assert_eq!(verify("alg", json!("ES384"), dialect), mismatch);
        assert_eq!(verify("alg", Value::Null, dialect), Ok(()));
        assert_eq!(
            verify("kty", json!("unknown"), dialect),
            Err(VerifyError::NoKeys)
        );
    }
    assert_eq!(verify("kid", Value::Null, Standard), mismatch);
    assert_eq!(verify("kid", Value::Null, Envoy), Ok(()));
}

#[test]
fn only_envoy_accepts_irregular_keys() {
    let full = URL_SAFE_NO_PAD.encode([1; 32]);
    let short = URL_SAFE_NO_PAD.encode([1; 31]);
    for jwk in [
        json!({"kty": "EC", "x": full, "y": full}),
        json!({"kty": "EC", "crv": "P-256", "x": short, "y": full}),
        json!({"kty": "EC", "crv": "P-256", "x": full, "y": full, "use": "enc"}),
        json!({"kty": "RSA", "n": "AQ==", "e": "AQAB"}),
        json!({"kty": "OKP", "crv": "Ed25519", "x": full}),
        json!({"kty": "oct", "k": full}),
    ] {
        assert_eq!(
            (keys(&jwk, Standard).len(), keys(&jwk, Envoy).len()),
            (0, 1),
            "{jwk}"
        );
    }
    assert!(keys(&json!({"kty": "oct", "k": ""}), Envoy).is_empty());
}

#[test]
fn only_envoy_accepts_padding() {
    let padded = signed(Algorithm::RS256) + "==";
    assert_eq!(
        parse(&padded, Standard).err(),
        Some(ParseError::Base64("signature"))
    );
    let keys = parse_jwks(&vectors(), Envoy);
    assert_eq!(parse(&padded, Envoy).unwrap().verify(&keys), Ok(()));
}

#[test]
fn malformed_tokens_are_rejected() {
    let header = json!({"alg": "RS256"});
    for (encoded, error) in [
        ("a.b".to_owned(), ParseError::Segments),
        ("a.b.c.d".to_owned(), ParseError::Segments),
        ("!.b.c".to_owned(), ParseError::Base64("header")),
        (unsigned(json!({}), json!({})), ParseError::MissingAlgorithm),
        (unsigned(header, json!([])), ParseError::Json("payload")),
    ] {
        for dialect in [Standard, Envoy] {
            assert_eq!(parse(&encoded, dialect).err(), Some(error), "{encoded}");
        }
    }
}

#[test]
fn only_envoy_checks_the_types_of_key_id_and_claims() {
    let encoded = unsigned(json!({"alg": "RS256", "kid": 1}), json!({}));
    assert_eq!(parse(&encoded, Standard).unwrap().key_id(), None);
    assert_eq!(parse(&encoded, Envoy).err(), Some(ParseError::KeyId));
    for (name, value, expected) in [
        ("sub", json!(1), "a string"),
        ("exp", json!("1"), "an integer"),
        ("nbf", json!(-1), "a positive 64 bit integer"),
        ("aud", json!([1]), "a string or string list"),
    ] {
        let encoded = unsigned(json!({"alg": "RS256"}), json!({ name: value }));
        assert!(parse(&encoded, Standard).is_ok());
        assert_eq!(
            parse(&encoded, Envoy).err(),
            Some(ParseError::ClaimType { name, expected })
        );
    }
}
