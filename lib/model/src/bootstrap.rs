//! Bootstrap tokens (`<id>.<secret>`): Secrets with which nodes and clients authenticate before they have credentials
//! of their own.

use std::sync::OnceLock;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use regex::Regex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::json::text;

pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// The namespace that contains bootstrap token Secrets.
pub const NAMESPACE: &str = "kube-system";
/// The group of every user that authenticates with a bootstrap token.
pub const GROUP: &str = "system:bootstrappers";

/// The ConfigMap for cluster discovery. It contains one signature per bootstrap token, so that a client that has only a
/// token can verify the ConfigMap.
pub const CLUSTER_INFO: &str = "cluster-info";
pub const CLUSTER_INFO_NAMESPACE: &str = "kube-public";
/// Key in the `cluster-info` ConfigMap whose value, a kubeconfig, is signed with each bootstrap token.
pub const KUBECONFIG: &str = "kubeconfig";
/// The prefix of the signature keys in the `cluster-info` ConfigMap. The rest of each key is the token ID.
pub const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

/// Matches text against a pattern that is compiled once. Patterns end with `\z` so that a trailing newline never
/// matches.
macro_rules! matches_whole {
    ($pattern:expr, $text:expr) => {{
        static PATTERN: OnceLock<Option<Regex>> = OnceLock::new();
        let pattern = PATTERN.get_or_init(|| Regex::new($pattern).ok());
        pattern
            .as_ref()
            .is_some_and(|pattern| pattern.is_match($text))
    }};
}

/// Splits a bootstrap token into its ID and secret. Returns `None` if the format is invalid.
pub fn parse(token: &str) -> Option<(&str, &str)> {
    let is_valid = matches_whole!(r"\A[a-z0-9]{6}\.[a-z0-9]{16}\z", token);
    token.split_once('.').filter(|_| is_valid)
}

/// Returns the name of the Secret for a token ID.
pub fn secret_name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

fn entry(secret: &Value, name: &str) -> Option<String> {
    let bytes = STANDARD.decode(secret["data"][name].as_str()?).ok()?;
    String::from_utf8(bytes).ok()
}

/// Returns the token's expiration time, if it has one. An unparsable time counts as expired.
pub fn expiration(secret: &Value) -> Option<Timestamp> {
    if text(secret, "type") != SECRET_TYPE || secret["data"]["expiration"].is_null() {
        return None;
    }
    let expires_at = entry(secret, "expiration").and_then(|expires_at| expires_at.parse().ok());
    Some(expires_at.unwrap_or(Timestamp::UNIX_EPOCH))
}

/// Authenticates a bootstrap token, given as its `id` and its secret part `presented`, against the token's Secret
/// object. Returns the user's groups, or `None` if the token is not valid for authentication at `now`.
pub fn groups(secret: &Value, id: &str, presented: &str, now: Timestamp) -> Option<Vec<String>> {
    let has_entry =
        |name: &str, expected: &str| entry(secret, name).is_some_and(|value| value == expected);
    let stored = entry(secret, "token-secret")?;
    let is_valid = text(secret, "type") == SECRET_TYPE
        && secret["metadata"]["deletionTimestamp"].is_null()
        && has_entry("token-id", id)
        && constant_time_eq(&stored, presented)
        && expiration(secret).is_none_or(|expires_at| expires_at > now)
        && has_entry("usage-bootstrap-authentication", "true");
    let extra = entry(secret, "auth-extra-groups").unwrap_or_default();
    let extra: Vec<&str> = extra.split(',').filter(|group| !group.is_empty()).collect();
    let pattern = r"\Asystem:bootstrappers:[a-z0-9:-]{0,255}[a-z0-9]\z";
    if !is_valid || !extra.iter().all(|group| matches_whole!(pattern, group)) {
        return None;
    }
    let all = [GROUP].into_iter().chain(extra);
    Some(all.map(str::to_owned).collect())
}

/// Returns the ID and secret of a token that is enabled for signing `cluster-info`.
pub fn signer(secret: &Value) -> Option<(String, String)> {
    let signs = text(secret, "type") == SECRET_TYPE
        && entry(secret, "usage-bootstrap-signing").is_some_and(|value| value == "true");
    let id = entry(secret, "token-id")?;
    let key = entry(secret, "token-secret")?;
    signs.then_some((id, key))
}

