//! Bootstrap tokens: Secrets by which machines and programs log in before they are anybody, `ID.SECRET` in text.

use std::sync::OnceLock;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use regex::Regex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::validate::text;

pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// Where they are kept.
pub const NAMESPACE: &str = "kube-system";
/// The group of all who log in so.
pub const GROUP: &str = "system:bootstrappers";

/// How to find the cluster, for who has nothing but a token: a ConfigMap that tokens sign.
pub const CLUSTER_INFO: &str = "cluster-info";
pub const CLUSTER_INFO_NAMESPACE: &str = "kube-public";
/// What is signed of it.
pub const KUBECONFIG: &str = "kubeconfig";
/// Before a token's id, in the names of signatures.
pub const SIGNATURE: &str = "jws-kubeconfig-";

/// A pattern, compiled once. `\z` and not `$`, which lets a line's end pass.
macro_rules! matches_whole {
    ($pattern:expr, $text:expr) => {{
        static PATTERN: OnceLock<Option<Regex>> = OnceLock::new();
        let pattern = PATTERN.get_or_init(|| Regex::new($pattern).ok());
        pattern.as_ref().is_some_and(|it| it.is_match($text))
    }};
}

/// Id and secret of a text that is such a token.
pub fn parse(token: &str) -> Option<(&str, &str)> {
    let is_one = matches_whole!(r"\A[a-z0-9]{6}\.[a-z0-9]{16}\z", token);
    token.split_once('.').filter(|_| is_one)
}

/// The name of a token's Secret.
pub fn secret_name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

fn entry(secret: &Value, name: &str) -> Option<String> {
    let bytes = STANDARD.decode(secret["data"][name].as_str()?).ok()?;
    String::from_utf8(bytes).ok()
}

/// When a token ends, if it does. One whose end cannot be read has ended.
pub fn ends(secret: &Value) -> Option<Timestamp> {
    if text(secret, "type") != SECRET_TYPE || secret["data"]["expiration"].is_null() {
        return None;
    }
    let ends = entry(secret, "expiration").and_then(|ends| ends.parse().ok());
    Some(ends.unwrap_or(Timestamp::UNIX_EPOCH))
}

/// The groups of who shows a token, where its Secret says that it opens the API at this moment.
pub fn groups(secret: &Value, id: &str, shown: &str, now: Timestamp) -> Option<Vec<String>> {
    let says = |name: &str, wanted: &str| entry(secret, name).is_some_and(|it| it == wanted);
    let known = entry(secret, "token-secret")?;
    let is_good = text(secret, "type") == SECRET_TYPE
        && secret["metadata"]["deletionTimestamp"].is_null()
        && says("token-id", id)
        && is_same(&known, shown)
        && ends(secret).is_none_or(|ends| ends > now)
        && says("usage-bootstrap-authentication", "true");
    let more = entry(secret, "auth-extra-groups").unwrap_or_default();
    let more: Vec<&str> = more.split(',').filter(|group| !group.is_empty()).collect();
    let pattern = r"\Asystem:bootstrappers:[a-z0-9:-]{0,255}[a-z0-9]\z";
    if !is_good || !more.iter().all(|group| matches_whole!(pattern, group)) {
        return None;
    }
    let all = [GROUP].into_iter().chain(more);
    Some(all.map(str::to_owned).collect())
}

/// Id and secret of a token that signs how to find the cluster.
pub fn signer(secret: &Value) -> Option<(String, String)> {
    let signs = text(secret, "type") == SECRET_TYPE
        && entry(secret, "usage-bootstrap-signing").is_some_and(|it| it == "true");
    let (id, key) = (entry(secret, "token-id")?, entry(secret, "token-secret")?);
    signs.then_some((id, key))
}

/// A token's signature of a content that everybody has (RFC 7515, appendix F; HS256).
pub fn signature(id: &str, secret: &str, content: &str) -> String {
    let header = json!({"alg": "HS256", "kid": id}).to_string();
    let [header, content] = [header.as_str(), content].map(|part| URL_SAFE_NO_PAD.encode(part));
    let code = authentication_code(secret.as_bytes(), format!("{header}.{content}").as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(code))
}

/// HMAC (RFC 2104) by SHA-256, for keys that are no longer than a block of it.
fn authentication_code(key: &[u8], message: &[u8]) -> [u8; 32] {
    let (mut inner, mut outer) = ([0x36_u8; 64], [0x5c_u8; 64]);
    for (index, byte) in key.iter().take(inner.len()).enumerate() {
        inner[index] ^= byte;
        outer[index] ^= byte;
    }
    let within = Sha256::new().chain_update(inner).chain_update(message);
    let whole = Sha256::new().chain_update(outer);
    whole.chain_update(within.finalize()).finalize().into()
}

/// Compares in time that depends on the lengths only.
fn is_same(one: &str, other: &str) -> bool {
    let pairs = one.bytes().zip(other.bytes());
    one.len() == other.len() && pairs.fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const SECRET: &str = "0123456789abcdef";

    fn secret(more: &[(&str, &str)]) -> Value {
        let known = [
            ("token-id", "abcdef"),
            ("token-secret", SECRET),
            ("usage-bootstrap-authentication", "true"),
        ];
        let mut secret = json!({"type": SECRET_TYPE, "data": {}});
        for (name, text) in known.iter().chain(more) {
            secret["data"][*name] = STANDARD.encode(text).into();
        }
        secret
    }

    #[test]
    fn a_token_is_an_id_and_a_secret() {
        assert_eq!(
            parse("abcdef.0123456789abcdef"),
            Some(("abcdef", "0123456789abcdef"))
        );
        for wrong in [
            "",
            "abcdef",
            "ABCDEF.0123456789abcdef",
            "abcdef.0123456789abcdef\n",
            "a.b.c",
        ] {
            assert_eq!(parse(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn a_token_opens_the_api_as_its_secret_says() {
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().unwrap();
        let shows = |secret: &Value, shown: &str| groups(secret, "abcdef", shown, now);
        assert_eq!(shows(&secret(&[]), SECRET).unwrap(), [GROUP]);
        let more = "system:bootstrappers:racks,system:bootstrappers:a:b";
        let all = shows(&secret(&[("auth-extra-groups", more)]), SECRET);
        assert_eq!(all.unwrap().len(), 3);
        assert_eq!(shows(&secret(&[]), "0123456789abcdee"), None);
        for (name, text) in [
            ("token-id", "fedcba"),
            ("usage-bootstrap-authentication", "false"),
            ("auth-extra-groups", "system:masters"),
            ("expiration", "2026-01-02T03:04:05Z"),
            ("expiration", "soon"),
        ] {
            assert_eq!(shows(&secret(&[(name, text)]), SECRET), None, "{name}");
        }
        let later = secret(&[("expiration", "2026-01-02T03:04:06Z")]);
        assert!(shows(&later, SECRET).is_some());
        let mut other = secret(&[]);
        other["type"] = "Opaque".into();
        assert_eq!(shows(&other, SECRET), None);
    }

    #[test]
    fn a_token_signs_as_others_check_it() {
        // RFC 4231, the second case.
        let code = authentication_code(b"Jefe", b"what do ya want for nothing?");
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
