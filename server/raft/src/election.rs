//! The election timer, which decides when this server campaigns.
//!
//! It replaces openraft's timer, whose timeouts cannot change at runtime. This timer adapts to the RTT and the fsync
//! latency, and skips the election timeout when the leader has closed its connection. It affects only liveness: openraft
//! still runs the pre-vote and the vote.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::entry::Vote;
use crate::measurements::ElectionCause;
use crate::replica::Core;
use crate::round_trip::from_micros;

/// How long after the expiry of the leader lease the first follower campaigns when the leader has disconnected. The
/// other followers' leases expire at slightly different times, and they reject votes until then.
const LEASE_MARGIN: Duration = Duration::from_millis(15);
/// The time that a candidate is given to request votes before another server campaigns, excluding network and disk
/// latency. Simultaneous campaigns would split the vote.
const CAMPAIGN_SPACING: Duration = Duration::from_millis(50);
/// The largest fsync latency that election timeouts adapt to. It bounds the timeouts after a disk has stalled.
const MAX_ADAPTED_SYNC: Duration = Duration::from_secs(1);

/// The peers' messages that postpone or advance this server's next campaign.
#[derive(Default)]
pub struct ElectionTimer {
    observed: Mutex<Observed>,
    /// Notified when the next campaign may have become due earlier.
    advanced: Notify,
}

#[derive(Clone, Copy, Default)]
struct Observed {
    leader: Option<LastMessage>,
    /// The last term whose leader started a leader transfer.
    transfer_term: Option<u64>,
    /// When this server last granted a pre-vote.
    pre_vote_granted: Option<Instant>,
}

/// The last message that this server received from a leader.
#[derive(Clone, Copy)]
struct LastMessage {
    from: u64,
    term: u64,
    at: Instant,
    /// True if the leader has closed an AppendEntries stream since this message.
    is_disconnected: bool,
}

