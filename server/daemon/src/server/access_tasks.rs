//! The tasks of a server that keep the [access records](crate::security::access) and the keys current.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use tokio::time::Instant;
use trireme_api::Api;

use crate::grpc::keys_service::{Published, publish_trust};
use crate::rotation::{self, Rotator};
use crate::security::access::{inventory, members, records};

/// Interval between the comparisons of the records with this server's certificates and the Raft membership.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

/// Returns the error to stop with if this server has missed a key rotation.
pub async fn run(
    rotator: &Rotator,
    api: &Api,
    published: watch::Sender<Arc<Published>>,
) -> anyhow::Error {
    let trust = rotator.credentials.trust.clone();
    let background = async {
        tokio::join!(
            publish_trust(rotator, api, published),
            inventory::record_signed_requests(rotator.replica.clone(), trust),
            keep_records(rotator),
        );
        std::future::pending().await
    };
    tokio::select! {
        error = rotator.run(api) => error,
        error = background => error,
    }
}

async fn keep_records(rotator: &Rotator) {
    let replica = &rotator.replica;
    let mut recorded_admin = String::new();
    let mut next_prune = Instant::now() + PRUNE_INTERVAL;
    loop {
        let mut result = Ok(());
        if records::is_supported(replica) && !replica.has_lost_quorum() {
            result = record_own(rotator, &mut recorded_admin).await;
            if replica.leadership().borrow().is_leader {
                result = result.and(record_cluster(rotator, &mut next_prune).await);
            }
        }
        if let Err(error) = result {
            let error = format!("{error:#}");
            tracing::debug!(error, "failed to update the access records; retrying");
        }
        tokio::time::sleep(RECORD_INTERVAL).await;
    }
}

/// Records this server's names, and the certificate in its kubeconfig unless that is `recorded_admin`.
async fn record_own(rotator: &Rotator, recorded_admin: &mut String) -> Result<()> {
    let credentials = &rotator.credentials;
    let key = format!("{}{}", members::SERVER_NAMES, credentials.identity.name);
    records::ensure(&rotator.replica, key, credentials.serving_names()).await?;

    let admin = credentials.admin_certificate().unwrap_or_default();
    if admin != *recorded_admin {
        inventory::record(&rotator.replica, &credentials.trust, &admin).await?;
        *recorded_admin = admin;
    }
    Ok(())
}

async fn record_cluster(rotator: &Rotator, next_prune: &mut Instant) -> Result<()> {
    let replica = &rotator.replica;
    members::reconcile(replica, &rotator.cluster).await?;
    rotation::record_cluster_ca(replica, &rotator.credentials.ca()).await?;
    if *next_prune <= Instant::now() {
        inventory::prune(replica).await?;
        *next_prune = Instant::now() + PRUNE_INTERVAL;
    }
    Ok(())
}
