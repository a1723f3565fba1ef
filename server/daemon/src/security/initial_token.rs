//! The leader's work on the cluster's first join token, and on the tokens that must not be valid.

use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, JoinToken};
use trireme_model::{kinds, meta};
use trireme_raft::Replica;

use crate::runtime::retry::{LIFECYCLE_BACKOFF, sleep_with_backoff};
use crate::security::access::node_names;
use crate::security::token::{self, FIRST_NAME, NAMESPACE, SECRET_TYPE, TokenRestrictions};
use crate::storage::directory::{Directory, Identity, TOKEN_PUBLISHED};
use crate::storage::stored;

/// The first leader creates the first token together with the ServiceAccount `default`. The margin allows for a retry.
const MAX_PUBLICATION_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// Runs once in each leader's term, and retries until it succeeds.
pub async fn run(
    client: Client,
    replica: &Replica,
    directory: Option<Directory>,
    identity: &Identity,
    stop: CancellationToken,
) {
    let Some(directory) = directory else { return };
    // The file `token` of any other server has the token with which it joined. Once a second server has joined, the first
    // token has been published, even if the marker was lost.
    let must_publish = identity.bootstrap
        && !directory.path(TOKEN_PUBLISHED).exists()
        && replica.status().members.len() == 1;

    let mut backoff = LIFECYCLE_BACKOFF;
    loop {
        let result = match must_publish {
            true => publish(&client, replica, &directory, identity).await,
            false => revoke_republished(&client, replica).await,
        };
        let Err(error) = result else { return };
        let error = format!("{error:#}");
        tracing::warn!(error, "failed to update the join tokens; retrying");
        if sleep_with_backoff(&mut backoff, &stop).await.is_err() {
            return;
        }
    }
}

/// Publishes the first token as a Secret. This happens only once, so that deleting the Secret revokes the token. After a
/// restore, it also revokes the tokens of the backup.
async fn publish(
    client: &Client,
    replica: &Replica,
    directory: &Directory,
    identity: &Identity,
) -> Result<()> {
    match directory
        .read("token")?
        .map(|text| text.parse::<JoinToken>())
    {
        Some(Ok(token)) => create_secret(client, &token, identity.restored).await?,
        _ => tracing::error!(
            "the token file in the data directory is missing or corrupt; use `trireme token create`"
        ),
    }

    if identity.restored_revision > 0 {
        token::revoke_restored(client, replica, identity.restored_revision).await?;
        for name in node_names::all(replica)? {
            node_names::release_restored(replica, &name, identity.restored_revision).await?;
        }
    }
    Ok(directory.write(TOKEN_PUBLISHED, "")?)
}

async fn create_secret(client: &Client, token: &JoinToken, is_restored: bool) -> Result<()> {
    let object = token::object(
        &token::first_name(token, is_restored),
        token,
        &TokenRestrictions::default(),
        "made when the cluster began",
    );
    match client.create(kinds::SECRET, NAMESPACE, &object).await {
        Err(error) if !error.is_already_exists() => Err(error).context("failed to create a Secret"),
        _ => Ok(()),
    }
}

/// Revokes the token that a server of release 0.3.0 or earlier has published after the first one was revoked.
async fn revoke_republished(client: &Client, replica: &Replica) -> Result<()> {
    let secret = stored::get(replica, kinds::SECRET, NAMESPACE, FIRST_NAME);
    let account = stored::get(replica, kinds::SERVICE_ACCOUNT, NAMESPACE, "default");
    let both = secret.zip(account);
    if both.is_some_and(|(secret, account)| is_republished(&secret, &account)) {
        token::revoke(client, FIRST_NAME).await?;
        tracing::warn!(
            "revoked the join token `{FIRST_NAME}`, which a server of an earlier release had published again after its \
             revocation; check `trireme member list`, and rotate all keys if it may have been misused"
        );
    }
    Ok(())
}

fn is_republished(secret: &Value, default_account: &Value) -> bool {
    let created = |object| meta::creation_timestamp(object).parse::<Timestamp>().ok();
    let times = created(secret).zip(created(default_account));
    secret["type"] == SECRET_TYPE
        && TokenRestrictions::of(secret) == TokenRestrictions::default()
        && times.is_some_and(|(token, start)| token.duration_since(start) > MAX_PUBLICATION_DELAY)
}
