//! Human-readable messages for tonic and openraft errors.
//!
//! The `Display` output of these errors embeds `Debug` output: a `tonic::Status` uses `Debug` for its source, and
//! openraft uses `Debug` for members and log IDs. Format these errors with this module before they reach a client or a
//! log.

use std::error::Error;
use std::fmt::Display;

use openraft::errors::{
    ChangeMembershipError, ClientWriteError, ForwardToLeader, InitializeError,
    LinearizableReadError, RaftError,
};

use crate::protocol::entry::Types;

/// Returns the message of a gRPC status, followed by each underlying cause whose text is not already part of the
/// message.
pub fn status(status: &tonic::Status) -> String {
    let mut text = match status.message() {
        "" => status.code().description().to_owned(),
        message => message.to_owned(),
    };
    for cause in std::iter::successors(status.source(), |&cause| cause.source()) {
        let cause = match cause.downcast_ref::<tonic::Status>() {
            Some(inner) => inner.message().to_owned(),
            None => cause.to_string(),
        };
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Returns a human-readable message for an openraft error. The `api` function formats the `APIError` variant, whose
/// type depends on which openraft method failed.
pub fn raft<E>(error: &RaftError<Types, E>, api: fn(&E) -> String) -> String {
    match error {
        RaftError::APIError(error) => api(error),
        RaftError::Fatal(fatal) => fatal.to_string(),
    }
}

/// Describes a failed proposal or membership change.
pub fn write(error: &ClientWriteError<Types>) -> String {
    match error {
        ClientWriteError::ForwardToLeader(to) => {
            format!("this server is not the leader; {}", leader(to))
        }
        ClientWriteError::LogEntryDiscarded(to) => format!(
            "the leader changed before the log entry was known to be committed; {}",
            leader(to)
        ),
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
            "another membership change is in progress; retry when it has finished".to_owned()
        }
        ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::UnsupportedMembershipTransition(change),
        ) => format!(
            "cannot change the members from {} to {} in one step",
            change.previous, change.proposed
        ),
        ClientWriteError::ChangeMembershipError(error) => error.to_string(),
        ClientWriteError::PreconditionFailed(error) => error.to_string(),
    }
}

/// Describes a failed linearizable read.
pub fn read(error: &LinearizableReadError<Types>) -> String {
    match error {
        LinearizableReadError::ForwardToLeader(to) => {
            format!("this server is not the leader; {}", leader(to))
        }
        LinearizableReadError::QuorumNotEnough(quorum) => format!(
            "the leader cannot reach a quorum (servers that responded: {})",
            list(&quorum.got)
        ),
    }
}

/// Describes a failure to initialize a cluster.
pub fn initialize(error: &InitializeError<Types>) -> String {
    match error {
        InitializeError::NotAllowed(_) => "this server is already initialized".to_owned(),
        InitializeError::NotInMembers(error) => {
            format!("server {} is not among the initial members", error.node_id)
        }
        InitializeError::InvalidMembership(error) => error.to_string(),
    }
}

/// Returns a comma-separated list, or `none` if there are no items.
pub fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match items.is_empty() {
        true => "none".to_owned(),
        false => items.join(", "),
    }
}

fn leader(to: &ForwardToLeader<Types>) -> String {
    match (&to.leader_node, to.leader_id) {
        (Some(member), _) => format!("the leader is server {member}"),
        (None, Some(id)) => format!("the leader is server {id}"),
        (None, None) => "no leader is known".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::errors::QuorumNotEnough;

    use super::*;
    use crate::protocol::entry::Membership;
    use crate::types::member::Member;

    fn member() -> Member {
        Member {
            name: "b".to_owned(),
            peer_address: "192.0.2.2:6444".to_owned(),
            api_address: "192.0.2.2:6443".to_owned(),
        }
    }

    /// Imitates hyper's keep-alive timeout error, which only hyper can construct.
    #[derive(Debug, thiserror::Error)]
    #[error("http2 error")]
    struct Http2(#[source] KeepAliveTimedOut);

    #[derive(Debug, thiserror::Error)]
    #[error("keep-alive timed out")]
    struct KeepAliveTimedOut;

    #[test]
    fn status_lists_each_cause_once_without_debug_output() {
        let error = tonic::Status::from_error(Box::new(Http2(KeepAliveTimedOut)));
        assert!(error.to_string().contains("KeepAliveTimedOut"));
        assert_eq!(status(&error), "http2 error: keep-alive timed out");
    }

    #[test]
    fn status_without_a_message_describes_its_code() {
        let error = tonic::Status::unavailable("");
        assert_eq!(status(&error), tonic::Code::Unavailable.description());
    }

    #[test]
    fn discarded_entry_names_the_leader_without_debug_output() {
        let error = ClientWriteError::LogEntryDiscarded(ForwardToLeader::new(2, member()));
        assert!(error.to_string().contains("Member { name"));
        let leader = member();
        assert_eq!(
            write(&error),
            format!(
                "the leader changed before the log entry was known to be committed; the leader is server {leader}"
            )
        );
    }

    #[test]
    fn quorum_loss_lists_the_servers_without_debug_output() {
        let members = BTreeMap::from([(2, member())]);
        let membership = Membership::new(vec![BTreeSet::from([2])], members).unwrap();
        let error = RaftError::APIError(LinearizableReadError::QuorumNotEnough(QuorumNotEnough {
            cluster: membership.to_string(),
            got: BTreeSet::from([1, 2]),
        }));
        assert!(error.to_string().contains("Member { name"));
        assert_eq!(
            raft(&error, read),
            "the leader cannot reach a quorum (servers that responded: 1, 2)"
        );
    }
}
