//! Repair of a server whose store is [damaged](crate::damage).
//!
//! A damaged server may have forgotten a vote or an acknowledged entry. It therefore never rejoins under its old ID.
//! The repair uses only ordinary Raft membership changes:
//!
//! 1. The server leaves its store untouched and rejects all Raft requests ([`rejection_service`]), while it waits for
//!    the other servers to confirm that they have a quorum without it ([`wait_for_intact_quorum`]).
//! 2. The server sets its store aside, takes a [new ID](new_server_id), and is added as a learner with its old name and
//!    address. The leader refills it with a snapshot and the log.
//! 3. When the learner has caught up, the leader promotes it and removes the old ID in one joint consensus change.
//!
//! The number of voters stays the same throughout, so no entry is ever committed on fewer copies than before. The intact
//! voters are a quorum of every intermediate configuration, so a failure of the new server cannot block the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Ready, ready};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use trireme_proto::raft::Payload;
use trireme_sync::lock;

use crate::fault_point::FaultPoint;
use crate::protocol::message::parse;
use crate::transport::dial::Dial;
use crate::transport::link::{Links, Purpose};
use crate::transport::listener::PeerService;
use crate::types::member::Member;
use crate::types::timing::Timing;

/// The status code with which a damaged server rejects every request.
const DAMAGED_CODE: Code = Code::DataLoss;
/// The header in which the leader's consistency check names the leader's Raft address.
pub(crate) const LEADER_ADDRESS_HEADER: &str = "trireme-leader-address";
/// Interval between queries to the other servers.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a server keeps running after it has found all other servers damaged. It is several times the maximum dial
/// backoff, so that the other servers learn of this server's damage and reach the same conclusion.
const EXIT_DELAY: Duration = Duration::from_secs(5);
/// How long a peer's report of its damage stays valid. A peer that has found no intact copy exits and stops responding.
const DAMAGE_REPORT_TTL: Duration = Duration::from_secs(30);

/// The reason why a damaged server cannot be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unrepairable {
    /// The server has no peers, or all of them are damaged too.
    #[error("no other server has an intact copy")]
    NoIntactCopy,
    /// The membership no longer contains a server of this name.
    #[error("this server has been removed from the cluster")]
    Removed,
}

/// The address of the last leader that has contacted a damaged server. All servers that the damaged one knows of may have
/// moved or been replaced, for example if it was reverted to an old copy.
#[derive(Clone, Default)]
pub struct LeaderAddress(Arc<Mutex<Option<String>>>);

impl LeaderAddress {
    /// Returns a member record that is sufficient to connect to the leader.
    fn as_member(&self) -> Option<Member> {
        Some(Member {
            name: "leader".to_owned(),
            peer_address: lock(&self.0).clone()?,
            api_address: String::new(),
        })
    }
}

/// Returns a server ID that has never been used. The ID has 48 random bits, which keeps it short enough for people to
/// read while making collisions unlikely.
pub fn new_server_id() -> u64 {
    rand::random::<u64>() >> 16 | 1
}

/// Waits until a quorum that does not include the damaged server `name` has confirmed the membership, and returns that
/// membership. From then on, the damaged store is not needed. `known` is the last membership that the server knew of.
pub fn wait_for_intact_quorum(
    name: String,
    known: BTreeMap<u64, Member>,
    leader: LeaderAddress,
    dial: Arc<dyn Dial>,
    timing: Timing,
) -> BoxFuture<'static, Result<BTreeMap<u64, Member>, Unrepairable>> {
    Box::pin(async move {
        let timeout = 2 * timing.read();
        let links = Links::new(dial, timing);
        // Query each address once. During a repair, a server is listed under both its old and its new ID.
        let mut addresses = BTreeSet::new();
        let peers = known.iter().filter(|(_, member)| member.name != name);
        let peers = peers.filter(|(_, member)| addresses.insert(member.peer_address.clone()));
        let mut peers: Vec<_> = peers
            .map(|(id, member)| links.get(*id, member, Purpose::Log))
            .collect();
        if peers.is_empty() {
            return Err(Unrepairable::NoIntactCopy);
        }
        let mut damage_reports: Vec<Option<Instant>> = vec![None; peers.len()];
        let mut all_damaged_since: Option<Instant> = None;
        while all_damaged_since.is_none_or(|since| since.elapsed() < EXIT_DELAY) {
            if let Some(leader) = leader.as_member()
                && addresses.insert(leader.peer_address.clone())
            {
                // The query does not depend on the recipient's ID.
                peers.push(links.get(new_server_id(), &leader, Purpose::Log));
                damage_reports.push(None);
            }

            let queries = peers.iter().map(|link| async move {
                let mut client = link.client();
                match tokio::time::timeout(timeout, client.members(Payload::default())).await {
                    Ok(response) => parse::<BTreeMap<u64, Member>>(response?.get_ref()),
                    Err(_) => Err(Status::deadline_exceeded("no response")),
                }
            });
            let responses = join_all(queries).await;
            // A first server that was reverted to before the others joined confirms a membership without them.
            let mut memberships = responses.iter().flatten().peekable();
            if memberships.peek().is_some() {
                let lists_this_server = |members: &&BTreeMap<u64, Member>| {
                    members.values().any(|member| member.name == name)
                };
                let members = memberships.find(lists_this_server);
                return members.cloned().ok_or(Unrepairable::Removed);
            }
            for (report, response) in damage_reports.iter_mut().zip(responses) {
                if response.is_err_and(|status| status.code() == DAMAGED_CODE) {
                    *report = Some(Instant::now());
                } else if FaultPoint::ForgetDamagedPeer.fires() {
                    *report = None;
                }
                report.take_if(|at| at.elapsed() > DAMAGE_REPORT_TTL);
            }
            let are_all_damaged = damage_reports.iter().all(Option::is_some);
            all_damaged_since =
                are_all_damaged.then(|| all_damaged_since.unwrap_or_else(Instant::now));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Unrepairable::NoIntactCopy)
    })
}

/// Returns the service that a damaged server provides on its Raft port. It keeps `leader` up to date.
pub fn rejection_service(leader: LeaderAddress) -> RejectionService {
    RejectionService { leader }
}

/// A gRPC service that rejects every request because the server's store is damaged.
#[derive(Clone)]
pub struct RejectionService {
    leader: LeaderAddress,
}

impl PeerService for RejectionService {}

impl<B> tower_service::Service<http::Request<B>> for RejectionService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Ready<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let address = request.headers().get(LEADER_ADDRESS_HEADER);
        if let Some(address) = address.and_then(|address| address.to_str().ok()) {
            *lock(&self.leader.0) = Some(address.to_owned());
        }

        let status = Status::new(DAMAGED_CODE, "the server's store is damaged");
        ready(Ok(status.into_http()))
    }
}
