//! The state of a stalled disk, which overrides the leadership that openraft reports.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::storage::log::sync_latency::SyncLatency;
use crate::types::alarm::{Alarm, Alarms};

/// The `DiskStalled` alarm is raised when a write has been pending for this long. A busy disk that works can take a
/// second or two.
pub const ALARM_STALL: Duration = Duration::from_secs(5);

/// Tracks whether this server's disk has stalled. The [disk health check](crate::elections::disk_health) updates it.
pub struct DiskStall {
    syncs: Arc<SyncLatency>,
    alarms: Arc<Alarms>,
    blocked: watch::Sender<bool>,
}

impl DiskStall {
    pub fn new(syncs: &Arc<SyncLatency>, alarms: &Arc<Alarms>) -> Self {
        Self {
            syncs: syncs.clone(),
            alarms: alarms.clone(),
            blocked: watch::Sender::default(),
        }
    }

    /// Raises or clears the `DiskStalled` alarm. Status requests call this too, because a stalled disk can block the
    /// thread that runs the periodic check.
    pub fn update_alarm(&self) {
        let is_stalled = self.syncs.oldest_pending() >= Some(ALARM_STALL);
        self.alarms.set(Alarm::DiskStalled, is_stalled);
    }

    /// Returns true while this server rejects requests because its disk has stalled and another server is the leader.
    pub fn is_blocked(&self) -> bool {
        *self.blocked.borrow()
    }

    /// Waits until [`is_blocked`](Self::is_blocked) returns true.
    pub async fn wait_until_blocked(&self) {
        let mut blocked = self.blocked.subscribe();
        blocked.wait_for(|blocked| *blocked).await.ok();
    }

    /// Returns a channel that reports changes of [`is_blocked`](Self::is_blocked).
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.blocked.subscribe()
    }

    /// Starts or stops rejecting requests, and logs the change.
    pub fn set_blocked(&self, is_blocked: bool) {
        if is_blocked == self.is_blocked() {
            return;
        }
        self.blocked.send_replace(is_blocked);
        match is_blocked {
            true => tracing::warn!("rejecting requests because this server's disk has stalled"),
            false => tracing::info!("accepting requests again after a disk stall"),
        }
    }
}
