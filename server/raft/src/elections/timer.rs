//! The election timer, which decides when this server campaigns.
//!
//! It replaces openraft's timer, whose timeouts cannot change at runtime. This timer adapts to the RTT and the fsync
//! latency, and skips the election timeout when the leader has closed its connection. It affects only liveness: openraft
//! still runs the pre-vote and the vote.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::consensus::node::RaftNode;
use crate::elections::leader_lease::LeaderLease;
use crate::elections::observer::LeaderObserver;
use crate::elections::timeouts::{CAMPAIGN_SPACING, ElectionTimeouts};
use crate::storage::log::LogStore;
use crate::transport::round_trip::RoundTrips;
use crate::types::measurements::{ElectionCause, Recorder};

/// How long after the expiry of the leader lease the first follower campaigns when the leader has disconnected. The
/// other followers' leases expire at slightly different times, and they reject votes until then.
const LEASE_MARGIN: Duration = Duration::from_millis(15);

/// The first campaign since the last message from a leader.
#[derive(Clone, Copy)]
struct FirstCampaign {
    at: Instant,
    cause: ElectionCause,
}

/// The state of the task that runs the election timer.
struct Campaigns {
    /// When this server's vote last changed, or it last campaigned.
    round_start: Instant,
    /// The position of the current timeout between its lower and upper bound, from 0 to 1.
    jitter: f64,
    first: Option<FirstCampaign>,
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

/// The task that starts elections.
pub struct ElectionTimer {
    node: Arc<RaftNode>,
    log: LogStore,
    round_trips: Arc<RoundTrips>,
    observer: Arc<LeaderObserver>,
    timeouts: Arc<ElectionTimeouts>,
    lease: Arc<LeaderLease>,
    measurements: Arc<Recorder>,
}

impl ElectionTimer {
    pub fn new(
        node: &Arc<RaftNode>,
        log: &LogStore,
        round_trips: &Arc<RoundTrips>,
        observer: &Arc<LeaderObserver>,
        timeouts: &Arc<ElectionTimeouts>,
        lease: &Arc<LeaderLease>,
        measurements: &Arc<Recorder>,
    ) -> Self {
        Self {
            node: node.clone(),
            log: log.clone(),
            round_trips: round_trips.clone(),
            observer: observer.clone(),
            timeouts: timeouts.clone(),
            lease: lease.clone(),
            measurements: measurements.clone(),
        }
    }

    /// Starts elections when they are due, and counts those that this server wins. Runs until the replica stops.
    pub async fn run(self) {
        let mut metrics = self.node.raft.server_metrics();
        let mut campaigns = Campaigns {
            round_start: Instant::now(),
            jitter: rand::random(),
            first: None,
            has_yielded: false,
            won_term: None,
        };
        let stored_term = self.log.position().term;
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
            let sends_heartbeats = is_leader || leader == Some(self.node.id);
            self.node.raft.runtime_config().tick(sends_heartbeats);
            if last_vote.replace(vote) != Some(vote) {
                campaigns.start_round();
            }

            let mut wait = Duration::ZERO;
            if !is_leader {
                // The only voter needs no timeout, unless it has already started an election since it was opened.
                let is_only_voter = voters == [self.node.id];
                let is_campaigning = state == ServerState::Candidate && term > stored_term;
                if !is_only_voter || is_campaigning {
                    let deadline =
                        self.campaign_deadline(&campaigns, term, &voters) + self.witness_delay();
                    wait = deadline.saturating_duration_since(Instant::now());
                }
                if wait.is_zero() {
                    wait = self.campaign_delay(&mut campaigns).unwrap_or_default();
                }
                if wait.is_zero() {
                    self.record_campaign(&mut campaigns);
                    if self.lease.campaign(!is_only_voter).await.is_err() {
                        return;
                    }
                    wait = Duration::from_millis(self.node.timing.election_min_ms);
                }
            } else if campaigns.won_term != Some(term) {
                self.record_win(&mut campaigns, term);
            }

            tokio::select! {
                biased;
                () = self.node.stop.cancelled() => return,
                changed = metrics.changed() => if changed.is_err() { return },
                () = self.observer.campaign_advanced() => {}
                () = self.sleep_past_pause(wait), if !is_leader => {}
            }
        }
    }

