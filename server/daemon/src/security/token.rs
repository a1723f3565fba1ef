//! Storage and validation of join tokens. [`JoinToken`] defines their text format.
//!
//! Each token is stored as a Secret of type [`SECRET_TYPE`] in `kube-system`, so every server accepts it and deleting
//! the Secret revokes it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_client::{Client, DeleteOptions, JoinToken, PatchType};
use trireme_model::{bootstrap, kinds, meta};
use trireme_raft::Replica;
use trireme_state::{KeyValue, RangeError, Revision};

use crate::storage::stored::{self, PutFeed};

pub const SECRET_TYPE: &str = "trireme.io/join-token";
pub const NAMESPACE: &str = "kube-system";
/// Name of the Secret that holds the initial join token, which the first server creates.
pub const FIRST_NAME: &str = "join-token";
/// Length of the random secret in a join token. 192 bits are too many to guess.
const SECRET_BYTES: usize = 24;

/// Returns the name of the Secret that holds a cluster's initial join token. A cluster restored from a backup needs a
/// different name, because the backup already contains the original cluster's token Secret.
pub fn first_name(token: &JoinToken, restored: bool) -> String {
    if !restored {
        return FIRST_NAME.to_owned();
    }
    let ca_hash = token.ca_sha256();
    let digits = ca_hash[..4].iter().map(|byte| format!("{byte:02x}"));
    format!("{FIRST_NAME}-{}", digits.collect::<String>())
}

/// Generates a random token for the cluster whose CA certificate (DER) has this SHA-256 hash.
pub fn generate(ca_sha256: [u8; 32]) -> JoinToken {
    let secret: [u8; SECRET_BYTES] = rand::random();
    JoinToken::new(secret.to_vec(), ca_sha256)
}

/// The machines that a join token admits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TokenScope {
    /// A joining server receives the CA keys.
    #[default]
    ServersAndNodes,
    Nodes,
    /// A witness keeps its token, so the token must not give access to any Secret, as a node's credentials would.
    Witnesses,
}

/// The restrictions of a join token: which machines it admits, and when it expires.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenRestrictions {
    pub scope: TokenScope,
    /// Expiry time; `None` if the token is valid until it is revoked.
    pub expires_at: Option<Timestamp>,
}

/// The reason why a token is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenRejection {
    #[error(
        "the join token was revoked or belongs to another cluster; create a new one with `trireme token create` on a server"
    )]
    Unknown,
    #[error("the token expired at {0}; create a new one with `trireme token create` on a server")]
    Expired(Timestamp),
    #[error(
        "the join token is valid only for nodes and cannot join a server; create a server token with `trireme \
         token create --for server`"
    )]
    NodesOnly,
    #[error(
        "the join token is valid only for a witness; create a node token with `trireme token create`"
    )]
    WitnessesOnly,
}

impl TokenRestrictions {
    pub fn allow(&self, server: bool, now: Timestamp) -> Result<(), TokenRejection> {
        match (self.expires_at, self.scope) {
            (Some(expiry), _) if now >= expiry => Err(TokenRejection::Expired(expiry)),
            (_, TokenScope::Nodes) if server => Err(TokenRejection::NodesOnly),
            (_, TokenScope::Witnesses) if !server => Err(TokenRejection::WitnessesOnly),
            _ => Ok(()),
        }
    }

    /// Reads the restrictions from a token's Secret.
    pub fn of(object: &Value) -> TokenRestrictions {
        let text = |field: &str| {
            let encoded = object["data"][field].as_str()?;
            String::from_utf8(STANDARD.decode(encoded).ok()?).ok()
        };
        TokenRestrictions {
            scope: match text("for").as_deref() {
                Some("node") => TokenScope::Nodes,
                Some("witness") => TokenScope::Witnesses,
                _ => TokenScope::ServersAndNodes,
            },
            // Treat an unparsable expiry as expired, because the token was meant to expire.
            expires_at: text("ends").map(|expiry| expiry.parse().unwrap_or(Timestamp::UNIX_EPOCH)),
        }
    }
}

