//! Raft membership changes. Any server accepts a request and forwards it to the leader, which performs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::consensus::status::StatusReporter;
use crate::elections::leader_transfer::{LEADER_TRANSFER_TIMEOUT, LeaderTransfer};
use crate::fault_point::FaultPoint;
use crate::membership::cluster_version::ClusterVersions;
use crate::membership::joint_consensus::RETAIN_REMOVED_VOTERS;
use crate::membership::quorum_check::{check_removal, wait_until_caught_up};
use crate::membership::response::change_response;
use crate::protocol::describe;
use crate::protocol::message::{ChangeMessage, ChangeResponse, parse, payload};
use crate::transport::link::{Links, Purpose, not_sent};
use crate::types::error::MembershipError;
use crate::types::member::Member;
use crate::types::release::Release;

/// Timeout of a membership change. It must allow for sending the whole state to a new server.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Routes membership changes to the leader, and performs them there.
pub struct MembershipChanges {
    node: Arc<RaftNode>,
    links: Arc<Links>,
    quorum: Arc<QuorumHealth>,
    status: Arc<StatusReporter>,
    transfer: Arc<LeaderTransfer>,
    versions: Arc<ClusterVersions>,
    tasks: TaskTracker,
}

impl MembershipChanges {
    pub fn new(
        node: &Arc<RaftNode>,
        links: &Arc<Links>,
        quorum: &Arc<QuorumHealth>,
        status: &Arc<StatusReporter>,
        transfer: &Arc<LeaderTransfer>,
        versions: &Arc<ClusterVersions>,
        tasks: &TaskTracker,
    ) -> Self {
        Self {
            node: node.clone(),
            links: links.clone(),
            quorum: quorum.clone(),
            status: status.clone(),
            transfer: transfer.clone(),
            versions: versions.clone(),
            tasks: tasks.clone(),
        }
    }

