//! Completes a membership change that is stuck in joint consensus. A change has two steps, entering and leaving joint
//! consensus, and gets stuck if the leader fails between them.
//!
//! Joint consensus requires a quorum of both the old and the new voters, which reduces fault tolerance. For example,
//! while a third server is being promoted, the cluster cannot tolerate the loss of either of the other two servers. The
//! current leader therefore performs the second step.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;

use crate::consensus::node::RaftNode;
use crate::fault_point::FaultPoint;
use crate::protocol::describe;
use crate::protocol::entry::LogId;

/// The `retain` argument of every membership change. Removed voters must not stay as learners, also when a later change
/// completes their interrupted removal.
pub const RETAIN_REMOVED_VOTERS: bool = false;

/// How often the leader checks for a membership change that is stuck in Raft joint consensus. A change is considered
/// stuck if the joint configuration is the same at two consecutive checks.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the log ID of the current membership if it is a joint configuration.
fn joint_config_id(node: &RaftNode) -> Option<LogId> {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let config = &metrics.membership_config;
    let is_joint = config.membership().get_joint_config().len() > 1;
    is_joint.then(|| *config.log_id()).flatten()
}

/// While this server is the leader, completes any membership change that was interrupted and left the cluster in
/// Raft joint consensus. Runs until the replica stops.
pub async fn complete_joint_consensus(node: Arc<RaftNode>) {
    let mut leadership = node.leadership.clone();
    let mut previous = None;
    loop {
        let is_leader = leadership.borrow_and_update().is_leader;
        let joint_id = joint_config_id(&node).filter(|_| is_leader);
        if joint_id.is_some() && joint_id == previous {
            // Submit an empty change. It makes openraft exit joint consensus and switch to the new voter set of the
            // interrupted change.
            let second_step = ChangeMembers::AddVoterIds(BTreeSet::new());
            let retain = RETAIN_REMOVED_VOTERS || FaultPoint::RetainRemovedVoters.fires();
            match node.raft.change_membership(second_step, retain).await {
                Ok(_) => tracing::info!("completed an interrupted membership change"),
                Err(error) => {
                    tracing::debug!(error = %describe::raft(&error, describe::write), "failed to complete an interrupted membership change")
                }
            }
        }
        previous = joint_id;

        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL), if is_leader => {}
            changed = leadership.changed(), if !is_leader => if changed.is_err() { return },
        }
    }
}
