//! Measurements of a replica's disk, network and elections, from which the server's metrics are built.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use trireme_sync::lock;

/// Upper bounds of the buckets of the fsync latency histogram: powers of two from 1 ms to 8.192 s, as in etcd.
pub const SYNC_BUCKETS_MS: [u64; 14] = [
    1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192,
];

/// The reason why leadership changed, as far as this replica can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ElectionCause {
    /// This replica knew of no leader since it started.
    Startup,
    /// The leader closed its connection, usually because its process exited.
    LeaderDisconnected,
    /// The leader sent no heartbeat within the election timeout.
    HeartbeatTimeout,
    /// The leader transferred leadership.
    Transfer,
}

impl ElectionCause {
    /// All causes, in their sort order.
    pub const ALL: [ElectionCause; 4] = [
        ElectionCause::Startup,
        ElectionCause::LeaderDisconnected,
        ElectionCause::HeartbeatTimeout,
        ElectionCause::Transfer,
    ];

    /// Returns the cause's name, as used in metric labels and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            ElectionCause::Startup => "startup",
            ElectionCause::LeaderDisconnected => "leader_disconnected",
            ElectionCause::HeartbeatTimeout => "heartbeat_timeout",
            ElectionCause::Transfer => "transfer",
        }
    }
}

/// The measurements since the replica started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measurements {
    /// The number of log syncs in each bucket of [`SYNC_BUCKETS_MS`], followed by the number of slower syncs. The counts
    /// are not cumulative.
    pub sync_counts: [u64; SYNC_BUCKETS_MS.len() + 1],
    /// The total duration of all log syncs.
    pub sync_total: Duration,
    /// The minimum round-trip time over one second to each peer, by server ID.
    pub round_trips: BTreeMap<u64, Duration>,
    /// The number of elections that this replica has won, by cause.
    pub elections: BTreeMap<ElectionCause, u64>,
    /// The size of the store that counts towards the quota.
    pub store_bytes: u64,
    /// The store quota, or 0 if there is none.
    pub quota_bytes: u64,
    /// The number of completed scrubs of this replica's store.
    pub scrubs: u64,
}

/// The shared, mutable [`Measurements`] of a replica.
#[derive(Default)]
pub struct Recorder(Mutex<Measurements>);

impl Recorder {
    /// Locks and returns the current measurements.
    pub fn current(&self) -> MutexGuard<'_, Measurements> {
        lock(&self.0)
    }
}
