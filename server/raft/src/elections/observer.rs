//! Leader failure detection: the last messages from the leader and from candidates.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use trireme_sync::lock;

use crate::consensus::quorum_health::QuorumHealth;
use crate::protocol::entry::Vote;
use crate::transport::round_trip::{RoundTrips, from_micros};
use crate::types::measurements::ElectionCause;

/// Records the peers' messages that postpone or advance this server's next campaign.
#[derive(Default)]
pub struct LeaderObserver {
    observed: Mutex<Observed>,
    /// Notified when the next campaign may have become due earlier.
    advanced: Notify,
}

/// The messages that a [`LeaderObserver`] has recorded.
#[derive(Clone, Copy, Default)]
pub struct Observed {
    pub leader: Option<LastMessage>,
    /// The last term whose leader started a leader transfer.
    transfer_term: Option<u64>,
    /// When this server last granted a pre-vote.
    pub pre_vote_granted: Option<Instant>,
}

/// The last message that this server received from a leader.
#[derive(Clone, Copy)]
pub struct LastMessage {
    pub from: u64,
    pub term: u64,
    pub at: Instant,
    /// True if the leader has closed an AppendEntries stream since this message.
    is_disconnected: bool,
}

impl Observed {
    /// Returns the reason for an election that starts now, or `None` if no leader has contacted this server.
    pub fn cause(&self) -> Option<ElectionCause> {
        let leader = self.leader?;
        Some(if self.transfer_term == Some(leader.term) {
            ElectionCause::Transfer
        } else if leader.is_disconnected {
            ElectionCause::LeaderDisconnected
        } else {
            ElectionCause::HeartbeatTimeout
        })
    }
}

impl LeaderObserver {
    /// Returns a copy of the recorded messages.
    pub fn current(&self) -> Observed {
        *lock(&self.observed)
    }

    /// Waits until the next campaign may have become due earlier.
    pub async fn campaign_advanced(&self) {
        self.advanced.notified().await;
    }

    /// Returns the term of the last message from another server that was the leader.
    pub fn leader_term(&self) -> Option<u64> {
        lock(&self.observed).leader.map(|leader| leader.term)
    }

    /// Returns the time since the last message from a leader of `term` or of a later term. Returns `None` if there was
    /// no such message, or if that leader has started a leader transfer.
    pub fn leader_silence(&self, term: u64) -> Option<Duration> {
        let observed = *lock(&self.observed);
        let leader = observed.leader.filter(|leader| leader.term >= term)?;
        (observed.transfer_term != Some(leader.term)).then(|| leader.at.elapsed())
    }

    /// Records that the leader of `term` has started a leader transfer, which ends its lease.
    pub fn record_transfer(&self, term: u64) {
        lock(&self.observed).transfer_term = Some(term);
        self.advanced.notify_one();
    }

    /// Records that this server has won the election of `term`, which supersedes the leaders up to that term. Returns the
    /// messages that were recorded before.
    pub fn record_win(&self, term: u64) -> Observed {
        let mut observed = lock(&self.observed);
        let before = *observed;
        observed.leader = observed.leader.filter(|leader| leader.term > term);
        before
    }

    /// Records that this server has just granted a pre-vote.
    pub fn record_pre_vote_granted(&self) {
        lock(&self.observed).pre_vote_granted = Some(Instant::now());
    }
}

/// Records the messages of one incoming AppendEntries stream. Dropping it records that the stream has closed.
pub struct LeaderStream {
    observer: Arc<LeaderObserver>,
    quorum: Arc<QuorumHealth>,
    round_trips: Arc<RoundTrips>,
    term: u64,
    messages: u64,
}

impl LeaderStream {
    pub fn new(
        observer: &Arc<LeaderObserver>,
        quorum: &Arc<QuorumHealth>,
        round_trips: &Arc<RoundTrips>,
    ) -> Self {
        Self {
            observer: observer.clone(),
            quorum: quorum.clone(),
            round_trips: round_trips.clone(),
            term: 0,
            messages: 0,
        }
    }

    /// Records a message with the sender's vote, and with the RTT that the sender has measured to this server.
    pub fn record(&mut self, vote: &Vote, round_trip_us: u32) {
        let from = vote.leader_id.voted_for;
        let term = vote.leader_id.term;
        self.quorum.record_leader_contact();
        self.term = term;
        self.messages += 1;
        if let Some(round_trip) = from_micros(round_trip_us) {
            self.round_trips.record(from, round_trip);
        }

        let mut observed = lock(&self.observer.observed);
        if observed.leader.is_none_or(|last| last.term <= term) {
            observed.leader = Some(LastMessage {
                from,
                term,
                at: Instant::now(),
                is_disconnected: false,
            });
        }
    }
}

impl Drop for LeaderStream {
    fn drop(&mut self) {
        // A healthy leader also closes streams after a single message: it does so while it probes a follower's log, and
        // Trireme's first release does so for every heartbeat.
        if self.messages > 1
            && let Some(last) = &mut lock(&self.observer.observed).leader
            && last.term == self.term
        {
            last.is_disconnected = true;
            self.observer.advanced.notify_one();
        }
    }
}
