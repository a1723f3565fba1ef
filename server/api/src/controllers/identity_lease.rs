//! API server identity (KEP-1965): each server holds a Lease in `kube-system`, and deletes the expired Leases of others.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use sha2::{Digest, Sha256};
use trireme_model::json::text;
use trireme_model::kinds::LEASE;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::registry::Registry;
use crate::registry::verb::Caller;
use crate::registry::verb::delete::delete;
use crate::registry::verb::update::{UpdateRequest, update};
use crate::request::delete_options::DeleteOptions;
use crate::request::identity::Identity;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::request::{clock, uid};
use crate::storage::store::{Freshness, Stored, prefix_range};

const NAMESPACE: &str = "kube-system";
const IDENTITY_LABEL: &str = "apiserver.kubernetes.io/identity";
const COMPONENT: &str = "kube-apiserver";
/// The duration of a Lease, as in kube-apiserver.
const LEASE_DURATION_SECONDS: i64 = 3600;
/// Much longer than kube-apiserver's 10 seconds, so that an idle cluster rarely writes.
const RENEW_INTERVAL: Duration = Duration::from_secs(600);
/// The delay after a failed renewal. It allows many attempts before the Lease expires.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Maintains the Lease of the server `server_name`. Never returns.
pub(crate) async fn run(registry: &Arc<Registry>, server_name: &str) {
    let identity = Identity::server();
    let caller = Caller {
        registry,
        identity: &identity,
    };
    let holder = format!("{}_{}", lease_name(server_name), uid::generate());
    loop {
        if let Err(error) = renew(&caller, server_name, &holder).await {
            tracing::warn!(%error, "failed to renew the API server's identity Lease; retrying");
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        if let Err(error) = delete_expired(&caller).await {
            tracing::warn!(%error, "failed to delete the expired identity Leases of API servers");
        }
        tokio::time::sleep(RENEW_INTERVAL).await;
    }
}

/// Creates or updates this server's Lease.
async fn renew(caller: &Caller<'_>, server_name: &str, holder: &str) -> Result<(), Status> {
    let target = Target::object(LEASE, NAMESPACE, &lease_name(server_name));
    let store = &caller.registry.store;
    store.ensure_fresh(Freshness::Linearizable).await?;
    let mut lease = store.read_value(&target.key())?.unwrap_or_else(|| {
        json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": target.name, "namespace": NAMESPACE},
        })
    });

    meta::set_label(&mut lease, IDENTITY_LABEL, COMPONENT);
    let is_valid_label = trireme_formats::name::label_value(server_name).is_empty();
    if is_valid_label {
        meta::set_label(&mut lease, "kubernetes.io/hostname", server_name);
    }
    lease["spec"] = json!({
        "holderIdentity": holder,
        "leaseDurationSeconds": LEASE_DURATION_SECONDS,
        "renewTime": meta::micro_timestamp(clock::now()),
    });

    let request = UpdateRequest {
        target,
        object: lease,
        duplicates: Vec::new(),
        options: WriteOptions {
            field_manager: "trireme".to_owned(),
            ..WriteOptions::default()
        },
    };
    update(caller, request).await?;
    Ok(())
}

async fn delete_expired(caller: &Caller<'_>) -> Result<(), Status> {
    let registry = Arc::clone(caller.registry);
    let offloader = caller.registry.store.offloader();
    let expired = offloader
        .background(move || find_expired(&registry))
        .await?;
    for lease in expired {
        let target = Target::object(LEASE, NAMESPACE, meta::name(&lease));
        let options = DeleteOptions {
            uid: meta::uid(&lease).to_owned(),
            resource_version: meta::resource_version(&lease).to_owned(),
            ..DeleteOptions::default()
        };
        // Another server may have deleted or renewed the Lease in the meantime.
        if let Err(error) = delete(caller, &target, &options).await
            && !matches!(error.code, 404 | 409)
        {
            return Err(error);
        }
    }
    Ok(())
}

fn find_expired(registry: &Registry) -> Result<Vec<Value>, Status> {
    let now = clock::now();
    let mut expired = Vec::new();
    let range = prefix_range(&LEASE.prefix(Some(NAMESPACE)));
    registry.store.scan(range, |kv| {
        let lease = Stored::new(kv).value()?;
        if meta::label(&lease, IDENTITY_LABEL) == Some(COMPONENT) && is_expired(&lease, now) {
            expired.push(lease);
        }
        Ok(())
    })?;
    Ok(expired)
}

/// Returns true if the Lease has expired, or lacks a renewal time or a duration.
fn is_expired(lease: &Value, now: Timestamp) -> bool {
    let spec = &lease["spec"];
    let renewed = text(spec, "renewTime").parse::<Timestamp>();
    match (renewed, spec["leaseDurationSeconds"].as_i64()) {
        (Ok(renewed), Some(seconds)) => now.as_second() - renewed.as_second() > seconds,
        _ => true,
    }
}

/// Returns the name that kube-apiserver derives from its host name.
fn lease_name(server_name: &str) -> String {
    let mut hasher = Sha256::new();
    for part in [server_name, COMPONENT] {
        hasher.update((part.len() as u16).to_be_bytes());
        hasher.update(part);
    }
    let mut prefix = [0; 16];
    prefix.copy_from_slice(&hasher.finalize()[..16]);
    format!("apiserver-{}", base32(u128::from_be_bytes(prefix)))
}

/// Encodes 128 bits in lowercase base32 without padding (RFC 4648).
fn base32(bits: u128) -> String {
    const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz234567";
    let mut encoded = String::new();
    for offset in (0..u128::BITS).step_by(5) {
        let digit = (bits << offset) >> (u128::BITS - 5);
        encoded.push(char::from(ALPHABET[digit as usize]));
    }
    encoded
}
