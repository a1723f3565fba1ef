//! The beginning of identities in the mesh: its authority is made, and taken into use once every proxy believes it;
//! so is one that users bring.
//!
//! It is a Secret as Istio has it, so that every server can sign, and a backup holds it.

mod rotation;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use trireme_client::Client;
use trireme_identity::Authority;
use trireme_mesh::{AUTHORITY_SECRET, BROUGHT_SECRET, IN_USE};
use trireme_model::istio::mesh_config::{CONFIG_MAP, MeshConfig};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_raft::Replica;
use trireme_state::RangeRequest;

const NAMESPACE: &str = "istio-system";
/// Without it nobody in the mesh would know another: it goes when somebody has taken this off it.
const KEPT: &str = "mesh.trireme.io/authority";
/// From here on all servers of a cluster configure proxies so.
const LEVEL: trireme_state::Level = 2;
/// By then every proxy has the authority's certificate; in a younger cluster there is none to wait for.
const HEARD: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);

/// Runs on the leader, until `ended`.
pub(crate) async fn begin(client: Client, replica: Arc<Replica>, ended: CancellationToken) {
    let beginning = async {
        let (mut said, mut has_begun) = (String::new(), false);
        loop {
            if replica.level() >= LEVEL {
                let done = match has_begun {
                    false => step(&client, &replica).await,
                    true => keep(&client, &replica).await.map(|()| true),
                };
                match done {
                    Ok(done) => has_begun = done,
                    Err(error) => {
                        let error = format!("{error:#}");
                        if error != said {
                            tracing::warn!(error, "the mesh's authority");
                            said = error;
                        }
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    ended.run_until_cancelled(beginning).await;
}

/// Whether an object is older than what proxies need to hear of something.
fn is_old(object: &Value) -> bool {
    let created = meta::creation_timestamp(object).parse::<Timestamp>();
    created.is_ok_and(|created| Timestamp::now().duration_since(created).unsigned_abs() > HEARD)
}

/// Whether the authority is in use.
async fn step(client: &Client, replica: &Replica) -> Result<bool> {
    let known = client.get(kinds::SECRET, NAMESPACE, AUTHORITY_SECRET).await;
    let known = match known {
        Err(error) if error.is_not_found() => None,
        known => Some(known.context("reading it")?),
    };
    let Some(secret) = known else {
        if stored(replica, kinds::SECRET, BROUGHT_SECRET)
            .is_some_and(|it| meta::annotations(&it).contains_key(IN_USE))
        {
            // Ours was deleted for it.
            return Ok(true);
        }
        let mesh = client.get(kinds::NAMESPACE, "", NAMESPACE).await;
        let mesh = mesh.context("reading its namespace")?;
        let made = Authority::generate("cluster.local")?;
        let mut secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "istio.io/ca-root",
            "metadata": { "name": AUTHORITY_SECRET, "namespace": NAMESPACE, "finalizers": [KEPT] },
            "stringData": { "ca-cert.pem": made.certificate_pem(), "ca-key.pem": made.key_pem() },
        });
        let new = !is_old(&mesh);
        if new {
            secret["metadata"]["annotations"] = json!({ IN_USE: "true" });
        }
        let created = client.create(kinds::SECRET, NAMESPACE, &secret).await;
        created.context("making it")?;
        return Ok(new);
    };
    take_into_use(client, secret).await
}

/// Looks after the authorities that are there.
async fn keep(client: &Client, replica: &Replica) -> Result<()> {
    let brought = stored(replica, kinds::SECRET, BROUGHT_SECRET);
    if let Some(brought) = brought {
        take_into_use(client, brought).await?;
    }
    let Some(own) = stored(replica, kinds::SECRET, AUTHORITY_SECRET) else {
        return Ok(());
    };
    let lifetime = || {
        let options = stored(replica, kinds::CONFIG_MAP, CONFIG_MAP).unwrap_or_default();
        let options = MeshConfig::parse(MeshConfig::text_of(&options).unwrap_or_default());
        options.unwrap_or_default().certificate_lifetime()
    };
    if let Some(next) = rotation::next(own, lifetime, Timestamp::now())? {
        client
            .update(kinds::SECRET, &next)
            .await
            .context("rotating it")?;
    }
    Ok(())
}

/// As this replica has it, which costs nobody else anything.
fn stored(replica: &Replica, kind: &Kind, name: &str) -> Option<Value> {
    let key = kind.key(NAMESPACE, name);
    let range = RangeRequest {
        end: Bytes::from(format!("{key}\0")),
        start: Bytes::from(key),
        ..RangeRequest::default()
    };
    crate::stored::object(replica.range(&range).ok()?.kvs.first()?)
}

/// Whether it is in use now.
async fn take_into_use(client: &Client, secret: Value) -> Result<bool> {
    if meta::annotations(&secret).contains_key(IN_USE) {
        return Ok(true);
    }
    if is_old(&secret) {
        let mut secret = secret;
        secret["metadata"]["annotations"][IN_USE] = "true".into();
        let updated = client.update(kinds::SECRET, &secret).await;
        updated.context("taking it into use")?;
        return Ok(true);
    }
    Ok(false)
}
