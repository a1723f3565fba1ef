//! Raft membership changes. Any server accepts a request and forwards it to the leader, which performs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use tokio::time::Instant;

use crate::cluster_version::Release;
use crate::describe;
use crate::entry::Types;
use crate::error::MembershipError;
use crate::fault_point::FaultPoint;
use crate::joint_consensus::RETAIN_REMOVED_VOTERS;
use crate::link::{Purpose, not_sent};
use crate::member::Member;
use crate::message::{ChangeMessage, ChangeResponse, parse, payload};
use crate::replica::Core;

/// Timeout of a membership change. It must allow for sending the whole state to a new server.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

type ChangeError = RaftError<Types, ClientWriteError<Types>>;

impl Core {
    pub async fn initialize(&self, members: BTreeMap<u64, Member>) -> Result<(), MembershipError> {
        match self.raft.initialize(members).await {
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

    pub async fn add_learner(
        self: &Arc<Self>,
        id: u64,
        member: Member,
    ) -> Result<(), MembershipError> {
        self.change(ChangeMessage::AddLearner { id, member }).await
    }

    pub async fn promote(self: &Arc<Self>, id: u64) -> Result<(), MembershipError> {
        self.change(ChangeMessage::Promote { id }).await
    }

    pub async fn remove(self: &Arc<Self>, id: u64) -> Result<(), MembershipError> {
        self.change(ChangeMessage::Remove { id }).await
    }

    pub async fn transfer_leader(self: &Arc<Self>, to: u64) -> Result<(), MembershipError> {
        self.change(ChangeMessage::TransferLeader { to }).await
    }

    /// Performs a membership change through the leader. If there is no leader, waits for a leader to be elected, as
    /// [`propose`](Core::propose) does.
    async fn change(self: &Arc<Self>, message: ChangeMessage) -> Result<(), MembershipError> {
        let deadline = Instant::now() + self.timing.propose();
        loop {
            match self.try_change(&message).await? {
                ChangeResponse::Done => return Ok(()),
                ChangeResponse::NotLeader { .. } => {
                    if !self.wait_before_retry(deadline).await {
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

    async fn try_change(
        self: &Arc<Self>,
        message: &ChangeMessage,
    ) -> Result<ChangeResponse, MembershipError> {
        let leadership = *self.leadership.borrow();
        if leadership.is_leader {
            return Ok(self.change_as_leader(message.clone()).await);
        }
        let known = leadership.leader.filter(|leader| *leader != self.id);
        let Some((leader, member)) = known.and_then(|id| Some((id, self.member(id)?))) else {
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

    pub async fn change_as_leader(self: &Arc<Self>, message: ChangeMessage) -> ChangeResponse {
        let leadership = *self.leadership.borrow();
        if !leadership.is_leader {
            return ChangeResponse::NotLeader {
                leader: leadership.leader,
            };
        }

        let changing = async {
            match message {
                ChangeMessage::AddLearner { id, member } => {
                    let known = self.member(id);
                    if known.is_some_and(|known| known != member) {
                        return self.update_member_as_leader(id, member).await;
                    }
                    if self.timing.release == Release::First {
                        return change_response(self.raft.add_learner(id, member, true).await);
                    }
                    // Run in a separate task, so that a cancelled caller cannot leave the change half done.
                    let adding = self.tasks.spawn(self.clone().add_as_leader(id, member));
                    adding
                        .await
                        .unwrap_or_else(|error| ChangeResponse::Stopped {
                            reason: error.to_string(),
                        })
                }
                ChangeMessage::Promote { id } => {
                    if !FaultPoint::PromoteEarly.fires()
                        && let Err(failure) = self.wait_until_caught_up(id).await
                    {
                        return failure;
                    }
                    FaultPoint::DelayPromotion.delay().await;
                    self.promote_as_leader(id).await
                }
                ChangeMessage::Remove { id } => self.remove_as_leader(id).await,
                ChangeMessage::TransferLeader { to } => self.transfer_as_leader(to).await,
            }
        };
        match tokio::time::timeout(CHANGE_TIMEOUT, changing).await {
            Ok(response) => response,
            Err(_) => ChangeResponse::TimedOut {
                after_ms: CHANGE_TIMEOUT.as_millis() as u64,
            },
        }
    }

    /// Makes a learner a voter, and removes the earlier IDs of the same server. An earlier voter is swapped for the new
    /// voter in one change, so that the quorum size never changes.
    async fn promote_as_leader(&self, id: u64) -> ChangeResponse {
        let status = self.status();
        let promoted = status.members.get(&id);
        let is_same_server = |member: &Member| {
            promoted.is_some_and(|it| {
                (&it.name, &it.peer_address) == (&member.name, &member.peer_address)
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
            self.raft
                .change_membership(change, RETAIN_REMOVED_VOTERS)
                .await,
        )
    }

    /// Updates the address or name of an existing member.
    async fn update_member_as_leader(&self, id: u64, member: Member) -> ChangeResponse {
        let nodes = BTreeMap::from([(id, member.clone())]);
        let changed = self
            .raft
            .change_membership(ChangeMembers::SetNodes(nodes), RETAIN_REMOVED_VOTERS)
            .await;
        if changed.is_ok() && id != self.id {
            // openraft keeps using its existing connection handles (links) for this member, so they must learn the new
            // address. Calling `links.get` with the new `member` updates the address in each of them.
            for purpose in [Purpose::Log, Purpose::Snapshot] {
                self.links.get(id, &member, purpose);
            }
        }
        change_response(changed)
    }

    async fn remove_as_leader(&self, id: u64) -> ChangeResponse {
        let is_voter = {
            let metrics = self.raft.metrics();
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
            voters.contains(&id)
        };
        if is_voter
            && !FaultPoint::RemoveUnchecked.fires()
            && let Err(rejection) = self.check_removal(id).await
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
            self.raft
                .change_membership(change, RETAIN_REMOVED_VOTERS)
                .await,
        )
    }

    pub async fn transfer_as_leader(&self, to: u64) -> ChangeResponse {
        if to == self.id {
            return ChangeResponse::Done;
        }
        let is_voter = {
            let metrics = self.raft.metrics();
            metrics
                .borrow_watched()
                .membership_config
                .membership()
                .voter_ids()
                .any(|id| id == to)
        };
        if !is_voter {
            return ChangeResponse::Rejected {
                reason: format!("cannot transfer leadership to server {to}: it is not a voter"),
            };
        }

        if let Err(error) = self.raft.trigger().transfer_leader(to).await {
            return ChangeResponse::Stopped {
                reason: error.to_string(),
            };
        }

        let mut leadership = self.leadership.clone();
        let deadline = Instant::now() + LEADER_TRANSFER_TIMEOUT;
        let moved = leadership.wait_for(|now| now.leader == Some(to));
        match tokio::time::timeout_at(deadline, moved).await {
            Ok(Ok(_)) => ChangeResponse::Done,
            _ => ChangeResponse::TimedOut {
                after_ms: LEADER_TRANSFER_TIMEOUT.as_millis() as u64,
            },
        }
    }
}

pub fn change_response<T>(result: Result<T, ChangeError>) -> ChangeResponse {
    match result {
        Ok(_) => ChangeResponse::Done,
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
            ChangeResponse::NotLeader {
                leader: to.leader_id,
            }
        }
        // The membership change was only valid in the Raft term in which this server prepared it, and that term has
        // ended. Report `NotLeader`, so that the caller retries.
        Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => {
            ChangeResponse::NotLeader { leader: None }
        }
        Err(RaftError::APIError(error)) => ChangeResponse::Rejected {
            reason: describe::write(&error),
        },
        Err(RaftError::Fatal(error)) => ChangeResponse::Stopped {
            reason: error.to_string(),
        },
    }
}
