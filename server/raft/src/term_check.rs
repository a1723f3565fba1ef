//! A fast ReadIndex for the leader's own etcd clients. It runs on the reader's thread, and asks only the nearest quorum.
//!
//! A server stores a newer term before it votes in it. If a quorum still has the leader's term after a read has arrived, no
//! other leader has committed anything before that read. A client can then have seen only entries that this server has
//! applied, or has announced to a follower as committed. No clock is involved.
//!
//! Whenever this check does not succeed, the read uses openraft's ReadIndex, which asks all voters.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use trireme_proto::raft::Payload;

use crate::entry::{LogId, StoredMembership};
use crate::fault_point::FaultPoint;
use crate::link::Purpose;
use crate::message::parse;
use crate::replica::Core;
use crate::rocks::locked;

/// The peers are chosen again after this time. After a failure, reads skip the check until then.
const QUORUM_LIFETIME: Duration = Duration::from_secs(1);
/// How much longer than a round trip the peers may take. A failed peer delays one batch of reads by that total.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);

/// The peers that form a quorum with the leader.
pub struct NearestQuorum {
    membership: Option<LogId>,
    chosen_at: Instant,
    timeout: Duration,
    /// Absent during a check, and after one that failed, so that a late response is never used for a later read.
    peers: Option<Vec<TermStream>>,
}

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

impl Core {
    /// Returns the read index if this server leads and the nearest quorum confirms it.
    pub async fn read_index_by_term_check(&self) -> Option<u64> {
        let (term, membership) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let term = metrics.current_term;
            let applied = metrics.last_applied?;
            // The leader must have applied the entries of earlier terms, and its membership.
            let is_established = metrics.state.is_leader()
                && applied.leader_id.term == term
                && *metrics.membership_config.log_id() <= Some(applied);
            is_established.then(|| (term, metrics.membership_config.clone()))?
        };
        let index = self.links.announced_commit.load(Ordering::SeqCst);
        let previous = locked(&self.etcd.quorum).take();
        let mut quorum = previous
            .filter(|it| {
                it.membership == *membership.log_id() && it.chosen_at.elapsed() < QUORUM_LIFETIME
            })
            .or_else(|| self.nearest_quorum(&membership))?;
        if let Some(mut peers) = quorum.peers.take() {
            let terms = timeout(
                quorum.timeout,
                join_all(peers.iter_mut().map(TermStream::term)),
            )
            .await;
            quorum.peers = terms
                .is_ok_and(|all| all.iter().all(|it| *it == Some(term)))
                .then_some(peers);
        }

        let is_confirmed = quorum.peers.is_some() && self.stored_term() == Some(term);
        *locked(&self.etcd.quorum) = Some(quorum);
        (is_confirmed || FaultPoint::IgnoreTermCheck.fires()).then_some(index)
    }

    /// Returns `None` once the replica has stopped or its store is known to be damaged.
    pub fn stored_term(&self) -> Option<u64> {
        let is_in_service = self.stop_reason().is_none() && self.damage.borrow().is_none();
        is_in_service.then(|| self.log.position().0)
    }

    fn nearest_quorum(&self, stored: &StoredMembership) -> Option<NearestQuorum> {
        let [voters] = &stored.membership().get_joint_config()[..] else {
            return None;
        };
        voters.get(&self.id)?;
        let round_trip = |id: &u64| {
            self.links
                .disk_report(*id)
                .filter(|it| *id != self.id && it.received.elapsed() < QUORUM_LIFETIME)?;
            Some((self.links.round_trips.bounded(*id)?, *id))
        };
        let mut responsive: Vec<_> = voters.iter().filter_map(round_trip).collect();
        responsive.sort();
        let nearest = responsive.get(..voters.len() / 2)?;
        Some(NearestQuorum {
            membership: *stored.log_id(),
            chosen_at: Instant::now(),
            timeout: RESPONSE_MARGIN + nearest.last().map_or(Duration::ZERO, |it| it.0),
            peers: nearest
                .iter()
                .map(|it| self.open_term_stream(it.1))
                .collect(),
        })
    }

    fn open_term_stream(&self, id: u64) -> Option<TermStream> {
        let mut client = self
            .links
            .get(id, &self.member(id)?, Purpose::TermCheck)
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
