//! Converts gRPC errors to openraft's RPC errors.

use openraft::errors::{NetworkError, RPCError, Unreachable};
use tonic::{Code, Status};

use crate::protocol::describe;
use crate::protocol::entry::Types;
use crate::transport::link::not_sent;

pub type RpcError = RPCError<Types>;

/// Converts the status of a failed RPC. openraft backs off only if the error reports the peer as unreachable.
pub fn rpc_error(status: Status) -> RpcError {
    if not_sent(&status) || status.code() == Code::ResourceExhausted {
        RPCError::Unreachable(Unreachable::from_string(describe::status(&status)))
    } else {
        RPCError::Network(NetworkError::from_string(describe::status(&status)))
    }
}
