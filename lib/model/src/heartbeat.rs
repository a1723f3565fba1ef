//! Node heartbeats, which reach the leader without a write to the Raft log.
//!
//! In a small cluster, a node agent proves that it is alive by renewing its Lease every [`INTERVAL`]. In a large cluster,
//! it sends heartbeats instead, and renews the Lease less often, for the tools that read it.

use std::time::Duration;

use serde_json::{Value, json};

use crate::meta;

pub const INTERVAL: Duration = Duration::from_secs(2);
/// Time from the reply to a heartbeat until the next heartbeat. Servers reply in batches, so the next heartbeats also
/// arrive in batches, which costs a server less CPU than the same requests at random times.
pub const PAUSE: Duration = Duration::from_millis(2500);
/// The default and minimum time without a heartbeat after which a node is unreachable. A node survives the loss of
/// several consecutive heartbeats.
pub const GRACE_PERIOD: Duration = Duration::from_secs(10);
pub const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Marks the Lease of a node that sends heartbeats. The duration of such a Lease does not extend the grace period.
pub const ANNOTATION: &str = "trireme.dev/heartbeats";
/// The rate of Lease renewals that a cluster aims to stay below.
const RENEWALS_PER_SECOND: u64 = 20;
/// Upper bound of the age of a healthy node's Lease. It takes precedence over `RENEWALS_PER_SECOND`.
const MAX_RENEW_INTERVAL: Duration = Duration::from_secs(60);
const RENEWALS_PER_LEASE: u64 = 5;

/// Returns the interval at which the nodes of a cluster of this size renew their Leases.
pub fn lease_renew_interval(nodes: usize) -> Duration {
    Duration::from_secs(nodes as u64 / RENEWALS_PER_SECOND).clamp(INTERVAL, MAX_RENEW_INTERVAL)
}

/// Builds the Lease of a node that sends heartbeats. The result is also the patch that renews the Lease.
pub fn lease(node: &str, renew_interval: Duration, now: jiff::Timestamp) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": node, "namespace": LEASE_NAMESPACE, "annotations": {ANNOTATION: "true"}},
        "spec": {
            "holderIdentity": node,
            "leaseDurationSeconds": RENEWALS_PER_LEASE * renew_interval.as_secs(),
            "renewTime": meta::micro_timestamp(now),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_clusters_renew_less_often() {
        let seconds =
            [0, 59, 60, 200, 1200, 5000].map(|nodes| lease_renew_interval(nodes).as_secs());
        assert_eq!(seconds, [2, 2, 3, 10, 60, 60]);
    }
}