/// Returns the Secret that stores a join token and its restrictions. Servers accept the token only while this Secret
/// exists.
pub fn object(
    name: &str,
    token: &JoinToken,
    restrictions: &TokenRestrictions,
    description: &str,
) -> Value {
    let mut data = json!({
        secret_field(restrictions.scope): STANDARD.encode(token.secret()),
        "description": STANDARD.encode(description),
    });
    match restrictions.scope {
        TokenScope::ServersAndNodes => {}
        TokenScope::Nodes => data["for"] = STANDARD.encode("node").into(),
        TokenScope::Witnesses => data["for"] = STANDARD.encode("witness").into(),
    }
    if let Some(expiry) = restrictions.expires_at {
        data["ends"] = STANDARD.encode(expiry.to_string()).into();
    }
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "type": SECRET_TYPE,
        "data": data,
    })
}

/// Returns the key under which a Secret stores its token. Release 0.2.0 must not find a witness token, because it would
/// treat the unknown scope as unrestricted.
fn secret_field(scope: TokenScope) -> &'static str {
    match scope {
        TokenScope::Witnesses => "witness-secret",
        TokenScope::ServersAndNodes | TokenScope::Nodes => "secret",
    }
}

/// The Secret of a join token or a bootstrap token.
struct StoredToken {
    object: Value,
    create_revision: Revision,
}

impl StoredToken {
    /// Returns `None` for another type of Secret, and for one that is being deleted.
    fn of(kv: &KeyValue) -> Option<StoredToken> {
        // Searching a large Secret is cheaper than parsing it.
        let types = [SECRET_TYPE, bootstrap::SECRET_TYPE];
        let json = std::str::from_utf8(&kv.value).ok()?;
        if !types.iter().any(|name| json.contains(name)) {
            return None;
        }
        let object: Value = serde_json::from_str(json).ok()?;
        let is_token = types.iter().any(|name| object["type"] == *name)
            && object["metadata"]["deletionTimestamp"].is_null();
        is_token.then_some(StoredToken {
            object,
            create_revision: kv.create_revision,
        })
    }

    /// Returns `None` for a bootstrap token.
    fn restrictions(&self) -> Option<TokenRestrictions> {
        (self.object["type"] == SECRET_TYPE).then(|| TokenRestrictions::of(&self.object))
    }
}

/// Reads the tokens whose names begin with `name_prefix` from the local replica.
fn stored_tokens(replica: &Replica, name_prefix: &str) -> Result<Vec<StoredToken>, RangeError> {
    let start = kinds::SECRET.prefix(Some(NAMESPACE)) + name_prefix;
    let end = [start.as_bytes(), &[0xff]].concat();
    let mut tokens = Vec::new();
    for page in stored::pages(replica, (start.into(), end.into()), None) {
        tokens.extend(page?.iter().filter_map(StoredToken::of));
    }
    Ok(tokens)
}

pub(crate) struct FoundToken {
    /// The name of the token's Secret.
    pub name: String,
    pub restrictions: TokenRestrictions,
}

/// Finds join tokens without reading the other Secrets in `kube-system`, because anyone can cause a lookup.
pub(crate) struct TokenIndex {
    replica: Arc<Replica>,
    /// The names of the tokens that do not begin with [`FIRST_NAME`], because an operator has written their Secrets.
    other_names: Mutex<BTreeSet<String>>,
}

impl TokenIndex {
    pub fn new(replica: Arc<Replica>) -> Arc<TokenIndex> {
        Arc::new(TokenIndex {
            replica,
            other_names: Mutex::default(),
        })
    }

    /// Keeps the index up to date. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut feed = PutFeed::new(self.replica.clone(), &kinds::SECRET.prefix(Some(NAMESPACE)));
        loop {
            for stored in feed.next().await.iter().filter_map(StoredToken::of) {
                let name = meta::name(&stored.object);
                if stored.restrictions().is_some() && !name.starts_with(FIRST_NAME) {
                    trireme_sync::lock(&self.other_names).insert(name.to_owned());
                }
            }
        }
    }

    /// Looks up a token in the local replica. Call it after a read barrier. Tokens up to `restored_revision` are ignored:
    /// they came from a backup, and must not give access to the new cluster's keys.
    pub fn find(
        &self,
        token: &JoinToken,
        restored_revision: Revision,
    ) -> Result<Option<FoundToken>, RangeError> {
        let mut candidates = stored_tokens(&self.replica, FIRST_NAME)?;
        for name in trireme_sync::lock(&self.other_names).iter() {
            let key = kinds::SECRET.key(NAMESPACE, name);
            let stored = self.replica.get(key.as_bytes())?;
            candidates.extend(stored.as_ref().and_then(StoredToken::of));
        }

        Ok(candidates.iter().find_map(|stored| {
            let restrictions = stored.restrictions()?;
            let is_match =
                stored.create_revision > restored_revision && is_stored_in(token, &stored.object);
            is_match.then(|| FoundToken {
                name: meta::name(&stored.object).to_owned(),
                restrictions,
            })
        }))
    }
}

