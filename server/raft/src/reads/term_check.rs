//! A fast ReadIndex for the leader's own etcd clients. It runs on the reader's thread, and asks only the nearest quorum.
//!
//! A server stores a newer term before it votes in it. If a quorum still has the leader's term after a read has
//! arrived, no other leader has committed anything before that read. A client can then have seen only entries that this
//! server has applied, or has announced to a follower as committed. No clock is involved.
//!
//! Whenever this check does not succeed, the read uses openraft's ReadIndex, which asks all voters.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use trireme_proto::raft::Payload;
use trireme_sync::lock;

use crate::consensus::node::RaftNode;
use crate::fault_point::FaultPoint;
use crate::integrity::quarantine::Quarantine;
use crate::protocol::entry::{LogId, StoredMembership};
use crate::protocol::message::parse;
use crate::storage::log::LogStore;
use crate::transport::link::{Links, Purpose};

/// The peers are chosen again after this time. After a failure, reads skip the check until then.
const QUORUM_LIFETIME: Duration = Duration::from_secs(1);
/// How much longer than a round trip the peers may take. A failed peer delays one batch of reads by that total.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);

/// The peers that form a quorum with the leader.
struct NearestQuorum {
    membership: Option<LogId>,
    chosen_at: Instant,
    timeout: Duration,
    /// Absent during a check, and after one that failed, so that a late response is never used for a later read.
    peers: Option<Vec<TermStream>>,
}

impl NearestQuorum {
    /// Returns true if the peers were chosen recently, and from this membership.
    fn is_current(&self, membership: &StoredMembership) -> bool {
        self.membership == *membership.log_id() && self.chosen_at.elapsed() < QUORUM_LIFETIME
    }

    /// Requests the stored term of each peer. Drops the peers unless all of them respond in time with `term`.
    async fn check_term(&mut self, term: u64) {
        let Some(mut peers) = self.peers.take() else {
            return;
        };
        let requests = join_all(peers.iter_mut().map(TermStream::term));
        let responses = tokio::time::timeout(self.timeout, requests).await;
        let is_confirmed =
            responses.is_ok_and(|terms| terms.iter().all(|stored| *stored == Some(term)));
        self.peers = is_confirmed.then_some(peers);
    }
}

/// The `Term` RPC stream to one peer.
struct TermStream {
    requests: mpsc::Sender<Payload>,
    responses: BoxStream<'static, Result<Payload, Status>>,
}

impl TermStream {
    async fn term(&mut self) -> Option<u64> {
        self.requests.try_send(Payload::default()).ok()?;
        parse(&self.responses.next().await?.ok()?).ok()
    }
}

/// Confirms this server's leadership by the stored terms of the nearest quorum.
pub struct TermCheck {
    node: Arc<RaftNode>,
    log: LogStore,
    links: Arc<Links>,
    quarantine: Arc<Quarantine>,
    /// The peers of the previous check.
    quorum: Mutex<Option<NearestQuorum>>,
}

impl TermCheck {
    pub fn new(
        node: &Arc<RaftNode>,
        log: &LogStore,
        links: &Arc<Links>,
        quarantine: &Arc<Quarantine>,
    ) -> Self {
        Self {
            node: node.clone(),
            log: log.clone(),
            links: links.clone(),
            quarantine: quarantine.clone(),
            quorum: Mutex::default(),
        }
    }

    /// Returns the read index if this server leads and the nearest quorum confirms it.
    pub async fn read_index(&self) -> Option<u64> {
        let (term, membership) = self.established_leadership()?;
        let index = self.links.announced_commit.load(Ordering::SeqCst);

        let previous = lock(&self.quorum).take();
        let mut quorum = previous
            .filter(|quorum| quorum.is_current(&membership))
            .or_else(|| self.nearest_quorum(&membership))?;
        quorum.check_term(term).await;

        let is_confirmed = quorum.peers.is_some() && self.stored_term() == Some(term);
        *lock(&self.quorum) = Some(quorum);
        (is_confirmed || FaultPoint::IgnoreTermCheck.fires()).then_some(index)
    }

    /// Returns the term that this server has stored, or `None` once the replica has stopped or has been quarantined.
    pub fn stored_term(&self) -> Option<u64> {
        let is_in_service = self.node.stop_reason().is_none() && !self.quarantine.is_active();
        is_in_service.then(|| self.log.position().term)
    }

    /// Returns the term and the membership if this server is the leader, and has applied that membership and the entries
    /// of earlier terms.
    fn established_leadership(&self) -> Option<(u64, Arc<StoredMembership>)> {
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.current_term;
        let applied = metrics.last_applied?;
        let is_established = metrics.state.is_leader()
            && applied.leader_id.term == term
            && *metrics.membership_config.log_id() <= Some(applied);
        is_established.then(|| (term, metrics.membership_config.clone()))
    }

    /// Chooses the responsive voters with the lowest RTT. Returns `None` during joint consensus, if this server is not
    /// a voter, or if too few voters respond.
    fn nearest_quorum(&self, stored: &StoredMembership) -> Option<NearestQuorum> {
        let [voters] = &stored.membership().get_joint_config()[..] else {
            return None;
        };
        voters.get(&self.node.id)?;

        let round_trip = |id: &u64| {
            self.links.peer_report(*id).filter(|report| {
                *id != self.node.id && report.received.elapsed() < QUORUM_LIFETIME
            })?;
            Some((self.links.round_trips.bounded(*id)?, *id))
        };
        let mut responsive: Vec<_> = voters.iter().filter_map(round_trip).collect();
        responsive.sort();
        let nearest = responsive.get(..voters.len() / 2)?;

        Some(NearestQuorum {
            membership: *stored.log_id(),
            chosen_at: Instant::now(),
            timeout: RESPONSE_MARGIN
                + nearest
                    .last()
                    .map_or(Duration::ZERO, |(round_trip, _)| *round_trip),
            peers: nearest
                .iter()
                .map(|(_, id)| self.open_term_stream(*id))
                .collect(),
        })
    }

    fn open_term_stream(&self, id: u64) -> Option<TermStream> {
        let mut client = self
            .links
            .get(id, &self.node.member(id)?, Purpose::TermCheck)
            .client();
        let (requests, queued) = mpsc::channel(1);
        let call = async move {
            client
                .term(ReceiverStream::new(queued))
                .await
                .map(Response::into_inner)
        };
        Some(TermStream {
            requests,
            responses: call.try_flatten_stream().boxed(),
        })
    }
}
