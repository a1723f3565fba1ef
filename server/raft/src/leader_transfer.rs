//! Leader transfer on a full disk. A leader whose disk is full cannot accept writes, so it transfers leadership to a
//! voter that has free space.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use crate::message::ChangeResponse;
use crate::replica::Core;

/// How long a leader with a full disk waits before each attempt to transfer leadership. The delay gives every follower
/// time to report whether its own disk is full, which is likely because replicas write the same data. If all disks are
/// full, leadership must not be transferred. A newly elected leader would be unable to serve any request, whereas the
/// current leader can still serve reads.
const TRANSFER_DELAY: Duration = Duration::from_millis(500);

impl Core {
    /// If this server is the leader and its disk is full, returns the server to transfer leadership to: the most
    /// up-to-date voter that has free space. Returns `None` if the voters with free space do not form a quorum.
    pub fn transfer_target(&self) -> Option<u64> {
        if !self.space.low() || !self.leadership.borrow().is_leader {
            return None;
        }
        let mut full = self.links.peers_with_full_disk();
        full.push(self.id);
        if !self.is_quorum_without(&full) {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let configs = metrics.membership_config.membership().get_joint_config();
        let matched = metrics.replication.iter().flatten();
        let voters = matched.filter(|(id, _)| configs.last().is_some_and(|it| it.contains(id)));
        // Skip voters that have not responded to this leader yet, because their disks may be full too.
        let most_up_to_date = voters
            .filter(|(id, matched)| !full.contains(id) && matched.is_some())
            .max_by_key(|(_, matched)| **matched);
        most_up_to_date.map(|(id, _)| *id)
    }

    /// Transfers leadership whenever this server is the leader and its disk is full. Runs until the replica stops.
    pub async fn transfer_when_disk_full(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.space.wait_until_low() => {}
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(TRANSFER_DELAY) => {}
            }
            if let Some(transferee) = self.transfer_target() {
                match self.transfer_as_leader(transferee).await {
                    ChangeResponse::Done => {
                        tracing::warn!(
                            transferee,
                            "transferred leadership because this server's disk is full"
                        );
                    }
                    response => {
                        tracing::debug!(transferee, %response, "failed to transfer leadership away from this server, whose disk is full")
                    }
                }
            }
        }
    }
}
