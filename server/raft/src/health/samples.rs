//! The samples behind the replication and store checks.
//!
//! They record times rather than results, so a replica whose tasks are stuck becomes unhealthy as time passes.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use trireme_sync::lock;

/// Interval between the monitor's linearizable reads. A read costs one heartbeat round, which at this interval is
/// small compared with the regular heartbeats.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The recent commit indexes, and the schedule of the linearizable reads.
#[derive(Default)]
pub struct HealthSamples(Mutex<State>);

#[derive(Default)]
struct State {
    /// Samples of the leader's commit index, oldest first. Only the first one can be older than the read timeout.
    commits: VecDeque<(Instant, u64)>,
    /// The commit index at which later entries are waiting, and since when they have been.
    waiting_at: Option<(u64, Instant)>,
    /// The time at which the next read is due, or `None` until the first read has succeeded.
    read_due: Option<Instant>,
}

impl HealthSamples {
    /// Adds a sample of the commit index, and drops those that [`overdue_index`](Self::overdue_index) no longer needs.
    pub fn record_commit(&self, now: Instant, index: u64, timeout: Duration) {
        let commits = &mut lock(&self.0).commits;
        commits.push_back((now, index));
        while commits.get(1).is_some_and(|(at, _)| *at + timeout <= now) {
            commits.pop_front();
        }
    }

    /// Returns the newest sample of the commit index that is at least `timeout` old, or 0 if there is none.
    pub fn overdue_index(&self, now: Instant, timeout: Duration) -> u64 {
        let state = lock(&self.0);
        let overdue = state.commits.iter().rfind(|(at, _)| *at + timeout <= now);
        overdue.map_or(0, |(_, index)| *index)
    }

    /// Records whether the log has entries beyond the commit index.
    pub fn record_log(&self, now: Instant, commit_index: u64, last_log_index: u64) {
        let waiting_at = &mut lock(&self.0).waiting_at;
        waiting_at.take_if(|(index, _)| *index != commit_index || last_log_index <= commit_index);
        if last_log_index > commit_index {
            waiting_at.get_or_insert((commit_index, now));
        }
    }

    /// Returns true if entries have waited at `commit_index` for longer than `timeout`.
    pub fn is_commit_stalled(&self, now: Instant, commit_index: u64, timeout: Duration) -> bool {
        let waiting_at = lock(&self.0).waiting_at;
        waiting_at.is_some_and(|(index, since)| index == commit_index && since + timeout < now)
    }

    /// Returns a message if no linearizable read has succeeded yet, or if a read is overdue by more than `timeout`.
    pub fn read_failure(&self, timeout: Duration) -> Option<String> {
        match lock(&self.0).read_due {
            None => Some("catching up with the leader".to_owned()),
            Some(due) if due + timeout < Instant::now() => {
                Some("linearizable reads are failing".to_owned())
            }
            Some(_) => None,
        }
    }

    /// Returns true if the next linearizable read is due.
    pub fn is_read_due(&self) -> bool {
        lock(&self.0)
            .read_due
            .is_none_or(|due| due <= Instant::now())
    }

    /// Records the start of a read. The read remains due until [`record_read_success`](Self::record_read_success).
    pub fn record_read_start(&self) {
        if let Some(due) = &mut lock(&self.0).read_due {
            *due = Instant::now().min(*due);
        }
    }

    /// Records that a read has succeeded, and schedules the next one.
    pub fn record_read_success(&self) {
        lock(&self.0).read_due = Some(Instant::now() + READ_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_stalled_only_while_entries_wait_at_one_index() {
        let samples = HealthSamples::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let is_stalled = |second, commit_index, last_log_index| {
            samples.record_log(at(second), commit_index, last_log_index);
            samples.is_commit_stalled(at(second), commit_index, Duration::from_secs(5))
        };
        assert!(!is_stalled(0, 7, 7));
        assert!(!is_stalled(10, 7, 8));
        assert!(!is_stalled(20, 8, 9));
        assert!(is_stalled(26, 8, 12));
        assert!(!is_stalled(27, 8, 8));
    }

    #[test]
    fn an_entry_is_overdue_only_after_the_timeout_whatever_the_write_rate() {
        let samples = HealthSamples::default();
        let start = Instant::now();
        let timeout = Duration::from_secs(5);
        let at = |second| start + Duration::from_secs(second);
        for second in 0..100 {
            samples.record_commit(at(second), (second + 1) * 50_000, timeout);
            let expected = (second + 1).saturating_sub(5) * 50_000;
            assert_eq!(samples.overdue_index(at(second), timeout), expected);
        }
        assert_eq!(lock(&samples.0).commits.len(), 6);
        assert_eq!(samples.overdue_index(at(200), timeout), 100 * 50_000);
    }
}
