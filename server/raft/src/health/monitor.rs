//! The health monitor: samples the commit index, and verifies periodically that linearizable reads succeed.
//!
//! The monitor stores times rather than results, so a replica whose tasks are stuck becomes unhealthy as time passes.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataValue;
use trireme_proto::raft::CompareRequest;

use crate::error::ReadError;
use crate::replica::Core;

/// Interval between samples of the commit index, and between retries of a failed read.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the monitor's linearizable reads. A read costs one heartbeat round, which at this interval is
/// small compared with the regular heartbeats.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// The header with which the leader's consistency check tells the followers that no quorum agrees on a hash.
const UNDECIDED_HEADER: &str = "trireme-undecided-divergence";
/// How long an undecided divergence is reported unless the leader confirms it. The limit covers several rounds of the
/// consistency check, and ends the report if a server without that check becomes the leader.
const UNDECIDED_EXPIRY: Duration = Duration::from_secs(15);

#[derive(Default)]
pub struct HealthMonitor(Mutex<State>);

#[derive(Default)]
struct State {
    /// Samples of the leader's commit index, oldest first. Only the first one can be older than the read timeout.
    commits: VecDeque<(Instant, u64)>,
    /// The time at which the next read is due, or `None` until the first read has succeeded.
    read_due: Option<Instant>,
    /// The time at which the consistency check last found an undecided divergence, unless it has been resolved.
    undecided_at: Option<Instant>,
}

impl HealthMonitor {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_commit(&self, now: Instant, index: u64, timeout: Duration) {
        let commits = &mut self.lock().commits;
        commits.push_back((now, index));
        while commits.get(1).is_some_and(|(at, _)| *at + timeout <= now) {
            commits.pop_front();
        }
    }

    /// Returns the newest sample of the commit index that is at least `timeout` old, or 0 if there is none.
    pub fn overdue_index(&self, now: Instant, timeout: Duration) -> u64 {
        let state = self.lock();
        let overdue = state.commits.iter().rfind(|(at, _)| *at + timeout <= now);
        overdue.map_or(0, |(_, index)| *index)
    }

    /// Returns a message if no linearizable read has succeeded yet, or if a read is overdue by more than `timeout`.
    pub fn read_failure(&self, timeout: Duration) -> Option<String> {
        match self.lock().read_due {
            None => Some("catching up with the leader".to_owned()),
            Some(due) if due + timeout < Instant::now() => {
                Some("linearizable reads are failing".to_owned())
            }
            Some(_) => None,
        }
    }

    /// Records whether the replicas differ without a quorum that agrees, in which case any of them can be wrong.
    pub fn set_undecided_divergence(&self, is_undecided: bool) {
        self.lock().undecided_at = is_undecided.then(Instant::now);
    }

    pub fn has_undecided_divergence(&self) -> bool {
        let undecided_at = self.lock().undecided_at;
        undecided_at.is_some_and(|at| at.elapsed() < UNDECIDED_EXPIRY)
    }

    /// Returns the leader's request for a follower, with a header that reports an undecided divergence.
    pub fn annotate(&self, message: CompareRequest) -> Request<CompareRequest> {
        let mut request = Request::new(message);
        if self.has_undecided_divergence() {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert(UNDECIDED_HEADER, value);
        }
        request
    }

    /// Records on a follower whether the leader's request reports an undecided divergence.
    pub fn observe(&self, request: &Request<CompareRequest>) {
        // Any server can send a request without a slice, but only the leader sends one with a slice.
        if request.get_ref().slice.is_some() {
            self.set_undecided_divergence(request.metadata().contains_key(UNDECIDED_HEADER));
        }
    }

    fn is_read_due(&self) -> bool {
        self.lock().read_due.is_none_or(|due| due <= Instant::now())
    }
}

impl Core {
    /// Performs a linearizable read for the health verdict. If the read fails or is cancelled, it remains due, so the
    /// monitor repeats it.
    pub async fn probe_read(self: &Arc<Self>) -> Result<(), ReadError> {
        if let Some(due) = &mut self.health.lock().read_due {
            *due = Instant::now().min(*due);
        }
        self.read_barrier().await?;
        self.health.lock().read_due = Some(Instant::now() + READ_INTERVAL);
        Ok(())
    }

    /// Updates the inputs of the health verdict until the replica stops.
    pub async fn monitor_health(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        let monitoring = async {
            while leadership
                .wait_for(|now| now.leader.is_some())
                .await
                .is_ok()
            {
                let committed = self.raft.metrics().borrow_watched().cluster_committed;
                let index = committed.map_or(0, |id| id.index);
                self.health
                    .record_commit(Instant::now(), index, self.timing.read());
                if self.health.is_read_due()
                    && let Err(error) = self.probe_read().await
                {
                    tracing::debug!(%error, "the health check's linearizable read failed");
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        };
        self.stop.run_until_cancelled(monitoring).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_overdue_only_after_the_timeout_whatever_the_write_rate() {
        let monitor = HealthMonitor::default();
        let start = Instant::now();
        let timeout = Duration::from_secs(5);
        let at = |second| start + Duration::from_secs(second);
        for second in 0..100 {
            monitor.record_commit(at(second), (second + 1) * 50_000, timeout);
            let expected = (second + 1).saturating_sub(5) * 50_000;
            assert_eq!(monitor.overdue_index(at(second), timeout), expected);
        }
        assert_eq!(monitor.lock().commits.len(), 6);
        assert_eq!(monitor.overdue_index(at(200), timeout), 100 * 50_000);
    }
}
