//! The membership changes that servers and operators request. Any server accepts a request, and the leader performs it.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use trireme_proto::raft::RejoinReply;
use trireme_proto::v1::Server;
use trireme_raft::{Member, MembershipError, Replica, ReplicaStatus};

use crate::cluster::peers::Peers;
use crate::replication::member_record::{from_proto, to_proto};
use crate::storage::directory::Identity;

/// How long to wait for a joining server, a Raft learner, to catch up so that it can be promoted to a voter. After the
/// timeout, it stays a learner and the caller must retry.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct MembershipChanges {
    pub identity: Identity,
    pub replica: Arc<Replica>,
    pub peers: Peers,
}

impl MembershipChanges {
    /// Returns the members that serve the API.
    pub fn servers(&self) -> Vec<Server> {
        let status = self.replica.status();
        status
            .api_servers()
            .map(|(id, member)| to_proto(*id, member))
            .collect()
    }

    /// Makes a server a voter, and returns the members.
    pub async fn add(&self, server: Server) -> Result<Vec<Server>, Status> {
        if let Some(leader) = self.other_leader()? {
            return Ok(self.peers.add_server(&leader, server).await?.servers);
        }

        let (id, member) = from_proto(server);
        self.check_name_available(id, &member)?;
        self.check_not_running_elsewhere(id, &member).await?;
        self.add_learner(id, &member).await?;
        self.promote(id, &member).await?;
        Ok(self.servers())
    }

    /// Makes a server that has moved or has replaced its store a voter, unless it has been removed.
    pub async fn rejoin(&self, server: Server) -> Result<RejoinReply, Status> {
        const REMOVED: RejoinReply = RejoinReply { is_removed: true };

        if let Some(leader) = self.other_leader()? {
            return self.peers.rejoin(&leader, server).await;
        }
        let barrier = self.replica.read_barrier().await;
        barrier.map_err(|error| Status::unavailable(error.to_string()))?;

        let (id, member) = from_proto(server);
        let status = self.replica.status();
        let known_ids = ids_named(&status, &member.name);
        if known_ids.is_empty() {
            return Ok(REMOVED);
        }
        let was_voter = has_voter_named(&status, &member.name);

        // Move all IDs of the server to its new address, so that the promotion replaces the earlier ones.
        for known_id in known_ids {
            self.check_not_running_elsewhere(known_id, &member).await?;
            if self.replica.member(known_id).is_some() {
                self.add_learner(known_id, &member).await?;
            }
        }
        self.add_learner(id, &member).await?;

        if was_voter && !has_voter_named(&self.replica.status(), &member.name) {
            self.remove_all(&member.name).await?;
            return Ok(REMOVED);
        }
        self.promote(id, &member).await?;
        Ok(RejoinReply { is_removed: false })
    }

    /// Removes a server, and returns the remaining members.
    pub async fn remove(&self, id: u64) -> Result<Vec<Server>, Status> {
        if let Some(leader) = self.other_leader()? {
            return Ok(self.peers.remove_server(&leader, id).await?.servers);
        }
        let Some(member) = self.replica.member(id) else {
            return Err(Status::not_found(format!("no server has the ID {id}")));
        };

        self.remove_all(&member.name).await?;
        // A server that is being repaired may have been added again between two removals.
        if self.replica.member(self.identity.id).is_some() && member.name != self.identity.name {
            self.remove_all(&member.name).await?;
        }
        Ok(self.servers())
    }

    /// Removes all IDs of a server. A server that is being repaired is also a learner under a new ID. Learners are removed
    /// first, so that none is promoted in place of the removed voter.
    async fn remove_all(&self, name: &str) -> Result<(), Status> {
        let status = self.replica.status();
        let mut ids = ids_named(&status, name);
        ids.sort_by_key(|id| status.voters.contains(id));
        for id in ids {
            self.replica.remove(id).await.map_err(membership_status)?;
        }
        Ok(())
    }

    /// Adds a learner, or updates the addresses of a member.
    async fn add_learner(&self, id: u64, member: &Member) -> Result<(), Status> {
        if self.replica.member(id).as_ref() == Some(member) {
            return Ok(());
        }
        let added = self.replica.add_learner(id, member.clone()).await;
        added.map_err(membership_status)
    }

    async fn promote(&self, id: u64, member: &Member) -> Result<(), Status> {
        // A joint configuration may still be discarded, so the server is not a voter for certain until it has ended.
        let status = self.replica.status();
        if !status.in_joint_consensus && status.voters.contains(&id) {
            return Ok(());
        }

        match tokio::time::timeout(PROMOTE_TIMEOUT, self.replica.promote(id)).await {
            Ok(promoted) => promoted.map_err(membership_status),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "server {} did not catch up with the Raft log within {} s, so it is still a learner and not a voter",
                member.name,
                PROMOTE_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Returns the leader's API address, or `None` if this server is the leader.
    fn other_leader(&self) -> Result<Option<String>, Status> {
        let status = self.replica.status();
        let Some(leader) = status.leader else {
            return Err(Status::unavailable("no leader is known; try again"));
        };
        if leader == status.id {
            return Ok(None);
        }
        let member = status.members.get(&leader).ok_or_else(|| {
            Status::unavailable(format!(
                "the leader {leader} is not a known member; try again"
            ))
        })?;
        if member.is_witness() {
            return Err(Status::unavailable(
                "the leader is a witness, which is transferring leadership; try again",
            ));
        }
        Ok(Some(member.api_address.clone()))
    }

    /// Rejects a server whose name is used by a member at another address. A member with the same name and address is an
    /// earlier ID of the same server, whose store was wiped or damaged. Promoting the new ID removes the earlier one.
    fn check_name_available(&self, id: u64, server: &Member) -> Result<(), Status> {
        for (known_id, known) in &self.replica.status().members {
            if *known_id != id
                && known.name == server.name
                && known.peer_address != server.peer_address
            {
                return Err(Status::already_exists(format!(
                    "a server named {} exists at {}; choose another name, or remove it first with `trireme member remove {}`",
                    server.name, known.peer_address, server.name
                )));
            }
        }
        Ok(())
    }

    /// Rejects moving the member `id` to the address of `server` while it still runs at its current address.
    async fn check_not_running_elsewhere(&self, id: u64, server: &Member) -> Result<(), Status> {
        let known = self.replica.member(id);
        let Some(known) = known.filter(|known| known.peer_address != server.peer_address) else {
            return Ok(());
        };
        let is_running = match id == self.identity.id {
            true => self.identity.peer_address != server.peer_address,
            false => self.peers.is_running(&known).await,
        };
        if !is_running {
            return Ok(());
        }
        Err(Status::already_exists(format!(
            "server {} is running at {}, so the server at {} is a copy of it",
            known.name, known.peer_address, server.peer_address
        )))
    }
}

fn ids_named(status: &ReplicaStatus, name: &str) -> Vec<u64> {
    let members = status.members.iter();
    let named = members.filter(|(_, member)| member.name == name);
    named.map(|(id, _)| *id).collect()
}

fn has_voter_named(status: &ReplicaStatus, name: &str) -> bool {
    let ids = ids_named(status, name);
    ids.iter().any(|id| status.voters.contains(id))
}

fn membership_status(error: MembershipError) -> Status {
    match error {
        MembershipError::NoLeader | MembershipError::Stopped(_) => {
            Status::unavailable(error.to_string())
        }
        MembershipError::TimedOut(_) => Status::deadline_exceeded(error.to_string()),
        MembershipError::Initialized | MembershipError::Rejected(_) => {
            Status::failed_precondition(error.to_string())
        }
    }
}
