//! Disk health: detects a stalled or persistently slow disk, raises its alarms, and starts a leader transfer.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::consensus::disk_stall::{ALARM_STALL, DiskStall};
use crate::consensus::node::RaftNode;
use crate::elections::leader_transfer::{DiskFault, LeaderTransfer};
use crate::elections::observer::LeaderObserver;
use crate::storage::applied::Applied;
use crate::storage::log::LogStore;
use crate::transport::round_trip::RoundTrips;
use crate::types::alarm::{Alarm, Alarms};
use crate::types::measurements::Recorder;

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

/// The task that checks the latency of the disk.
pub struct DiskHealth {
    node: Arc<RaftNode>,
    log: LogStore,
    applied: Arc<Applied>,
    round_trips: Arc<RoundTrips>,
    stall: Arc<DiskStall>,
    observer: Arc<LeaderObserver>,
    transfer: Arc<LeaderTransfer>,
    alarms: Arc<Alarms>,
    measurements: Arc<Recorder>,
}

impl DiskHealth {
    pub fn new(
        node: &Arc<RaftNode>,
        log: &LogStore,
        applied: &Arc<Applied>,
        round_trips: &Arc<RoundTrips>,
        stall: &Arc<DiskStall>,
        observer: &Arc<LeaderObserver>,
        transfer: &Arc<LeaderTransfer>,
        alarms: &Arc<Alarms>,
        measurements: &Arc<Recorder>,
    ) -> Self {
        Self {
            node: node.clone(),
            log: log.clone(),
            applied: applied.clone(),
            round_trips: round_trips.clone(),
            stall: stall.clone(),
            observer: observer.clone(),
            transfer: transfer.clone(),
            alarms: alarms.clone(),
            measurements: measurements.clone(),
        }
    }

    /// Checks the disk and updates the disk and network measurements periodically. Runs until the replica stops.
    pub async fn run(self) {
        let mut alarm_since = None;
        let mut transfer_since = None;
        let mut next_transfer = Instant::now();
        let mut next_probe = Instant::now();
        loop {
            let applied_before = self.applied.progress().index;
            tokio::select! {
                biased;
                () = self.node.stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            self.export_measurements();

            let now = Instant::now();
            let median = self.log.syncs.median();
            let pending = self.log.syncs.oldest_pending();
            self.stall.update_alarm();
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
            if now >= next_transfer
                && self
                    .transfer
                    .transfer_to_faster_disk(fault, applied_before)
                    .await
            {
                next_transfer = now + TRANSFER_RETRY_INTERVAL;
            }
        }
    }

    /// Blocks or unblocks requests, and returns true if this server is still the leader.
    ///
    /// openraft saves a new vote before it reports the new term. A deposed leader with a stalled disk therefore still
    /// appears as the leader in openraft's metrics, and only the new leader's messages show that it is not.
    fn update_disk_blocked(&self, pending: Duration) -> bool {
        let (is_leader, term) = {
            let metrics = self.node.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.state == ServerState::Leader,
                metrics.vote.leader_id.term,
            )
        };
        let leader_term = self.observer.leader_term();
        let is_deposed = is_leader && leader_term > Some(term);
        let is_blocked = match is_leader {
            true => is_deposed && (pending >= TRANSFER_STALL || self.stall.is_blocked()),
            false => leader_term >= Some(term) && pending >= ALARM_STALL,
        };
        self.stall.set_blocked(is_blocked);
        is_leader && !is_deposed
    }

    fn export_measurements(&self) {
        let mut measurements = self.measurements.current();
        self.log.syncs.export(&mut measurements);
        measurements.round_trips = self.round_trips.current();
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
