//! Removes stale tokens from Secrets of type `kubernetes.io/service-account-token`.
//!
//! After a restore or a key rotation, the cluster has a new signing key, and the tokens in these Secrets are stale. Once
//! such a token is removed, the token controller populates the Secret again. That controller cannot detect a stale token
//! itself, because it sees neither the tokens nor the key.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use trireme_model::kinds::SECRET;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::auth::token::TokenKey;
use crate::registry::Registry;
use crate::registry::verb::Caller;
use crate::registry::verb::update::{UpdateRequest, update};
use crate::request::identity::Identity;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::store::{Stored, prefix_range};

const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
/// The annotation that the token controller adds to the Secrets that it populates.
const ACCOUNT_UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";
/// The interval between attempts. After a restore, admission webhooks fail until their pods run again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Returns when no Secret that can be updated contains a stale token. One pass is enough, because the leader's tasks
/// restart when the key changes.
pub(crate) async fn run(registry: &Arc<Registry>) {
    let mut pending = loop {
        let scanned = registry.clone();
        let scan = registry
            .store
            .offloader()
            .background(move || find_stale(&scanned));
        match scan.await {
            Ok(stale) => break stale,
            Err(error) => tracing::warn!(%error, "failed to check the token Secrets; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };

    loop {
        let mut failed = Vec::new();
        for target in pending {
            if let Err(error) = remove_token(registry, &target).await {
                let secret = qualified_name(&target);
                tracing::warn!(%error, secret, "failed to remove a stale token; retrying");
                failed.push(target);
            }
        }
        if failed.is_empty() {
            return;
        }
        pending = failed;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the Secrets that contain a stale token.
fn find_stale(registry: &Registry) -> Result<Vec<Target>, Status> {
    let mut stale = Vec::new();
    let range = prefix_range(&SECRET.prefix(None));
    registry.store.scan(range, |kv| {
        // Most Secrets have another type, and some are large. Searching them is cheaper than parsing them.
        if !str::from_utf8(&kv.value).is_ok_and(|json| json.contains(TOKEN_SECRET_TYPE)) {
            return Ok(());
        }
        let secret = Stored::new(kv).decode_partial()?;
        if has_stale_token(&secret, &registry.authenticator.token_key) {
            let namespace = meta::namespace(&secret);
            stale.push(Target::object(SECRET, namespace, meta::name(&secret)));
        }
        Ok(())
    })?;
    Ok(stale)
}

fn has_stale_token(secret: &Value, key: &TokenKey) -> bool {
    let is_populated = secret["type"] == TOKEN_SECRET_TYPE
        && secret["metadata"]["annotations"][ACCOUNT_UID_ANNOTATION].is_string();
    is_populated && token_of(secret).is_some_and(|token| key.is_signed_by_another_key(&token))
}

fn token_of(secret: &Value) -> Option<String> {
    let bytes = STANDARD.decode(secret["data"]["token"].as_str()?).ok()?;
    String::from_utf8(bytes).ok()
}

/// Removes the token of a Secret if it is still stale. The Secret's resource version is the precondition.
async fn remove_token(registry: &Arc<Registry>, target: &Target) -> Result<(), Status> {
    let Some(mut secret) = registry.store.read_value(&target.key())? else {
        return Ok(());
    };
    if !has_stale_token(&secret, &registry.authenticator.token_key) {
        return Ok(());
    }

    let name = qualified_name(target);
    if secret["immutable"] == true {
        tracing::warn!(
            secret = name,
            "an immutable Secret contains a token that was signed with a previous key; create the Secret again"
        );
        return Ok(());
    }
    if let Some(data) = secret["data"].as_object_mut() {
        data.remove("token");
    }

    let identity = Identity::server();
    let caller = Caller {
        registry,
        identity: &identity,
    };
    let request = UpdateRequest {
        target: target.clone(),
        object: secret,
        duplicates: Vec::new(),
        options: WriteOptions {
            field_manager: "trireme".to_owned(),
            ..WriteOptions::default()
        },
    };
    update(&caller, request).await?;
    tracing::info!(
        secret = name,
        "removed a token of the cluster before the restore; the Secret will get a new token"
    );
    Ok(())
}

fn qualified_name(target: &Target) -> String {
    let namespace = target.namespace.as_deref().unwrap_or_default();
    format!("{namespace}/{}", target.name)
}
