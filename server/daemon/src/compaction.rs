//! Compaction: the leader discards revisions that are older than the retention period (five minutes by default), as
//! kube-apiserver does with etcd. When space is short, the Raft replica compacts earlier by itself.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trireme_raft::Replica;
use trireme_state::Command;

/// Number of times per history retention period that the store's current revision is recorded. The store is compacted
/// only up to a recorded revision, so a revision may be kept up to a tenth longer than the retention period.
const SAMPLES: u32 = 10;

/// Runs until cancelled. Only the leader compacts, but every server periodically samples the current revision, so that
/// a new leader already knows which revisions are old.
pub async fn run(replica: Arc<Replica>, history: Duration, shutdown: CancellationToken) {
    let mut samples = VecDeque::new();
    let leadership = replica.leadership();
    loop {
        tokio::select! {
            () = tokio::time::sleep(history / SAMPLES) => {}
            () = shutdown.cancelled() => return,
        }
        samples.push_back((tokio::time::Instant::now(), replica.revision()));
        let mut due = None;
        while let Some((sampled_at, revision)) = samples.front().copied() {
            if sampled_at.elapsed() < history {
                break;
            }
            due = Some(revision);
            samples.pop_front();
        }
        let is_leader = leadership.borrow().is_leader;
        let Some(revision) = due.filter(|revision| is_leader && *revision > replica.compacted())
        else {
            continue;
        };
        if let Err(error) = replica.propose(Command::Compact { revision }).await {
            tracing::warn!(revision, %error, "failed to compact the revision history");
        }
    }
}
