//! Quorum health: whether this server has recently received a message from a leader or, as the leader, acknowledgements
//! from a quorum.
//!
//! A server that has lost contact with the quorum fails requests quickly, so that its clients can fail over to another
//! server.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::SerdeInstant;
use tokio::time::Instant;

use crate::fault_point::FaultPoint;
use crate::replica::Core;

pub struct LeaderContact {
    start: Instant,
    /// Time of the last message from a leader, in milliseconds since `start`.
    last_contact_ms: AtomicU64,
}

impl Default for LeaderContact {
    fn default() -> LeaderContact {
        LeaderContact {
            start: Instant::now(),
            last_contact_ms: AtomicU64::new(0),
        }
    }
}

impl LeaderContact {
    /// Records that a message from a leader has just arrived.
    pub fn record(&self) {
        let now_ms = self.start.elapsed().as_millis() as u64;
        self.last_contact_ms.store(now_ms, Ordering::Relaxed);
    }

    fn elapsed(&self) -> Duration {
        let last_contact = Duration::from_millis(self.last_contact_ms.load(Ordering::Relaxed));
        self.start.elapsed().saturating_sub(last_contact)
    }
}

impl Core {
    /// Returns the network time that the leader needs to have a new heartbeat acknowledged. openraft waits for the
    /// response to the previous heartbeat first, so this is two round trips.
    pub fn heartbeat_round(&self) -> Duration {
        2 * self.links.round_trips.slowest()
    }

    /// Returns the peers that have not responded to this leader for half of the proposal timeout, or have not responded
    /// at all in the current term.
    pub fn unresponsive_peers<'a, T: openraft::Instant + 'a>(
        &self,
        responses: impl Iterator<Item = (&'a u64, &'a Option<SerdeInstant<T>>)>,
    ) -> Vec<u64> {
        let limit = self.timing.propose() / 2;
        let is_unresponsive = |at: &Option<SerdeInstant<T>>| match at {
            Some(at) => at.elapsed() > limit,
            None => !FaultPoint::TrustSilentPeer.fires(),
        };
        responses
            .filter(|(id, at)| **id != self.id && is_unresponsive(at))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns how long ago a quorum last acknowledged this leader, or `None` if none has in the current term.
    pub fn quorum_silence(&self) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // The only voter needs no acknowledgements, but openraft keeps the time of the last one, which may have come
        // from a learner or from a removed voter.
        if metrics.membership_config.voter_ids().eq([self.id])
            && !FaultPoint::OnlyVoterNeedsAcks.fires()
        {
            return Some(Duration::ZERO);
        }
        metrics.last_quorum_acked.as_ref().map(|at| at.elapsed())
    }

    /// Returns true if this server has had no leader, or has been the leader without a quorum, for longer than the
    /// proposal timeout. Also returns true while its disk has stalled and another server is the leader.
    pub fn has_lost_quorum(&self) -> bool {
        if self.is_disk_blocked() {
            return true;
        }
        let is_leader = self.leadership.borrow().is_leader;
        let since_contact = match is_leader {
            true => self.quorum_silence(),
            false => Some(self.contact.elapsed()),
        };
        since_contact.is_some_and(|since_contact| since_contact > self.timing.propose())
    }
}
