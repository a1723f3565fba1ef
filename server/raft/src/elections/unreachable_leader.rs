//! Transfers leadership away from a leader that its followers cannot connect to.
//!
//! The leader opens the connections that carry heartbeats. A firewall that blocks only its inbound Raft port therefore
//! causes no election, although the followers can forward neither writes nor linearizable reads.

use std::sync::Arc;
use std::time::Duration;

use crate::consensus::node::RaftNode;
use crate::elections::leader_transfer::LeaderTransfer;
use crate::transport::link::Links;

/// Time between a follower's report and the decision, in which the other followers can report too.
const DECISION_DELAY: Duration = Duration::from_millis(500);
/// Pause after a transfer. It limits the disruption if the other servers cannot lead either, and this server is elected
/// again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Transfers leadership whenever the followers report that they cannot connect. Runs until the replica stops.
pub async fn transfer_when_unreachable(
    node: Arc<RaftNode>,
    links: Arc<Links>,
    transfer: Arc<LeaderTransfer>,
) {
    let transferring = async {
        loop {
            links.reported_unreachable.notified().await;
            tokio::time::sleep(DECISION_DELAY).await;
            let Some(transferee) = transfer.unreachable_leader_target() else {
                continue;
            };

            tracing::warn!(
                transferee,
                "transferring leadership because the other servers cannot connect to this server's Raft port"
            );
            // This server does not learn whether the transfer succeeds, because the new leader cannot reach it either.
            let _ = node.raft.trigger().transfer_leader(transferee).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    node.stop.run_until_cancelled(transferring).await;
}
