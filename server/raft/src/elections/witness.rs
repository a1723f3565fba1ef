//! A witness never remains the leader, because it has no API and runs no controllers.
//!
//! It must still be able to win an election: after the loss of a site, it can be the only remaining server that has the
//! latest committed entries. It then replicates them, and transfers leadership.

use std::sync::Arc;
use std::time::Duration;

use crate::consensus::node::RaftNode;
use crate::elections::leader_transfer::LeaderTransfer;

/// Interval at which a leading witness checks whether another server has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Transfers leadership whenever this server is a witness and the leader. Runs until the replica stops.
pub async fn transfer_when_witness(node: Arc<RaftNode>, transfer: Arc<LeaderTransfer>) {
    let mut leadership = node.leadership.clone();
    let transferring = async {
        while leadership
            .wait_for(|now| now.is_leader && node.is_witness(node.id))
            .await
            .is_ok()
        {
            if let Some(transferee) = transfer.caught_up_voter() {
                tracing::info!(
                    transferee,
                    "transferring leadership because this server is a witness"
                );
                transfer.transfer_as_leader(transferee).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    node.stop.run_until_cancelled(transferring).await;
}
