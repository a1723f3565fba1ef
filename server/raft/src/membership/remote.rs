//! Membership requests over the Raft port, for a witness. It has no credentials for the API.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use trireme_proto::raft::Payload;

use crate::protocol::describe;
use crate::protocol::message::{ChangeMessage, ChangeResponse, parse, payload};
use crate::transport::dial::Dial;
use crate::transport::link::{Links, Purpose};
use crate::types::error::MembershipError;
use crate::types::member::Member;
use crate::types::timing::Timing;

use super::changes::CHANGE_TIMEOUT;

/// A client for the Raft ports of a cluster's members.
pub struct RemoteMembership {
    links: Links,
    timing: Timing,
}

impl RemoteMembership {
    /// Creates a client. It must be called on a Tokio runtime.
    pub fn new(dial: Arc<dyn Dial>, timing: Timing) -> Self {
        Self {
            links: Links::new(dial, timing.clone()),
            timing,
        }
    }

    /// Returns the membership that a quorum confirms, or `None` if none of the `known` servers reaches one. If the servers
    /// disagree, because one was reverted to an old copy, returns the largest membership.
    pub fn confirmed_members<'a>(
        &'a self,
        known: &'a BTreeMap<u64, Member>,
    ) -> BoxFuture<'a, Option<BTreeMap<u64, Member>>> {
        Box::pin(async move {
            let queries = known.iter().map(|(id, member)| async {
                let mut client = self.links.get(*id, member, Purpose::Log).client();
                let query = client.members(Payload::default());
                let response = tokio::time::timeout(2 * self.timing.read(), query).await;
                parse::<BTreeMap<u64, Member>>(response.ok()?.ok()?.get_ref()).ok()
            });
            let responses = join_all(queries).await.into_iter().flatten();
            responses.max_by_key(BTreeMap::len)
        })
    }

    /// Asks the leader among `members` to add a server, and to promote it once it has caught up.
    pub fn add_voter<'a>(
        &'a self,
        members: &'a BTreeMap<u64, Member>,
        id: u64,
        member: Member,
    ) -> BoxFuture<'a, Result<(), MembershipError>> {
        Box::pin(async move {
            if !members.contains_key(&id) {
                let message = ChangeMessage::AddLearner { id, member };
                self.change(members, &message).await?;
            }
            self.change(members, &ChangeMessage::Promote { id }).await
        })
    }

    async fn change(
        &self,
        members: &BTreeMap<u64, Member>,
        message: &ChangeMessage,
    ) -> Result<(), MembershipError> {
        let mut failure = MembershipError::NoLeader;
        for (id, member) in members {
            let mut client = self.links.get(*id, member, Purpose::Log).client();
            let request = client.change(payload(message));
            let Ok(response) = tokio::time::timeout(CHANGE_TIMEOUT, request).await else {
                return Err(MembershipError::TimedOut(CHANGE_TIMEOUT.as_millis() as u64));
            };
            match response.and_then(|response| parse(response.get_ref())) {
                Ok(ChangeResponse::Done) => return Ok(()),
                Ok(ChangeResponse::NotLeader { .. }) => {}
                Ok(response) => return Err(MembershipError::Rejected(response.to_string())),
                Err(status) => failure = MembershipError::Rejected(describe::status(&status)),
            }
        }
        Err(failure)
    }
}
