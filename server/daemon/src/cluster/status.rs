//! The `Status` method of `trireme.v1.Cluster`: collects the health verdict of every server.

mod links;

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use prost::Message;
use tokio::time::Instant;
use trireme_proto::v1::{Server, ServerStatus};
use trireme_raft::{Member, PeerState, Replica, ReplicaStatus, Role, replication_problem};

use crate::decision::status::{ONLY_RAFT_PORT_RESPONDS, name};
use crate::options::ServerOptions;
use crate::replication::member_record::to_proto;
use crate::replication::set_aside;
use crate::storage::directory::{Directory, Identity};

/// Timeout for fetching another server's status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long to wait for another server's status before also querying its Raft port. A running server usually responds
/// sooner, which saves the query.
const RAFT_QUERY_DELAY: Duration = Duration::from_millis(250);

/// The reason that a server's own status is not available. The message becomes the server's health message.
#[derive(Debug, thiserror::Error)]
enum Unavailable {
    #[error("unreachable: {}", .0.message())]
    RequestFailed(tonic::Status),
    #[error("unreachable: timed out")]
    TimedOut,
    #[error("unreachable: {ONLY_RAFT_PORT_RESPONDS}")]
    ApiPortClosed,
    #[error("unreachable: a server with another ID responds at this address")]
    WrongServer,
    #[error("the store is damaged: waiting for the other servers to confirm a quorum")]
    Damaged,
    #[error("being repaired: refilling the store from the other servers")]
    Repairing,
    #[error("being repaired, but unreachable")]
    RepairingButUnreachable,
}

/// The source of a server's own status, in addition to the state of its replica.
pub(crate) struct LocalStatus {
    directory: Directory,
    identity: Identity,
    /// The binary's version and commit.
    version: String,
    zone: String,
}

impl LocalStatus {
    pub fn new(directory: &Directory, identity: &Identity, options: &ServerOptions) -> Self {
        Self {
            directory: directory.clone(),
            identity: identity.clone(),
            version: options.version.clone(),
            zone: options.zone.clone(),
        }
    }

    /// Returns this server's status.
    pub fn of(&self, replica: &Replica) -> ServerStatus {
        let mut status = of_replica(replica);
        status.server.get_or_insert_with(|| Server {
            id: replica.id(),
            name: self.identity.name.clone(),
            api_address: self.identity.api_address.clone(),
            peer_address: self.identity.peer_address.clone(),
        });
        if status.healthy {
            status.message = set_aside::warning(&self.directory).unwrap_or_default();
        }
        ServerStatus {
            pid: std::process::id(),
            program: self.version.clone(),
            zone: self.zone.clone(),
            ..status
        }
    }
}

/// Returns the part of a server's status that its replica knows.
pub fn of_replica(replica: &Replica) -> ServerStatus {
    let status = replica.status();
    let member = status.members.get(&status.id);
    let health = replica.health();
    let finalization = status.finalization;
    ServerStatus {
        server: member.map(|member| to_proto(status.id, member)),
        role: status.role.as_str().to_owned(),
        term: status.term,
        applied_index: status.applied_index,
        last_log_index: status.last_log_index,
        revision: status.revision,
        healthy: health.is_healthy(),
        message: health.message(),
        level: status.cluster_version,
        greatest_level: status.max_cluster_version,
        next_level: finalization.map_or(0, |pending| pending.version),
        next_level_seconds: finalization.map_or(0, |pending| {
            let remaining = pending.at.saturating_duration_since(Instant::now());
            remaining.as_secs()
        }),
        ..ServerStatus::default()
    }
}

/// The API ports of the other servers.
pub trait ApiPorts: Sync {
    /// Returns the status that the server at `address` reports for itself.
    fn status<'a>(&'a self, address: &'a str)
    -> BoxFuture<'a, Result<ServerStatus, tonic::Status>>;
}

/// Collects the statuses of all servers, as seen from the server of `replica`.
pub struct StatusCollector<'a> {
    pub replica: &'a Replica,
    pub peers: &'a dyn ApiPorts,
}