    /// Bootstraps a cluster with these members.
    pub async fn initialize(&self, members: BTreeMap<u64, Member>) -> Result<(), MembershipError> {
        match self.node.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                Err(MembershipError::Initialized)
            }
            Err(RaftError::APIError(error)) => {
                Err(MembershipError::Rejected(describe::initialize(&error)))
            }
            Err(RaftError::Fatal(error)) => Err(MembershipError::Stopped(error.to_string())),
        }
    }

    /// Performs a membership change through the leader. If there is no leader, waits for a leader to be elected, as
    /// a proposal does.
    pub async fn change(&self, message: ChangeMessage) -> Result<(), MembershipError> {
        let deadline = Instant::now() + self.node.timing.propose();
        loop {
            match self.try_change(&message).await? {
                ChangeResponse::Done => return Ok(()),
                ChangeResponse::NotLeader { .. } => {
                    if !self.quorum.wait_before_retry(deadline).await {
                        return Err(MembershipError::NoLeader);
                    }
                }
                ChangeResponse::Rejected { reason } => {
                    return Err(MembershipError::Rejected(reason));
                }
                ChangeResponse::TimedOut { after_ms } => {
                    return Err(MembershipError::TimedOut(after_ms));
                }
                ChangeResponse::Stopped { reason } => return Err(MembershipError::Stopped(reason)),
            }
        }
    }

    /// Submits a change to the current leader once.
    async fn try_change(&self, message: &ChangeMessage) -> Result<ChangeResponse, MembershipError> {
        let leadership = *self.node.leadership.borrow();
        if leadership.is_leader {
            return Ok(self.change_as_leader(message.clone()).await);
        }
        let known = leadership.leader.filter(|leader| *leader != self.node.id);
        let Some((leader, member)) = known.and_then(|id| Some((id, self.node.member(id)?))) else {
            return Ok(ChangeResponse::NotLeader { leader: None });
        };

        let failed = |status: tonic::Status| MembershipError::Rejected(describe::status(&status));
        let message = payload(message);
        let mut client = self.links.get(leader, &member, Purpose::Log).client();
        let limit = CHANGE_TIMEOUT + LEADER_TRANSFER_TIMEOUT;
        match tokio::time::timeout(limit, client.change(message)).await {
            Ok(Ok(response)) => parse(response.get_ref()).map_err(failed),
            Ok(Err(status)) if not_sent(&status) => Ok(ChangeResponse::NotLeader { leader: None }),
            Ok(Err(status)) => Err(failed(status)),
            Err(_) => Ok(ChangeResponse::TimedOut {
                after_ms: limit.as_millis() as u64,
            }),
        }
    }

    /// Performs a membership change, if this server is the leader.
    pub async fn change_as_leader(&self, message: ChangeMessage) -> ChangeResponse {
        let leadership = *self.node.leadership.borrow();
        if !leadership.is_leader {
            return ChangeResponse::NotLeader {
                leader: leadership.leader,
            };
        }

        let changing = async {
            match message {
                ChangeMessage::AddLearner { id, member } => self.add_as_leader(id, member).await,
                ChangeMessage::Promote { id } => {
                    if !FaultPoint::PromoteEarly.fires()
                        && let Err(failure) = wait_until_caught_up(&self.node, id).await
                    {
                        return failure;
                    }
                    FaultPoint::DelayPromotion.delay().await;
                    self.promote_as_leader(id).await
                }
                ChangeMessage::Remove { id } => self.remove_as_leader(id).await,
                ChangeMessage::TransferLeader { to } => self.transfer.transfer_as_leader(to).await,
            }
        };
        match tokio::time::timeout(CHANGE_TIMEOUT, changing).await {
            Ok(response) => response,
            Err(_) => ChangeResponse::TimedOut {
                after_ms: CHANGE_TIMEOUT.as_millis() as u64,
            },
        }
    }

    /// Adds a learner, or updates the record of an existing member.
    async fn add_as_leader(&self, id: u64, member: Member) -> ChangeResponse {
        let known = self.node.member(id);
        if known.is_some_and(|known| known != member) {
            return self.update_member_as_leader(id, member).await;
        }
        if self.node.timing.release == Release::First {
            return change_response(self.node.raft.add_learner(id, member, true).await);
        }

        // Run in a separate task, so that a cancelled caller cannot leave the change half done.
        let adding = self
            .tasks
            .spawn(self.versions.clone().add_compatible_learner(id, member));
        adding
            .await
            .unwrap_or_else(|error| ChangeResponse::Stopped {
                reason: error.to_string(),
            })
    }

    /// Makes a learner a voter, and removes the earlier IDs of the same server. An earlier voter is swapped for the new
    /// voter in one change, so that the quorum size never changes.
    async fn promote_as_leader(&self, id: u64) -> ChangeResponse {
        let status = self.status.current();
        let promoted = status.members.get(&id);
        let is_same_server = |member: &Member| {
            promoted.is_some_and(|promoted| {
                promoted.name == member.name && promoted.peer_address == member.peer_address
            })
        };
        let earlier = status.members.iter();
        let earlier = earlier.filter(|(other, member)| **other != id && is_same_server(member));
        let (voters, learners): (BTreeSet<u64>, _) = earlier
            .map(|(other, _)| *other)
            .partition(|other| status.voters.contains(other));

        let change = ChangeMembers::Batch(vec![
            ChangeMembers::RemoveNodes(learners),
            ChangeMembers::AddVoterIds(BTreeSet::from([id])),
            ChangeMembers::RemoveVoters(voters),
        ]);
        change_response(
            self.node
                .raft
                .change_membership(change, RETAIN_REMOVED_VOTERS)
                .await,
        )
    }

    /// Updates the address or name of an existing member.
    async fn update_member_as_leader(&self, id: u64, member: Member) -> ChangeResponse {
        let nodes = BTreeMap::from([(id, member.clone())]);
        let changed = self
            .node
            .raft
            .change_membership(ChangeMembers::SetNodes(nodes), RETAIN_REMOVED_VOTERS)
            .await;
        if changed.is_ok() && id != self.node.id {
            // openraft keeps using its existing connection handles (links) for this member, so they must learn the new
            // address. Calling `links.get` with the new `member` updates the address in each of them.
            for purpose in [Purpose::Log, Purpose::Snapshot] {
                self.links.get(id, &member, purpose);
            }
        }
        change_response(changed)
    }

    /// Removes a member, unless the remaining voters would have no quorum.
    async fn remove_as_leader(&self, id: u64) -> ChangeResponse {
        let is_voter = {
            let metrics = self.node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            if membership.get_node(&id).is_none() {
                return ChangeResponse::Rejected {
                    reason: format!("server {id} is not a cluster member"),
                };
            }
            let voters: BTreeSet<u64> = membership.voter_ids().collect();
            if voters.len() == 1 && voters.contains(&id) {
                return ChangeResponse::Rejected {
                    reason: format!("cannot remove server {id}: it is the only voter"),
                };
            }
            let is_witness = |voter| membership.get_node(voter).is_some_and(Member::is_witness);
            if voters.iter().all(|voter| *voter == id || is_witness(voter)) {
                return ChangeResponse::Rejected {
                    reason: format!("cannot remove server {id}: all other voters are witnesses"),
                };
            }
            voters.contains(&id)
        };
        if is_voter
            && !FaultPoint::RemoveUnchecked.fires()
            && let Err(rejection) = check_removal(&self.node, id).await
        {
            return rejection;
        }

        let members = BTreeSet::from([id]);
        let change = if is_voter {
            ChangeMembers::RemoveVoters(members)
        } else {
            ChangeMembers::RemoveNodes(members)
        };
        change_response(
            self.node
                .raft
                .change_membership(change, RETAIN_REMOVED_VOTERS)
                .await,
        )
    }
}
