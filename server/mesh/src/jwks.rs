//! JWKS for JWT validation. Proxies receive the keys inline and never fetch them. The leader fetches each JWKS and
//! stores it in a Secret. All servers therefore distribute the same keys, even if a server restarts while the issuer is
//! unavailable.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use trireme_model::istio::JwtRule;

use crate::view::View;

pub use crate::view::{CachedJwks, SECRET_TYPE};

/// Path of the OIDC discovery document, which contains the issuer's JWKS URI.
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// Istio's default JWKS fetch timeout.
const DEFAULT_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the URL from which to fetch a rule's JWKS, or `None` if the JWKS is inline.
pub fn url(rule: &JwtRule) -> Option<String> {
    match (rule.jwks.as_str(), rule.jwks_uri.as_str()) {
        ("", "") => Some(format!(
            "{}{DISCOVERY_PATH}",
            rule.issuer.trim_end_matches('/')
        )),
        ("", url) => Some(url.to_owned()),
        _ => None,
    }
}

/// Returns true if the URL refers to an OIDC discovery document instead of a JWKS.
pub fn is_discovery(url: &str) -> bool {
    url.ends_with(DISCOVERY_PATH)
}

/// Returns the URLs of all JWKS or OIDC discovery documents that the mesh's JWT rules refer to, each with its fetch
/// timeout.
pub fn urls_to_fetch(view: &View) -> BTreeMap<String, Duration> {
    let new = view
        .request_authentications
        .values()
        .flat_map(|authentication| authentication.spec.jwt_rules.clone());
    let old = view
        .authentication_policies
        .values()
        .flat_map(|policy| &policy.spec.origins);
    let rules = new.chain(old.map(|origin| origin.jwt.rule()));
    rules
        .filter_map(|rule| {
            Some((
                url(&rule)?,
                rule.timeout.map_or(DEFAULT_FETCH_TIMEOUT, Duration::from),
            ))
        })
        .collect()
}

/// Returns true if the JWKS contains a signing key of a supported type.
pub fn is_usable(set: &Value) -> bool {
    let mut keys = set["keys"].as_array().into_iter().flatten();
    keys.any(|key| {
        let parts: &[&str] = match key["kty"].as_str() {
            Some("RSA") => &["n", "e"],
            Some("EC") => &["x", "y"],
            Some("OKP") => &["x"],
            Some("oct") => &["k"],
            _ => return false,
        };
        parts
            .iter()
            .all(|part| key[*part].as_str().is_some_and(|value| !value.is_empty()))
    })
}

pub(crate) fn fetched<'a>(view: &'a View, url: &str) -> Option<&'a CachedJwks> {
    view.jwks.values().find(|cached| cached.url == url)
}

/// Returns the JWKS text for a JWT rule, either inline or previously fetched. Returns `None` if it is missing or
/// contains no signing key of a supported type.
pub(crate) fn usable_jwks<'a>(view: &'a View, rule: &'a JwtRule) -> Option<&'a str> {
    let text = match url(rule) {
        Some(url) => &fetched(view, &url)?.keys,
        None => &rule.jwks,
    };
    is_usable(&serde_json::from_str(text).ok()?).then_some(text.as_str())
}

/// Returns a placeholder JWKS that validates no token. An empty JWKS cannot be used for this purpose, because Envoy
/// rejects it. The placeholder's Ed25519 public key consists of the bytes of an English sentence. It was not generated
/// from a private key, so nobody knows a private key that matches it.
pub(crate) fn reject_all_jwks() -> String {
    let x = URL_SAFE_NO_PAD.encode("keys of the issuer are not known");
    json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "alg": "EdDSA", "kid": "unknown", "x": x}]})
        .to_string()
}
