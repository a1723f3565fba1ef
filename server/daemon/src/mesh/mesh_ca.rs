//! Mesh CA controller: creates the CA for mTLS workload identities, and activates it once every proxy trusts it. A
//! user-provided CA is activated in the same way.
//!
//! As in Istio, the CA is stored in a Secret, so every server can sign with it and backups include it.

mod ca_rotation;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use trireme_client::Client;
use trireme_identity::CertificateAuthority;
use trireme_mesh::{CA_IN_USE_ANNOTATION, PLUG_IN_CA_SECRET, SELF_SIGNED_CA_SECRET};
use trireme_model::istio::mesh_config::{CONFIG_MAP, MeshConfig};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_raft::Replica;

const NAMESPACE: &str = "istio-system";
/// The finalizer that protects the CA's Secret. Without the CA, workloads could not authenticate each other, so the
/// finalizer must be removed explicitly before the Secret can be deleted.
const FINALIZER: &str = "mesh.trireme.io/authority";
/// The minimum cluster version for creating the mesh CA. From this version on, all servers configure proxies with mTLS
/// workload identities.
const MIN_CLUSTER_VERSION: trireme_state::ClusterVersion = 2;
/// Time to wait for a new CA certificate to reach every proxy. The wait is skipped in a cluster that is younger than
/// this delay, because such a cluster has no proxies yet.
const PROPAGATION_DELAY: Duration = Duration::from_secs(60);
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the mesh CA controller, which creates, activates and rotates the CA for workload identities. Runs on the leader
/// until shutdown.
pub(crate) async fn run(client: Client, replica: Arc<Replica>, shutdown: CancellationToken) {
    let reconciling = async {
        let mut last_error = String::new();
        let mut is_initialized = false;
        loop {
            if replica.cluster_version() >= MIN_CLUSTER_VERSION {
                let done = match is_initialized {
                    false => initialize(&client, &replica).await,
                    true => reconcile(&client, &replica).await.map(|()| true),
                };
                match done {
                    Ok(done) => is_initialized = done,
                    Err(error) => {
                        let error = format!("{error:#}");
                        if error != last_error {
                            tracing::warn!(error, "failed to reconcile the mesh CA");
                            last_error = error;
                        }
                    }
                }
            }
            tokio::time::sleep(RECONCILE_INTERVAL).await;
        }
    };
    shutdown.run_until_cancelled(reconciling).await;
}

/// Returns true if the object was created more than `PROPAGATION_DELAY` ago, which is enough time for a CA certificate
/// to reach all proxies.
fn has_propagated(object: &Value) -> bool {
    let created = meta::creation_timestamp(object).parse::<Timestamp>();
    created.is_ok_and(|created| {
        Timestamp::now().duration_since(created).unsigned_abs() > PROPAGATION_DELAY
    })
}

/// Creates and activates the CA, one step per call. Returns true once a CA is active.
async fn initialize(client: &Client, replica: &Replica) -> Result<bool> {
    let existing = client
        .get(kinds::SECRET, NAMESPACE, SELF_SIGNED_CA_SECRET)
        .await;
    let existing = match existing {
        Err(error) if error.is_not_found() => None,
        existing => Some(existing.context("failed to read the CA Secret")?),
    };
    let Some(secret) = existing else {
        if stored(replica, kinds::SECRET, PLUG_IN_CA_SECRET)
            .is_some_and(|secret| meta::annotations(&secret).contains_key(CA_IN_USE_ANNOTATION))
        {
            // The self-signed mesh CA was deleted in favor of a user-provided CA, which is already in use. Do not
            // generate a new CA.
            return Ok(true);
        }
        let mesh = client.get(kinds::NAMESPACE, "", NAMESPACE).await;
        let mesh = mesh.context("failed to read the namespace of the mesh CA Secret")?;
        let ca = CertificateAuthority::generate("cluster.local")?;
        let mut secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "istio.io/ca-root",
            "metadata": { "name": SELF_SIGNED_CA_SECRET, "namespace": NAMESPACE, "finalizers": [FINALIZER] },
            "stringData": { "ca-cert.pem": ca.certificate_pem(), "ca-key.pem": ca.key_pem() },
        });
        let is_new_cluster = !has_propagated(&mesh);
        if is_new_cluster {
            secret["metadata"]["annotations"] = json!({ CA_IN_USE_ANNOTATION: "true" });
        }
        let created = client.create(kinds::SECRET, NAMESPACE, &secret).await;
        created.context("failed to create the CA Secret")?;
        return Ok(is_new_cluster);
    };
    activate(client, secret).await
}

/// Marks a user-provided mesh CA as in use once all proxies have had time to trust it. Also performs the next rotation
/// step of the self-signed mesh CA, if one is due.
async fn reconcile(client: &Client, replica: &Replica) -> Result<()> {
    let provided = stored(replica, kinds::SECRET, PLUG_IN_CA_SECRET);
    if let Some(provided) = provided {
        activate(client, provided).await?;
    }
    let Some(generated) = stored(replica, kinds::SECRET, SELF_SIGNED_CA_SECRET) else {
        return Ok(());
    };
    let lifetime = || {
        let options = stored(replica, kinds::CONFIG_MAP, CONFIG_MAP).unwrap_or_default();
        let options = MeshConfig::parse(MeshConfig::text_of(&options).unwrap_or_default());
        options.unwrap_or_default().certificate_lifetime()
    };
    if let Some(next) = ca_rotation::next_step(generated, lifetime, Timestamp::now())? {
        client
            .update(kinds::SECRET, &next)
            .await
            .context("failed to update the CA Secret for rotation")?;
    }
    Ok(())
}

fn stored(replica: &Replica, kind: &Kind, name: &str) -> Option<Value> {
    crate::storage::stored::get(replica, kind, NAMESPACE, name)
}

/// Marks the CA as in use once its certificate has propagated to all proxies. Returns true if the CA is in use.
async fn activate(client: &Client, secret: Value) -> Result<bool> {
    if meta::annotations(&secret).contains_key(CA_IN_USE_ANNOTATION) {
        return Ok(true);
    }
    if has_propagated(&secret) {
        let mut secret = secret;
        secret["metadata"]["annotations"][CA_IN_USE_ANNOTATION] = "true".into();
        let updated = client.update(kinds::SECRET, &secret).await;
        updated.context("failed to mark the mesh CA as in use")?;
        return Ok(true);
    }
    Ok(false)
}