impl Observed {
    /// Returns the reason for an election that starts now, or `None` if no leader has contacted this server.
    fn cause(&self) -> Option<ElectionCause> {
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

impl ElectionTimer {
    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the term of the last message from another server that was the leader.
    pub fn leader_term(&self) -> Option<u64> {
        self.observed().leader.map(|leader| leader.term)
    }

    /// Returns the time since the last message from a leader of `term` or of a later term. Returns `None` if there was
    /// no such message, or if that leader has started a leader transfer.
    pub fn leader_silence(&self, term: u64) -> Option<Duration> {
        let observed = *self.observed();
        let leader = observed.leader.filter(|leader| leader.term >= term)?;
        (observed.transfer_term != Some(leader.term)).then(|| leader.at.elapsed())
    }

    /// Records that the leader of `term` has started a leader transfer, which ends its lease.
    pub fn record_transfer(&self, term: u64) {
        self.observed().transfer_term = Some(term);
        self.advanced.notify_one();
    }

    pub fn record_pre_vote_granted(&self) {
        self.observed().pre_vote_granted = Some(Instant::now());
    }
}

/// Reports the messages of one incoming AppendEntries stream to the election timer. Dropping it reports that the stream
/// has closed.
pub struct LeaderStream {
    core: Arc<Core>,
    term: u64,
    messages: u64,
}

impl LeaderStream {
    pub fn new(core: Arc<Core>) -> LeaderStream {
        LeaderStream {
            core,
            term: 0,
            messages: 0,
        }
    }

    /// Records a message with the sender's vote, and with the RTT that the sender has measured to this server.
    pub fn record(&mut self, vote: &Vote, round_trip_us: u32) {
        let from = vote.leader_id.voted_for;
        let term = vote.leader_id.term;
        self.core.contact.record();
        self.term = term;
        self.messages += 1;
        if let Some(round_trip) = from_micros(round_trip_us) {
            self.core.links.round_trips.record(from, round_trip);
        }
        let mut observed = self.core.election.observed();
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
            && let Some(last) = &mut self.core.election.observed().leader
            && last.term == self.term
        {
            last.is_disconnected = true;
            self.core.election.advanced.notify_one();
        }
    }
}

/// The state of the task that runs the election timer.
struct Campaigns {
    /// When this server's vote last changed, or it last campaigned.
    round_start: Instant,
    /// The position of the current timeout between its lower and upper bound, from 0 to 1.
    jitter: f64,
    /// The start of the first campaign since the last message from a leader, and its cause.
    first: Option<(Instant, ElectionCause)>,
    /// True if the next campaign has already been postponed once in favour of another candidate.
    has_yielded: bool,
    /// The last term in which this server was the leader.
    won_term: Option<u64>,
}

impl Campaigns {
    fn start_round(&mut self) {
        self.round_start = Instant::now();
        self.jitter = rand::random();
        self.has_yielded = false;
    }
}

impl Core {
    /// Returns the time that one message exchange of an election can take: a round trip and a sync of the vote.
    fn vote_latency(&self) -> Duration {
        self.links.round_trips.slowest() + self.log.syncs.expected().min(MAX_ADAPTED_SYNC)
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

    /// Returns when this server campaigns unless it receives another message first.
    fn campaign_deadline(&self, campaigns: &Campaigns, term: u64, voters: &[u64]) -> Instant {
        let timeout = |latency| self.timing.election_timeout(latency, campaigns.jitter);
        let round_end = campaigns.round_start + timeout(self.vote_latency());
        let observed = *self.election.observed();
        let Some(leader) = observed.leader.filter(|leader| leader.term >= term) else {
            return round_end;
        };
        // Heartbeats do not wait for the leader's disk, so only the network can delay them.
        let round_trip = self.links.round_trips.bounded(leader.from);
        let heartbeat_timeout = timeout(round_trip.unwrap_or_default());
        let wait = match observed.cause() {
            Some(ElectionCause::Transfer) => heartbeat_timeout,
            Some(ElectionCause::LeaderDisconnected) => {
                // All followers notice the disconnect at the same time, so they campaign in the order of their IDs.
                let is_ahead = |id: &&u64| **id < self.id && **id != leader.from;
                let rank = voters.iter().filter(is_ahead).count() as u32;
                let delay = LEASE_MARGIN + rank * self.campaign_spacing();
                self.timing.lease() + delay.min(heartbeat_timeout)
            }
            _ => self.timing.lease() + heartbeat_timeout,
        };
        round_end.max(leader.at + wait)
    }

    /// Returns how long to postpone a campaign that is due, or `None` to start it now.
    fn campaign_delay(&self, campaigns: &mut Campaigns) -> Option<Duration> {
        // The candidate's own vote would have to wait for the pending write. A server whose disk has stalled therefore
        // never campaigns, and neither does one that is still saving its vote for another candidate.
        if self.log.syncs.oldest_pending().is_some() {
            return Some(CAMPAIGN_SPACING);
        }
        // Yield to a candidate that was just granted a pre-vote, but only once, because it may be unable to win.
        let granted = self.election.observed().pre_vote_granted?;
        let remaining = self.campaign_spacing().checked_sub(granted.elapsed())?;
        (!std::mem::replace(&mut campaigns.has_yielded, true)).then_some(remaining)
    }

    fn record_campaign(&self, campaigns: &mut Campaigns) {
        let observed = *self.election.observed();
        let is_repeated = campaigns
            .first
            .is_some_and(|(at, _)| observed.leader.is_none_or(|leader| leader.at < at));
        if !is_repeated {
            let cause = observed.cause().unwrap_or(match campaigns.won_term {
                Some(_) => ElectionCause::HeartbeatTimeout,
                None => ElectionCause::Startup,
            });
            campaigns.first = Some((Instant::now(), cause));
        }
        campaigns.start_round();
    }

    fn record_win(&self, campaigns: &mut Campaigns, term: u64) {
        let observed = {
            let mut observed = self.election.observed();
            let before = *observed;
            observed.leader = observed.leader.filter(|leader| leader.term > term);
            before
        };
        // openraft starts two kinds of election without this timer: on a leader transfer, and when a cluster is created.
        let cause = match (observed.cause(), campaigns.first.take()) {
            (Some(ElectionCause::Transfer), _) => ElectionCause::Transfer,
            (_, Some((_, cause))) => cause,
            (_, None) => ElectionCause::Startup,
        };
        campaigns.won_term = Some(term);
        *self.measurements.lock().elections.entry(cause).or_default() += 1;
        tracing::info!(term, cause = cause.as_str(), "won the leader election");
    }

    /// Starts elections when they are due, and counts those that this server wins. Runs until the replica stops.
    pub async fn run_election_timer(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        let mut campaigns = Campaigns {
            round_start: Instant::now(),
            jitter: rand::random(),
            first: None,
            has_yielded: false,
            won_term: None,
        };
        let (stored_term, _) = self.log.position();
        let mut last_vote = None;
        loop {
            let (state, vote, leader, voters) = {
                let metrics = metrics.borrow_and_update();
                let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
                (metrics.state, metrics.vote, metrics.current_leader, voters)
            };
            let term = vote.leader_id.term;
            let is_leader = state == ServerState::Leader;

            // openraft needs its periodic tick only to send heartbeats, so followers save the wakeups.
            let sends_heartbeats = is_leader || leader == Some(self.id);
            self.raft.runtime_config().tick(sends_heartbeats);
            if last_vote.replace(vote) != Some(vote) {
                campaigns.start_round();
            }

            let mut wait = Duration::ZERO;
            if !is_leader {
                // The only voter needs no timeout, unless it has already started an election since it was opened.
                let is_only_voter = voters == [self.id];
                let is_campaigning = state == ServerState::Candidate && term > stored_term;
                if !is_only_voter || is_campaigning {
                    let deadline = self.campaign_deadline(&campaigns, term, &voters);
                    wait = deadline.saturating_duration_since(Instant::now());
                }
                if wait.is_zero() {
                    wait = self.campaign_delay(&mut campaigns).unwrap_or_default();
                }
                if wait.is_zero() {
                    self.record_campaign(&mut campaigns);
                    if self.campaign(!is_only_voter).await.is_err() {
                        return;
                    }
                    wait = Duration::from_millis(self.timing.election_min_ms);
                }
            } else if campaigns.won_term != Some(term) {
                self.record_win(&mut campaigns, term);
            }

            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                changed = metrics.changed() => if changed.is_err() { return },
                () = self.election.advanced.notified() => {}
                () = self.sleep_past_pause(wait), if !is_leader => {}
            }
        }
    }

    /// Sleeps for `duration`. If the sleep ends late, this process or its whole machine was paused, and the leader's
    /// heartbeats may still be on their way. In that case, sleeps for one more heartbeat interval.
    async fn sleep_past_pause(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        let heartbeat = Duration::from_millis(self.timing.heartbeat_ms);
        tokio::time::sleep_until(deadline).await;
        if deadline.elapsed() > heartbeat {
            tokio::time::sleep(heartbeat).await;
        }
    }
}
