//! A leader whose disk is full takes no writes, though others may have room: it lets one of them lead.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use crate::message::ChangeResponse;
use crate::replica::Core;

/// Before each try. By then every follower has said whether its own disk is full: disks that many write the same to fill
/// up at the same time, and a leader that is elected among full disks can serve nobody, while one that stays can be read.
const TRANSFER_DELAY: Duration = Duration::from_millis(500);

impl Core {
    /// Who is to lead in this full leader's place: the furthest of the voters with room, if those are a quorum.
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
        // Who has not answered this leader yet may be full, too.
        let furthest = voters
            .filter(|(id, matched)| !full.contains(id) && matched.is_some())
            .max_by_key(|(_, matched)| **matched);
        furthest.map(|(id, _)| *id)
    }

    /// For as long as this replica runs.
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