/// Returns true if a Secret of the type [`SECRET_TYPE`] has the secret of `token`.
pub fn is_stored_in(token: &JoinToken, object: &Value) -> bool {
    let stored = object["data"][secret_field(TokenRestrictions::of(object).scope)].as_str();
    let expected = STANDARD.encode(token.secret());
    stored.is_some_and(|stored| constant_time_eq(stored.as_bytes(), expected.as_bytes()))
}

/// Revokes a token by deleting its Secret, if that exists.
pub async fn revoke(client: &Client, name: &str) -> Result<(), trireme_client::Error> {
    let options = DeleteOptions::default();
    match client
        .delete(kinds::SECRET, NAMESPACE, name, &options)
        .await
    {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Revokes the join tokens whose scopes are selected.
pub(crate) async fn revoke_by_scope(
    client: &Client,
    replica: &Replica,
    is_selected: impl Fn(TokenScope) -> bool,
) -> anyhow::Result<()> {
    for stored in stored_tokens(replica, "")? {
        let scope = stored.restrictions().map(|restrictions| restrictions.scope);
        if scope.is_some_and(&is_selected) {
            revoke(client, meta::name(&stored.object)).await?;
        }
    }
    Ok(())
}

pub(crate) async fn revoke_bootstrap_tokens(
    client: &Client,
    replica: &Replica,
) -> anyhow::Result<()> {
    for stored in stored_tokens(replica, &bootstrap::secret_name(""))? {
        if stored.restrictions().is_none() {
            revoke(client, meta::name(&stored.object)).await?;
        }
    }
    Ok(())
}

/// Disables the join tokens and bootstrap tokens of a restored backup, which may have been revoked after it was taken. Their
/// Secrets stay, unless they are immutable.
pub(crate) async fn revoke_restored(
    client: &Client,
    replica: &Replica,
    restored_revision: Revision,
) -> anyhow::Result<()> {
    let mut restored = stored_tokens(replica, "")?;
    restored.retain(|stored| stored.create_revision <= restored_revision);
    for stored in restored {
        let name = meta::name(&stored.object);
        if stored.object["immutable"] == true {
            revoke(client, name).await?;
            continue;
        }
        let data = match stored.restrictions() {
            // No server's clock is behind this time.
            Some(_) => json!({"ends": Timestamp::UNIX_EPOCH.to_string()}),
            None => json!({"usage-bootstrap-authentication": "false"}),
        };
        let patch = json!({"stringData": data});
        client
            .patch(kinds::SECRET, NAMESPACE, name, "", PatchType::Merge, &patch)
            .await?;
    }
    Ok(())
}

/// Compares two byte strings in constant time: the running time depends on their lengths, but not on their contents.
fn constant_time_eq(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len()
        && left
            .iter()
            .zip(right)
            .fold(0, |differ, (one, other)| differ | (one ^ other))
            == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constant_time_eq_matches_equality() {
        assert!(constant_time_eq(b"abc", b"abc"));
        assert!(!constant_time_eq(b"abc", b"abd"));
        assert!(!constant_time_eq(b"abc", b"ab"));
        assert!(constant_time_eq(b"", b""));
    }

    #[test]
    fn generated_tokens_are_unique() {
        assert_ne!(generate([1; 32]), generate([1; 32]));
    }

    #[test]
    fn token_enforces_expiry_and_role() {
        let token = generate([1; 32]);
        let now = Timestamp::now();
        let restrictions = TokenRestrictions {
            scope: TokenScope::Nodes,
            expires_at: Some(now),
        };
        let stored = TokenRestrictions::of(&object("x", &token, &restrictions, ""));
        assert_eq!(stored, restrictions);
        let before = now - jiff::SignedDuration::from_secs(1);
        assert_eq!(stored.allow(false, before), Ok(()));
        assert_eq!(stored.allow(true, before), Err(TokenRejection::NodesOnly));
        assert_eq!(stored.allow(false, now), Err(TokenRejection::Expired(now)));
        let first = TokenRestrictions::of(&object("x", &token, &TokenRestrictions::default(), ""));
        assert_eq!(first.allow(true, now), Ok(()));
    }
}
