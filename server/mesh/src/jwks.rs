//! The keys by which issuers sign tokens. Proxies get them with their configuration and fetch nothing: the leader does, and
//! keeps each set in a Secret, so that all servers tell the same, also after a restart while the issuer is down.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use trireme_model::istio::JwtRule;

use crate::view::View;

/// The type of these Secrets, which lie in `istio-system`.
pub const SECRET_TYPE: &str = "mesh.trireme.io/issuer-keys";
/// Where an issuer says where its keys are.
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// Istio's, where a rule says nothing.
const DEFAULT_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// What such a Secret holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CachedJwks {
    pub url: String,
    /// The last good set; empty where there is none.
    pub keys: String,
    /// Why the last try failed, and since when tries do.
    pub error: String,
    pub failing_since: String,
}

/// Where a rule's keys are fetched, unless it has them itself.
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

/// Whether what is at this URL is not the keys, but says where they are.
pub fn is_discovery(url: &str) -> bool {
    url.ends_with(DISCOVERY_PATH)
}

/// All that is to be fetched, each with how long it may take.
pub fn urls_to_fetch(view: &View) -> BTreeMap<String, Duration> {
    let new = view
        .request_authentications
        .values()
        .flat_map(|it| it.spec.jwt_rules.clone());
    let old = view
        .authentication_policies
        .values()
        .flat_map(|it| &it.spec.origins);
    let rules = new.chain(old.map(|it| it.jwt.rule()));
    rules
        .filter_map(|it| {
            Some((
                url(&it)?,
                it.timeout.map_or(DEFAULT_FETCH_TIMEOUT, Duration::from),
            ))
        })
        .collect()
}

/// Whether a set has a key of a sort that tokens are signed by.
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
            .all(|part| key[*part].as_str().is_some_and(|it| !it.is_empty()))
    })
}

pub(crate) fn fetched<'a>(view: &'a View, url: &str) -> Option<&'a CachedJwks> {
    view.jwks.values().find(|it| it.url == url)
}

/// A rule's keys, where it has usable ones.
pub(crate) fn usable_jwks<'a>(view: &'a View, rule: &'a JwtRule) -> Option<&'a str> {
    let text = match url(rule) {
        Some(url) => &fetched(view, &url)?.keys,
        None => &rule.jwks,
    };
    is_usable(&serde_json::from_str(text).ok()?).then_some(text.as_str())
}

/// A set by which no token is good; Envoy refuses an empty one. Its public key is a sentence, so nobody has the private one.
pub(crate) fn reject_all_jwks() -> String {
    let x = URL_SAFE_NO_PAD.encode("keys of the issuer are not known");
    json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "alg": "EdDSA", "kid": "unknown", "x": x}]})
        .to_string()
}
