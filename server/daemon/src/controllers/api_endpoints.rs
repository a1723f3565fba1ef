//! Endpoint reconciler for the `kubernetes` Service: the leader publishes the servers that can serve API requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trireme_api::Api;
use trireme_raft::{Replica, ReplicaStatus};

/// Interval between endpoint updates. Before its first update, a new leader also waits this long for its followers to
/// respond.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the API addresses of the voters that respond to the leader and are not waiting for a snapshot.
fn ready_addresses(status: &ReplicaStatus) -> Vec<SocketAddr> {
    let needs_snapshot = |id| {
        status
            .matched
            .get(id)
            .is_some_and(|index| *index < status.purged_index)
    };
    let voters = status.voters.iter();
    voters
        .filter(|id| {
            **id == status.id || !(status.unresponsive.contains(id) || needs_snapshot(*id))
        })
        .filter_map(|id| status.members.get(id)?.api_address.parse().ok())
        .collect()
}

/// Keeps the endpoints up to date until shutdown.
pub async fn publish(replica: Arc<Replica>, api: Arc<Api>, shutdown: CancellationToken) {
    let mut published = Vec::new();
    let status = replica.status();
    // Publish the servers' addresses immediately only if all voters respond. Otherwise wait one interval, because right
    // after an election a healthy follower may not have responded yet.
    let mut delay = match ready_addresses(&status).len() == status.api_voters().count() {
        true => Duration::ZERO,
        false => POLL_INTERVAL,
    };
    loop {
        tokio::select! {
            () = tokio::time::sleep(delay) => delay = POLL_INTERVAL,
            () = shutdown.cancelled() => return,
        }
        if !published.is_empty() && api.is_api_service_missing(&published) {
            tracing::info!("recreating the deleted kubernetes Service");
            published.clear();
            if let Err(error) = api.ensure_bootstrap().await {
                tracing::warn!(%error, "failed to recreate the kubernetes Service");
            }
        }
        let addresses = ready_addresses(&replica.status());
        if addresses != published {
            match api.publish_servers(&addresses).await {
                Ok(()) => published = addresses,
                Err(error) => {
                    tracing::warn!(%error, "failed to update the endpoints of the kubernetes Service");
                }
            }
        }
    }
}
