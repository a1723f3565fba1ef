//! Disk health: detects a stalled or persistently slow disk, raises its alarms, and starts a leader transfer.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::alarm::Alarm;
use crate::leader_transfer::DiskFault;
use crate::replica::Core;

/// Interval between checks of the disk. It adds little to the thresholds, which are a second or more.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A leader transfers leadership when a write has been pending for this long. The threshold can be low, because the
/// transfer takes place only if another voter's disk is working at the same time.
const TRANSFER_STALL: Duration = Duration::from_secs(1);
/// A leader transfers leadership when its median fsync latency stays above this value. etcd recommends at most 10 ms.
const TRANSFER_SLOW: Threshold = Threshold {
    latency: Duration::from_millis(100),
    duration: Duration::from_secs(3),
};
/// The `DiskStalled` alarm is raised when a write has been pending for this long. A busy disk that works can take a
/// second or two.
const ALARM_STALL: Duration = Duration::from_secs(5);
/// The `DiskSlow` alarm is raised when the median fsync latency stays above this value for longer than a burst of other
/// I/O usually lasts.
const ALARM_SLOW: Threshold = Threshold {
    latency: Duration::from_millis(250),
    duration: Duration::from_secs(10),
};
/// Minimum interval between two attempts to transfer leadership, which gives the first attempt time to complete.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between empty writes to a slow, idle disk. They show when the disk has recovered.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

struct Threshold {
    latency: Duration,
    duration: Duration,
}

impl Threshold {
    /// Returns true if the fsync latency has exceeded this threshold for its whole duration. `since` holds the start of
    /// the current slow period between calls.
    fn is_exceeded(&self, latency: Duration, since: &mut Option<Instant>) -> bool {
        *since = (latency > self.latency).then(|| since.unwrap_or_else(Instant::now));
        since.is_some_and(|since| since.elapsed() >= self.duration)
    }
}

impl Core {
    /// Raises or clears the `DiskStalled` alarm. Status requests call this too, because a stalled disk can block the
    /// thread that runs the periodic check.
    pub fn update_stall_alarm(&self) {
        let is_stalled = self.log.syncs.oldest_pending() >= Some(ALARM_STALL);
        self.alarms.set(Alarm::DiskStalled, is_stalled);
    }

    /// Returns true while this server rejects requests because its disk has stalled and another server is the leader.
    pub fn is_disk_blocked(&self) -> bool {
        *self.disk_blocked.borrow()
    }

    /// Waits until [`is_disk_blocked`](Self::is_disk_blocked) returns true.
    pub async fn wait_until_disk_blocked(&self) {
        let mut blocked = self.disk_blocked.subscribe();
        blocked.wait_for(|blocked| *blocked).await.ok();
    }

    /// Updates `disk_blocked`, and returns true if this server is still the leader.
    ///
    /// openraft saves a new vote before it reports the new term. A deposed leader with a stalled disk therefore still
    /// appears as the leader in openraft's metrics, and only the new leader's messages show that it is not.
    fn update_disk_blocked(&self, pending: Duration) -> bool {
        let (is_leader, term) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.state == ServerState::Leader,
                metrics.vote.leader_id.term,
            )
        };
        let leader_term = self.election.leader_term();
        let is_deposed = is_leader && leader_term > Some(term);
        let is_blocked = match is_leader {
            true => is_deposed && (pending >= TRANSFER_STALL || self.is_disk_blocked()),
            false => leader_term >= Some(term) && pending >= ALARM_STALL,
        };
        if is_blocked != self.is_disk_blocked() {
            self.disk_blocked.send_replace(is_blocked);
            match is_blocked {
                true => tracing::warn!("rejecting requests because this server's disk has stalled"),
                false => tracing::info!("accepting requests again after a disk stall"),
            }
        }
        is_leader && !is_deposed
    }

    /// Checks the disk and updates the disk and network measurements periodically. Runs until the replica stops.
    pub async fn monitor_disk_latency(self: Arc<Self>) {
        let mut alarm_since = None;
        let mut transfer_since = None;
        let mut next_transfer = Instant::now();
        let mut next_probe = Instant::now();
        loop {
            let applied_before = self.applied.progress().index;
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            {
                let mut measurements = self.measurements.lock();
                self.log.syncs.export(&mut measurements);
                measurements.round_trips = self.links.round_trips.current();
            }
            let now = Instant::now();
            let median = self.log.syncs.median();
            let pending = self.log.syncs.oldest_pending();
            self.update_stall_alarm();
            let is_slow = ALARM_SLOW.is_exceeded(median, &mut alarm_since);
            self.alarms.set(Alarm::DiskSlow, is_slow);
            if pending.is_some() {
                next_probe = now + PROBE_INTERVAL;
            } else if median > TRANSFER_SLOW.latency && now >= next_probe {
                next_probe = now + PROBE_INTERVAL;
                self.log.probe_disk();
            }

            let pending = pending.unwrap_or_default();
            if !self.update_disk_blocked(pending) {
                transfer_since = None;
                continue;
            }
            let is_slow = TRANSFER_SLOW.is_exceeded(median, &mut transfer_since);
            let fault = match (pending >= TRANSFER_STALL, is_slow) {
                (true, _) => DiskFault::Stalled(pending),
                (false, true) => DiskFault::Slow(median),
                (false, false) => continue,
            };
            if now >= next_transfer && self.transfer_to_faster_disk(fault, applied_before).await {
                next_transfer = now + TRANSFER_RETRY_INTERVAL;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_uninterrupted_slowness_exceeds_a_threshold() {
        let slow = Duration::from_secs(1);
        let fast = Duration::from_millis(5);
        let mut since = None;
        for latency in [slow, slow, fast, slow, slow] {
            assert!(!ALARM_SLOW.is_exceeded(latency, &mut since));
            tokio::time::advance(ALARM_SLOW.duration / 2).await;
        }
        assert!(ALARM_SLOW.is_exceeded(slow, &mut since));
        assert!(!ALARM_SLOW.is_exceeded(fast, &mut since));
    }
}
