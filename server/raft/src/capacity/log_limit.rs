//! The size limit of the Raft log.

use std::sync::Arc;

use crate::consensus::node::RaftNode;
use crate::storage::log::LogStore;

/// Triggers snapshots and log purges based on the log's size in bytes. openraft's own policy only considers the
/// number of entries.
pub async fn limit_log_size(node: Arc<RaftNode>, log: LogStore) {
    let mut bytes_at_last_snapshot = 0;
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = log.log_grown() => {}
        }

        let (appended, excess) = log.size_and_purge_index();
        // `appended` can decrease when the log is truncated, so keep the subtraction below from underflowing.
        bytes_at_last_snapshot = bytes_at_last_snapshot.min(appended);
        if appended - bytes_at_last_snapshot >= node.timing.log_bytes / 2 {
            bytes_at_last_snapshot = appended;
            if node.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }

        // openraft purges only entries that a snapshot covers. Any excess entries that remain are purged in a later
        // iteration, after the log has grown further.
        if let Some(index) = excess
            && node.raft.trigger().purge_log(index).await.is_err()
        {
            return;
        }
    }
}
