//! Compaction: the leader discards revisions that are older than the retention period (five minutes by default), as
//! kube-apiserver does with etcd. When space is short, the Raft replica compacts earlier by itself.
//!
//! Every replica deletes the compacted revisions on its Raft thread, so other writes wait meanwhile. The leader therefore
//! compacts in small steps, at about the rate at which the revisions were written.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use trireme_raft::Replica;
use trireme_state::{COMPACT_REVISIONS, Command, Revision};

/// Number of times per retention period that the store's revision is sampled. Compacting up to a sample takes until the
/// next one, so a revision may be kept up to a fifth longer than the retention period.
const SAMPLES: u32 = 10;
/// Number of revisions in one step. It is half of what a `Compact` command deletes by itself, so that even a late step
/// leaves no deletions to the writes that follow it.
const STEP_REVISIONS: u64 = COMPACT_REVISIONS / 2;

/// Runs until cancelled. Only the leader compacts, but every server periodically samples the current revision, so that
/// a new leader already knows which revisions are old.
pub async fn run(replica: Arc<Replica>, history: Duration, shutdown: CancellationToken) {
    let mut samples = VecDeque::new();
    let interval = history / SAMPLES;
    let compacting = async {
        loop {
            samples.push_back(replica.revision());
            let next_sample = sleep(interval);
            if samples.len() > SAMPLES as usize
                && let Some(expired) = samples.pop_front()
            {
                let revisions = replica.compacted()..expired;
                in_steps(revisions, interval, |revision| compact(&replica, revision)).await;
            }
            next_sample.await;
        }
    };
    shutdown.run_until_cancelled(compacting).await;
}

/// Returns true if this server is the leader and has compacted the history up to `revision`.
async fn compact(replica: &Replica, revision: Revision) -> bool {
    if !replica.leadership().borrow().is_leader {
        return false;
    }
    let result = replica.propose(Command::Compact { revision }).await;
    if let Err(error) = &result {
        tracing::warn!(revision, %error, "failed to compact the revision history");
    }
    result.is_ok()
}

/// Calls `step` with increasing revisions up to `revisions.end`, spread evenly over `period`, until it returns false.
/// The steps grow if they are slow, so that compaction keeps up with any write rate.
async fn in_steps<F: Future<Output = bool>>(
    revisions: Range<Revision>,
    period: Duration,
    mut step: impl FnMut(Revision) -> F,
) {
    let total = revisions.end.saturating_sub(revisions.start);
    let start = Instant::now();
    let mut done = 0;
    while done < total {
        sleep_until(start + period.mul_f64(done as f64 / total as f64)).await;
        let due = start.elapsed().div_duration_f64(period).min(1.0) * total as f64;
        done = total.min(done.max(due as u64) + STEP_REVISIONS);
        if !step(revisions.start + done).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::try_join_all;
    use trireme_state::{Operation, Txn};

    use super::*;
    use crate::security::secrets::tests::replica;

    const PERIOD: Duration = Duration::from_secs(30);

    /// Returns the time and revision of each step, if each takes `latency`.
    async fn steps(revisions: Range<Revision>, latency: Duration) -> Vec<(Duration, Revision)> {
        let start = Instant::now();
        let mut steps = Vec::new();
        in_steps(revisions, PERIOD, |revision| {
            steps.push((start.elapsed(), revision));
            async move {
                sleep(latency).await;
                true
            }
        })
        .await;
        steps
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_history_takes_at_most_one_command() {
        assert_eq!(steps(7..7, Duration::ZERO).await, []);
        assert_eq!(steps(7..90, Duration::ZERO).await, [(Duration::ZERO, 90)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_history_is_compacted_evenly_in_small_steps() {
        let steps = steps(1000..37_000, Duration::from_millis(100)).await;
        assert_eq!(steps[0], (Duration::ZERO, 1000 + STEP_REVISIONS));
        for pair in steps.windows(2) {
            assert!(
                pair[1].0 - pair[0].0 > Duration::from_millis(400),
                "{pair:?}"
            );
            assert!(pair[1].1 - pair[0].1 <= COMPACT_REVISIONS, "{pair:?}");
        }
        assert!(matches!(steps[..], [.., (at, 37_000)] if at <= PERIOD));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_commits_do_not_let_the_history_grow() {
        let latency = Duration::from_secs(4);
        let steps = steps(0..1_000_000, latency).await;
        assert!(matches!(steps[..], [.., (at, 1_000_000)] if at <= PERIOD + latency));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_step_is_the_last() {
        let mut calls = 0;
        in_steps(0..1_000_000, PERIOD, |_| {
            calls += 1;
            std::future::ready(false)
        })
        .await;
        assert_eq!(calls, 1);
    }

    #[tokio::test]
    async fn the_leader_compacts_all_revisions_but_not_before_they_expire() {
        const HISTORY: Duration = Duration::from_secs(1);
        let folder = tempfile::tempdir().unwrap();
        let replica = replica(folder.path()).await;
        let put = Command::Txn(Txn {
            success: vec![Operation::Put {
                key: "key".into(),
                value: "value".into(),
            }],
            ..Txn::default()
        });
        let writes = (0..3 * STEP_REVISIONS).map(|_| replica.propose(put.clone()));
        try_join_all(writes).await.unwrap();
        let start = Instant::now();
        let before = replica.compacted();
        let stop = CancellationToken::new();
        let task = tokio::spawn(run(replica.clone(), HISTORY, stop.clone()));
        while replica.compacted() < replica.revision() {
            sleep(HISTORY / 100).await;
            assert!(replica.compacted() == before || start.elapsed() >= HISTORY);
            assert!(
                start.elapsed() < 60 * HISTORY,
                "the history was not compacted"
            );
        }
        stop.cancel();
        task.await.unwrap();
        replica.shutdown().await;
    }
}
