//! Converts openraft's result of a membership change to the response that servers exchange.

use openraft::errors::{ClientWriteError, RaftError};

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
        Err(RaftError::APIError(error)) => ChangeResponse::Rejected {
            reason: describe::write(&error),
        },
        Err(RaftError::Fatal(error)) => ChangeResponse::Stopped {
            reason: error.to_string(),
        },
    }
}