/// Signs `content` with a bootstrap token, using HS256. Returns a detached JWS, which omits the payload (RFC 7515,
/// appendix F).
pub fn signature(id: &str, secret: &str, content: &str) -> String {
    let header = json!({"alg": "HS256", "kid": id}).to_string();
    let [header, content] = [header.as_str(), content].map(|part| URL_SAFE_NO_PAD.encode(part));
    let code = hmac_sha256(secret.as_bytes(), format!("{header}.{content}").as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(code))
}

/// Computes HMAC-SHA256 (RFC 2104). The key must not be longer than one SHA-256 block.
fn hmac_sha256(key: &[u8], message: &[u8]) -> [u8; 32] {
    let mut inner = [0x36_u8; 64];
    let mut outer = [0x5c_u8; 64];
    for (index, byte) in key.iter().take(inner.len()).enumerate() {
        inner[index] ^= byte;
        outer[index] ^= byte;
    }
    let inner_hash = Sha256::new().chain_update(inner).chain_update(message);
    let outer_hash = Sha256::new().chain_update(outer);
    outer_hash
        .chain_update(inner_hash.finalize())
        .finalize()
        .into()
}

/// Compares two strings in a time that depends only on their lengths.
fn constant_time_eq(one: &str, other: &str) -> bool {
    let pairs = one.bytes().zip(other.bytes());
    one.len() == other.len() && pairs.fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const SECRET: &str = "0123456789abcdef";

    fn secret(extra: &[(&str, &str)]) -> Value {
        let stored = [
            ("token-id", "abcdef"),
            ("token-secret", SECRET),
            ("usage-bootstrap-authentication", "true"),
        ];
        let mut secret = json!({"type": SECRET_TYPE, "data": {}});
        for (name, text) in stored.iter().chain(extra) {
            secret["data"][*name] = STANDARD.encode(text).into();
        }
        secret
    }

    #[test]
    fn token_parses_into_id_and_secret() {
        assert_eq!(
            parse("abcdef.0123456789abcdef"),
            Some(("abcdef", "0123456789abcdef"))
        );
        for invalid in [
            "",
            "abcdef",
            "ABCDEF.0123456789abcdef",
            "abcdef.0123456789abcdef\n",
            "a.b.c",
        ] {
            assert_eq!(parse(invalid), None, "{invalid:?}");
        }
    }

    #[test]
    fn token_authenticates_according_to_its_secret() {
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().unwrap();
        let authenticate =
            |secret: &Value, presented: &str| groups(secret, "abcdef", presented, now);
        assert_eq!(authenticate(&secret(&[]), SECRET).unwrap(), [GROUP]);
        let extra = "system:bootstrappers:racks,system:bootstrappers:a:b";
        let all = authenticate(&secret(&[("auth-extra-groups", extra)]), SECRET);
        assert_eq!(all.unwrap().len(), 3);
        assert_eq!(authenticate(&secret(&[]), "0123456789abcdee"), None);
        for (name, text) in [
            ("token-id", "fedcba"),
            ("usage-bootstrap-authentication", "false"),
            ("auth-extra-groups", "system:masters"),
            ("expiration", "2026-01-02T03:04:05Z"),
            ("expiration", "soon"),
        ] {
            assert_eq!(
                authenticate(&secret(&[(name, text)]), SECRET),
                None,
                "{name}"
            );
        }
        let later = secret(&[("expiration", "2026-01-02T03:04:06Z")]);
        assert!(authenticate(&later, SECRET).is_some());
        let mut other = secret(&[]);
        other["type"] = "Opaque".into();
        assert_eq!(authenticate(&other, SECRET), None);
    }

    #[test]
    fn signature_is_standard_jws() {
        // Check `hmac_sha256` against test case 2 of RFC 4231.
        let code = hmac_sha256(b"Jefe", b"what do ya want for nothing?");
        let digits: String = code.iter().map(|byte| format!("{byte:02x}")).collect();
        let expected = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
        assert_eq!(digits, expected);
        let signature = signature("abcdef", SECRET, "content");
        let header = URL_SAFE_NO_PAD.encode("{\"alg\":\"HS256\",\"kid\":\"abcdef\"}");
        assert!(signature.starts_with(&format!("{header}..")), "{signature}");
        assert_eq!(signer(&secret(&[])), None);
        let signs = signer(&secret(&[("usage-bootstrap-signing", "true")]));
        assert_eq!(signs, Some(("abcdef".to_owned(), SECRET.to_owned())));
    }
}
