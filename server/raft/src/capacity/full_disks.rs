//! Full disks in the cluster, as the leader sees them.

use std::sync::Arc;

use crate::consensus::node::RaftNode;
use crate::protocol::describe;
use crate::storage::disk_space::{DiskMonitor, RESERVE_BYTES};
use crate::transport::link::Links;

/// Decides whether enough servers have disk space to store a write.
pub struct FullDisks {
    node: Arc<RaftNode>,
    space: Arc<DiskMonitor>,
    links: Arc<Links>,
}

impl FullDisks {
    pub fn new(node: &Arc<RaftNode>, space: &Arc<DiskMonitor>, links: &Arc<Links>) -> Self {
        Self {
            node: node.clone(),
            space: space.clone(),
            links: links.clone(),
        }
    }

    /// Returns the reason if writes that grow the store must be rejected for lack of disk space.
    pub fn rejection_reason(&self) -> Option<String> {
        if self.space.low() {
            let reserve = RESERVE_BYTES >> 20;
            let id = self.node.id;
            return Some(format!(
                "less than {reserve} MiB of disk space is free on the leader (server {id})"
            ));
        }

        let full = self.links.peers_with_full_disk();
        let rejected = !full.is_empty() && !self.node.is_quorum_without(&full);
        rejected.then(|| {
            format!(
                "the disks of servers {} are full, which leaves no quorum to store the write",
                describe::list(&full)
            )
        })
    }
}
