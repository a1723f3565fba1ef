//! Election timeouts that adapt to the measured RTT and fsync latency.

use std::sync::Arc;
use std::time::Duration;

use crate::storage::log::sync_latency::SyncLatency;
use crate::transport::round_trip::RoundTrips;
use crate::types::timing::Timing;

/// The time that a candidate is given to request votes before another server campaigns, excluding network and disk
/// latency. Simultaneous campaigns would split the vote.
pub const CAMPAIGN_SPACING: Duration = Duration::from_millis(50);
/// The largest fsync latency that election timeouts adapt to. It bounds the timeouts after a disk has stalled.
const MAX_ADAPTED_SYNC: Duration = Duration::from_secs(1);

/// Estimates how long the steps of an election take.
pub struct ElectionTimeouts {
    timing: Timing,
    round_trips: Arc<RoundTrips>,
    syncs: Arc<SyncLatency>,
}

impl ElectionTimeouts {
    pub fn new(timing: &Timing, round_trips: &Arc<RoundTrips>, syncs: &Arc<SyncLatency>) -> Self {
        Self {
            timing: timing.clone(),
            round_trips: round_trips.clone(),
            syncs: syncs.clone(),
        }
    }

    /// Returns the time that one message exchange of an election can take: a round trip and a sync of the vote.
    pub fn vote_latency(&self) -> Duration {
        self.round_trips.slowest() + self.syncs.expected().min(MAX_ADAPTED_SYNC)
    }

    /// Returns the time that a candidate needs to connect to its peers and to request their votes.
    pub fn campaign_spacing(&self) -> Duration {
        CAMPAIGN_SPACING + 3 * self.vote_latency()
    }

    /// Returns the longest time from a follower's last heartbeat until that follower has requested votes.
    pub fn longest_election(&self) -> Duration {
        let timeout = self.timing.election_timeout(self.vote_latency(), 1.0);
        self.timing.lease() + timeout + self.campaign_spacing()
    }
}