impl StatusCollector<'_> {
    /// Returns this server's status `own` and those of the other servers, sorted by name. A server that is being repaired
    /// has several IDs, but is listed once.
    pub fn collect(&self, own: ServerStatus) -> BoxFuture<'_, Vec<ServerStatus>> {
        Box::pin(async move {
            let status = self.replica.status();
            let own_ids = status.ids_of_server(status.id);
            let mut servers = match own_ids[..] {
                [id, _, ..] => vec![unavailable(&status, id, own.message)],
                _ => vec![own],
            };

            let is_listed = |id: &&u64| {
                !own_ids.contains(id) && status.ids_of_server(**id).first() == Some(*id)
            };
            let others = status.members.keys().filter(is_listed);
            let (others, broken_links) = tokio::join!(
                join_all(others.map(|id| self.peer_status(&status, *id))),
                links::probe(self.replica, status.members.keys().copied()),
            );
            servers.extend(others);

            links::confirm_and_mark(self.replica, broken_links, &mut servers).await;
            servers.sort_by(|one, other| name(one).cmp(name(other)));
            servers
        })
    }

    async fn peer_status(&self, status: &ReplicaStatus, id: u64) -> ServerStatus {
        let ids = status.ids_of_server(id);
        let result = match ids.len() {
            1 => self.fetch(id, &status.members[&id]).await,
            _ => Err(self.repair_state(&ids).await),
        };
        match result {
            Ok(reported) if status.learners.contains(&id) => ServerStatus {
                role: Role::Learner.as_str().to_owned(),
                ..reported
            },
            // A server that is cut off may not have learned of its promotion.
            Ok(reported) if reported.role == Role::Learner.as_str() => ServerStatus {
                role: Role::Follower.as_str().to_owned(),
                ..reported
            },
            Ok(reported) => reported,
            Err(reason) => unavailable(status, id, reason.to_string()),
        }
    }

    /// Returns the status that another server reports, or the reason why it reports none.
    async fn fetch(&self, id: u64, member: &Member) -> Result<ServerStatus, Unavailable> {
        let overdue_index = self.replica.overdue_index();
        let fetching = tokio::time::timeout(STATUS_TIMEOUT, self.query(id, member));
        // A damaged server closes its API port, and reports the damage only on its Raft port.
        let raft_port = async {
            tokio::time::sleep(RAFT_QUERY_DELAY).await;
            self.replica.peer_state(id).await
        };
        let fetched = tokio::select! {
            fetched = fetching => fetched,
            PeerState::Damaged = raft_port => return Err(Unavailable::Damaged),
        };
        let mut reported = match fetched {
            Ok(Ok(reported)) => reported,
            _ if !member.is_witness() && self.is_running(id).await => {
                return Err(Unavailable::ApiPortClosed);
            }
            Ok(Err(error)) => return Err(Unavailable::RequestFailed(error)),
            Err(_) => return Err(Unavailable::TimedOut),
        };
        if reported
            .server
            .as_ref()
            .is_some_and(|server| server.id != id)
        {
            return Err(Unavailable::WrongServer);
        }
        // A server that does not replicate may not know the leader's commit index, and release 0.1.0 does not check its
        // own progress. Therefore also compare the server's progress with the commit index that is known here.
        if reported.healthy
            && let Some(message) = replication_problem(reported.applied_index, overdue_index)
        {
            reported.healthy = false;
            reported.message = message;
        }
        Ok(reported)
    }

    async fn is_running(&self, id: u64) -> bool {
        let state = tokio::time::timeout(RAFT_QUERY_DELAY, self.replica.peer_state(id)).await;
        state == Ok(PeerState::Running)
    }

    /// Queries another server's status: on its API port, or on its Raft port if it is a witness.
    async fn query(&self, id: u64, member: &Member) -> Result<ServerStatus, tonic::Status> {
        if !member.is_witness() {
            return self.peers.status(&member.api_address).await;
        }
        let details = self.replica.peer_details(id).await?;
        let status = ServerStatus::decode(details).ok();
        status
            .filter(|status| status.server.is_some())
            .ok_or_else(|| tonic::Status::unavailable("the witness is starting"))
    }

    /// Returns the state of a server that is being repaired, and is therefore a member under all of these IDs.
    async fn repair_state(&self, ids: &[u64]) -> Unavailable {
        let states = join_all(ids.iter().map(|id| self.replica.peer_state(*id))).await;
        match states.contains(&PeerState::Running) {
            true => Unavailable::Repairing,
            false => Unavailable::RepairingButUnreachable,
        }
    }
}

/// Returns the status of a member that cannot take part in a quorum. Its role is taken from the Raft membership, so that
/// clients can count the voters. Its PID is 0, which tells clients not to count it as reachable.
fn unavailable(status: &ReplicaStatus, id: u64, message: String) -> ServerStatus {
    let role = match status.learners.contains(&id) {
        true => Role::Learner,
        false => Role::Follower,
    };
    ServerStatus {
        server: status.members.get(&id).map(|member| to_proto(id, member)),
        role: role.as_str().to_owned(),
        healthy: false,
        message,
        ..ServerStatus::default()
    }
}
