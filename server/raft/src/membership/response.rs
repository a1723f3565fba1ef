//! Converts openraft's result of a membership change to the response that servers exchange.

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use crate::protocol::describe;
use crate::protocol::entry::Types;
use crate::protocol::message::ChangeResponse;

type ChangeError = RaftError<Types, ClientWriteError<Types>>;

/// Returns the response for the result of one of openraft's membership changes.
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
        // A new leader can change the membership only after it has committed an entry of its own term, so the caller must
        // retry.
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::UncommittedLeaderLog(_),
        ))) => ChangeResponse::NotLeader { leader: None },
        Err(RaftError::APIError(error)) => ChangeResponse::Rejected {
            reason: describe::write(&error),
        },
        Err(RaftError::Fatal(error)) => ChangeResponse::Stopped {
            reason: error.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::UncommittedLeaderLog;
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::protocol::entry::LogId;

    #[test]
    fn a_change_is_retried_until_a_new_leader_has_committed_an_entry() {
        let uncommitted = UncommittedLeaderLog {
            committed: None,
            leader_log_id: LogId::new(CommittedLeaderId::new(4), 13),
        };
        let error = ClientWriteError::ChangeMembershipError(uncommitted.into());
        let response = change_response::<()>(Err(RaftError::APIError(error)));
        assert!(
            matches!(response, ChangeResponse::NotLeader { .. }),
            "{response}"
        );
    }
}