    /// Returns when this server campaigns unless it receives another message first.
    fn campaign_deadline(&self, campaigns: &Campaigns, term: u64, voters: &[u64]) -> Instant {
        let timeout = |latency| self.node.timing.election_timeout(latency, campaigns.jitter);
        let round_end = campaigns.round_start + timeout(self.timeouts.vote_latency());
        let observed = self.observer.current();
        let Some(leader) = observed.leader.filter(|leader| leader.term >= term) else {
            return round_end;
        };
        // Heartbeats do not wait for the leader's disk, so only the network can delay them.
        let round_trip = self.round_trips.bounded(leader.from);
        let heartbeat_timeout = timeout(round_trip.unwrap_or_default());
        let wait = match observed.cause() {
            Some(ElectionCause::Transfer) => heartbeat_timeout,
            Some(ElectionCause::LeaderDisconnected) => {
                // All followers notice the disconnect at the same time, so they campaign in the order of their IDs.
                let is_ahead = |id: &&u64| **id < self.node.id && **id != leader.from;
                let rank = voters.iter().filter(is_ahead).count() as u32;
                let delay = LEASE_MARGIN + rank * self.timeouts.campaign_spacing();
                self.node.timing.lease() + delay.min(heartbeat_timeout)
            }
            _ => self.node.timing.lease() + heartbeat_timeout,
        };
        round_end.max(leader.at + wait)
    }

    /// Returns how much later than other servers this one campaigns. A witness leaves them time to win an election.
    fn witness_delay(&self) -> Duration {
        match self.node.is_witness(self.node.id) {
            true => self
                .node
                .timing
                .election_timeout(self.timeouts.vote_latency(), 1.0),
            false => Duration::ZERO,
        }
    }

    /// Returns how long to postpone a campaign that is due, or `None` to start it now.
    fn campaign_delay(&self, campaigns: &mut Campaigns) -> Option<Duration> {
        // The candidate's own vote would have to wait for the pending write. A server whose disk has stalled therefore
        // never campaigns, and neither does one that is still saving its vote for another candidate.
        if self.log.syncs.oldest_pending().is_some() {
            return Some(CAMPAIGN_SPACING);
        }
        // Yield to a candidate that was just granted a pre-vote, but only once, because it may be unable to win.
        let granted = self.observer.current().pre_vote_granted?;
        let remaining = self
            .timeouts
            .campaign_spacing()
            .checked_sub(granted.elapsed())?;
        (!std::mem::replace(&mut campaigns.has_yielded, true)).then_some(remaining)
    }

    fn record_campaign(&self, campaigns: &mut Campaigns) {
        let observed = self.observer.current();
        let is_repeated = campaigns
            .first
            .is_some_and(|first| observed.leader.is_none_or(|leader| leader.at < first.at));
        if !is_repeated {
            let cause = observed.cause().unwrap_or(match campaigns.won_term {
                Some(_) => ElectionCause::HeartbeatTimeout,
                None => ElectionCause::Startup,
            });
            campaigns.first = Some(FirstCampaign {
                at: Instant::now(),
                cause,
            });
        }
        campaigns.start_round();
    }

    fn record_win(&self, campaigns: &mut Campaigns, term: u64) {
        let observed = self.observer.record_win(term);
        // openraft starts two kinds of election without this timer: on a leader transfer, and when a cluster is created.
        let cause = match (observed.cause(), campaigns.first.take()) {
            (Some(ElectionCause::Transfer), _) => ElectionCause::Transfer,
            (_, Some(first)) => first.cause,
            (_, None) => ElectionCause::Startup,
        };
        campaigns.won_term = Some(term);
        *self
            .measurements
            .current()
            .elections
            .entry(cause)
            .or_default() += 1;
        tracing::info!(term, cause = cause.as_str(), "won the leader election");
    }

    /// Sleeps for `duration`. If the sleep ends late, this process or its whole machine was paused, and the leader's
    /// heartbeats may still be on their way. In that case, sleeps for one more heartbeat interval.
    async fn sleep_past_pause(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        let heartbeat = Duration::from_millis(self.node.timing.heartbeat_ms);
        tokio::time::sleep_until(deadline).await;
        if deadline.elapsed() > heartbeat {
            tokio::time::sleep(heartbeat).await;
        }
    }
}
