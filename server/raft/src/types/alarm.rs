//! Alarms: conditions of a running replica that make it unhealthy or that need an operator's attention.

use std::collections::BTreeSet;
use std::sync::Mutex;

use trireme_sync::lock;

/// An alarm that a replica can raise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alarm {
    /// A write to this replica's disk has been pending for too long.
    DiskStalled,
    /// This replica's disk completes writes, but persistently takes too long.
    DiskSlow,
    /// The store has reached its quota.
    QuotaExceeded,
    /// This replica is the leader, and has found that the replicas hold different states at the same revision.
    Divergence,
}

impl Alarm {
    /// All alarms, in their sort order.
    pub const ALL: [Alarm; 4] = [
        Alarm::DiskStalled,
        Alarm::DiskSlow,
        Alarm::QuotaExceeded,
        Alarm::Divergence,
    ];

    /// Returns the alarm's name, as used in metric labels and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Alarm::DiskStalled => "disk_stalled",
            Alarm::DiskSlow => "disk_slow",
            Alarm::QuotaExceeded => "quota_exceeded",
            Alarm::Divergence => "divergence",
        }
    }
}

/// The alarms that are currently raised on a replica.
#[derive(Default)]
pub struct Alarms(Mutex<BTreeSet<Alarm>>);

impl Alarms {
    /// Raises or clears an alarm, and logs the change.
    pub fn set(&self, alarm: Alarm, is_raised: bool) {
        let mut raised = lock(&self.0);
        if is_raised && raised.insert(alarm) {
            tracing::error!(alarm = alarm.as_str(), "alarm raised");
        } else if !is_raised && raised.remove(&alarm) {
            tracing::info!(alarm = alarm.as_str(), "alarm cleared");
        }
    }

    /// Returns the raised alarms in their sort order.
    pub fn raised(&self) -> Vec<Alarm> {
        let raised = lock(&self.0);
        raised.iter().copied().collect()
    }
}
