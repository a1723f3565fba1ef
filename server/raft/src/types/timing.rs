//! Timeouts, intervals and size limits of a replica.

use std::time::Duration;

use crate::types::release::Release;

/// Minimum heartbeat interval. The timer does not tick often enough to support a shorter interval.
pub const HEARTBEAT_MIN_MS: u64 = 70;

/// An adaptive election timeout is at least this multiple of the measured latency. A campaign takes up to four round
/// trips before the candidate requests votes: TCP, TLS, the pre-vote, and one to spare for a retransmission.
const LATENCIES_PER_ELECTION_TIMEOUT: u32 = 4;

/// Timings and limits of a replica. The defaults suit round-trip times of up to 200 ms between servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Heartbeat interval. Must be at least [`HEARTBEAT_MIN_MS`].
    pub heartbeat_ms: u64,
    /// Lower bound of the randomized election timeout. A follower first waits for the leader lease to expire, and then
    /// for the election timeout. A dead leader is therefore replaced after about the sum of the two bounds, or after
    /// the lease alone if its connections were closed.
    pub election_min_ms: u64,
    /// Upper bound of the randomized election timeout, and the duration of the leader lease.
    pub election_max_ms: u64,
    /// If true, the election timeout grows beyond its bounds when the measured RTT and fsync latency require it.
    pub adaptive_election: bool,
    /// How long a proposal waits for a leader, and then for its outcome.
    pub propose_ms: u64,
    /// How long a linearizable read waits for a leader and for the local state to catch up.
    pub read_ms: u64,
    /// Timeout for connecting to a peer on a local network. It is extended according to the RTT.
    pub dial_ms: u64,
    /// HTTP/2 keep-alive: a ping is sent after this long without traffic, and times out after the same duration,
    /// extended according to the RTT.
    pub keep_alive_ms: u64,
    /// Interval at which a watch without new events sends a progress notification, which tells the client the revision
    /// that the watch has reached.
    pub progress_ms: u64,
    /// Number of entries after which a snapshot is taken and the log before it is purged.
    pub snapshot_entries: u64,
    /// Number of entries that are kept in the log although a snapshot covers them. A follower that was briefly
    /// unavailable can then catch up from the log and does not need a snapshot.
    pub keep_entries: u64,
    /// Size limit of the retained log in bytes, regardless of the number of entries. A snapshot is taken whenever the
    /// log grows by half of this limit.
    pub log_bytes: u64,
    /// The store quota: the size of the objects and their history on disk at which writes that grow the store are
    /// rejected. 0 means no quota.
    pub quota_bytes: u64,
    /// How long an interrupted snapshot transfer can be resumed. After this time without progress, the follower deletes
    /// the partial data, and the leader stops retaining log entries for that follower.
    pub snapshot_idle_ms: u64,
    /// Interval between two rounds of the leader's consistency check.
    pub compare_ms: u64,
    /// Minimum pause between two scrubs of the store.
    pub scrub_ms: u64,
    /// The rollback window of an upgrade. A higher [cluster version](trireme_state::cluster_version) is finalized once
    /// all members have supported it for this long.
    pub finalize_ms: u64,
    /// The Trireme release whose behaviour this replica emulates. Only tests and the simulator change it, in order to
    /// run clusters with mixed releases.
    #[doc(hidden)]
    pub release: Release,
    /// For testing only. Deliberately injects a bug: the leader raises the cluster version without checking that all
    /// members support it.
    #[doc(hidden)]
    pub finalize_unchecked: bool,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat_ms: HEARTBEAT_MIN_MS,
            election_min_ms: 210,
            election_max_ms: 350,
            adaptive_election: true,
            propose_ms: 10_000,
            read_ms: 5_000,
            dial_ms: 300,
            keep_alive_ms: 500,
            progress_ms: 1_000,
            // `snapshot_entries` and `keep_entries` cover several seconds of entries at peak write throughput, so a
            // follower that was briefly slow can catch up from the log. Sending that follower a snapshot would slow it
            // down further.
            snapshot_entries: 50_000,
            keep_entries: 50_000,
            // 128 MiB is roughly the size of the log at the `snapshot_entries` and `keep_entries` limits, if objects
            // are 1.5 KiB each. A byte limit is also needed because a single entry can be up to 8 MiB.
            log_bytes: 128 << 20,
            // 8 GiB is the largest size that etcd suggests. 150,000 pods and 5,000 nodes of 20 KiB each take 3 GiB
            // before compression.
            quota_bytes: 8 << 30,
            snapshot_idle_ms: 300_000,
            compare_ms: 1_000,
            scrub_ms: 30_000,
            finalize_ms: 3_600_000,
            release: Release::This,
            finalize_unchecked: false,
        }
    }
}

impl Timing {
    /// Returns the timings for the simulator, whose network is slower.
    pub fn simulated() -> Self {
        Timing {
            heartbeat_ms: 100,
            election_min_ms: 400,
            election_max_ms: 800,
            ..Timing::default()
        }
    }

    pub(crate) fn propose(&self) -> Duration {
        Duration::from_millis(self.propose_ms)
    }

    /// Returns an upper bound on how long a leader can be unresponsive before a new leader is elected.
    pub(crate) fn election(&self) -> Duration {
        Duration::from_millis(2 * self.election_max_ms)
    }

    /// Returns the duration of the leader lease, for which a follower rejects votes after a message from its leader.
    pub(crate) fn lease(&self) -> Duration {
        Duration::from_millis(self.election_max_ms)
    }

    /// Returns the election timeout for a measured latency. `jitter`, from 0 to 1, selects a value between the bounds.
    pub(crate) fn election_timeout(&self, latency: Duration, jitter: f64) -> Duration {
        let min = Duration::from_millis(self.election_min_ms);
        let max = Duration::from_millis(self.election_max_ms);
        let needed = match self.adaptive_election {
            true => LATENCIES_PER_ELECTION_TIMEOUT * latency,
            false => Duration::ZERO,
        };
        let min = min.max(needed);
        let max = max.max(needed * 5 / 3);
        min + max.saturating_sub(min).mul_f64(jitter)
    }

    pub(crate) fn read(&self) -> Duration {
        Duration::from_millis(self.read_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_adapts_only_to_high_latency_and_only_if_enabled() {
        let bounds = |adaptive_election, latency_ms| {
            let timing = Timing {
                adaptive_election,
                ..Timing::default()
            };
            let latency = Duration::from_millis(latency_ms);
            [0.0, 1.0].map(|jitter| timing.election_timeout(latency, jitter).as_millis())
        };
        assert_eq!(bounds(true, 20), [210, 350]);
        assert_eq!(bounds(true, 150), [600, 1_000]);
        assert_eq!(bounds(false, 150), [210, 350]);
    }
}
