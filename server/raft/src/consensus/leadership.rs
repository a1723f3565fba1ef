//! Publishes the current leader and term, from openraft's metrics.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use trireme_metrics::Labels;

use crate::consensus::disk_stall::DiskStall;
use crate::consensus::node::RaftNode;
use crate::types::status::Leadership;

/// Publishes each leadership change on `sender`, until the replica or Raft stops. A server that is blocked by a stalled
/// disk reports no leader.
pub async fn publish_leadership(
    node: Arc<RaftNode>,
    stall: Arc<DiskStall>,
    sender: watch::Sender<Leadership>,
) {
    let mut metrics = node.raft.server_metrics();
    let mut blocked = stall.subscribe();
    loop {
        let is_blocked = *blocked.borrow_and_update();
        let now = {
            let metrics = metrics.borrow_and_update();
            Leadership {
                leader: metrics.current_leader.filter(|_| !is_blocked),
                term: metrics.vote.leader_id.term,
                is_leader: metrics.state == ServerState::Leader && !is_blocked,
            }
        };
        sender.send_if_modified(|published| {
            let changed = *published != now;
            let has_new_leader = now.leader.is_some() && now.leader != published.leader;
            crate::metrics::LEADER_CHANGES.add(&Labels::new(), has_new_leader.into());
            *published = now;
            changed
        });

        tokio::select! {
            () = node.stop.cancelled() => break,
            _ = blocked.changed() => {}
            changed = metrics.changed() => if changed.is_err() { break },
        }
    }
}
