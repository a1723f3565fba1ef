//! Quorum health: whether this server has recently received a message from a leader or, as the leader, acknowledgements
//! from a quorum.
//!
//! A server that has lost contact with the quorum fails requests quickly, so that its clients can fail over to another
//! server.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::consensus::disk_stall::DiskStall;
use crate::consensus::node::RaftNode;
use crate::transport::round_trip::RoundTrips;

/// Interval between retries while there is no leader. A leadership change triggers a retry immediately.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Time to wait for a leader once the quorum is known to be lost. After this time the request fails. The wait is short
/// so that clients do not block for long, but not zero so that they do not retry in a tight loop.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

/// Tracks this server's contact with the leader or with a quorum.
pub struct QuorumHealth {
    node: Arc<RaftNode>,
    round_trips: Arc<RoundTrips>,
    stall: Arc<DiskStall>,
    start: Instant,
    /// Time of the last message from a leader, in milliseconds since `start`.
    last_contact_ms: AtomicU64,
}

impl QuorumHealth {
    pub fn new(
        node: &Arc<RaftNode>,
        round_trips: &Arc<RoundTrips>,
        stall: &Arc<DiskStall>,
    ) -> Self {
        Self {
            node: node.clone(),
            round_trips: round_trips.clone(),
            stall: stall.clone(),
            start: Instant::now(),
            last_contact_ms: AtomicU64::new(0),
        }
    }

    /// Records that a message from a leader has just arrived.
    pub fn record_leader_contact(&self) {
        let now_ms = self.start.elapsed().as_millis() as u64;
        self.last_contact_ms.store(now_ms, Ordering::Relaxed);
    }

    fn since_leader_contact(&self) -> Duration {
        let last_contact = Duration::from_millis(self.last_contact_ms.load(Ordering::Relaxed));
        self.start.elapsed().saturating_sub(last_contact)
    }

    /// Returns the network time that the leader needs to have a new heartbeat acknowledged. openraft waits for the
    /// response to the previous heartbeat first, so this is two round trips.
    pub fn heartbeat_round(&self) -> Duration {
        2 * self.round_trips.slowest()
    }

    /// Returns true if this server has had no leader, or has been the leader without a quorum, for longer than the
    /// proposal timeout. Also returns true while its disk has stalled and another server is the leader.
    pub fn has_lost_quorum(&self) -> bool {
        if self.stall.is_blocked() {
            return true;
        }
        let is_leader = self.node.leadership.borrow().is_leader;
        let since_contact = match is_leader {
            true => self.node.quorum_silence(),
            false => Some(self.since_leader_contact()),
        };
        since_contact.is_some_and(|since_contact| since_contact > self.node.timing.propose())
    }

    /// Waits for a leadership change or for the retry interval. Returns false if the deadline has passed or retrying is
    /// pointless.
    pub async fn wait_before_retry(&self, deadline: Instant) -> bool {
        let mut leadership = self.node.leadership.clone();
        leadership.mark_unchanged();
        let lost = self.has_lost_quorum();
        let pause = if lost {
            NO_QUORUM_TIMEOUT
        } else {
            RETRY_INTERVAL
        };

        tokio::select! {
            () = self.node.stop.cancelled() => return false,
            changed = tokio::time::timeout(pause, leadership.changed()) => match changed {
                Ok(Ok(())) => {}
                // The leadership channel is closed because Raft has stopped. Do not treat this as a leadership change,
                // or the caller would retry in a busy loop.
                Ok(Err(_)) => return false,
                Err(_) if lost => return false,
                Err(_) => {}
            }
        }
        Instant::now() < deadline
    }
}
