//! Sessions, which run reads and writes on behalf of a user.

use std::sync::Arc;

use trireme_proto_etcd::{self as pb, Operation, Request};
use trireme_state::etcd::{self, Error, Store};

use crate::Result;
use crate::limits::MAX_REQUEST_BYTES;
use crate::message::RpcResponse;
use crate::server::Server;

/// A read that exceeds this cost, which is about 1,000 keys, starts again on a blocking thread.
const MAX_INLINE_READ_COST: u64 = 4 << 20;

/// A server, and the user on whose behalf it runs requests.
#[derive(Clone)]
pub struct Session {
    pub server: Arc<Server>,
    /// The etcd user whose permissions apply. `None` for the server's own requests, which are always authorized.
    pub user: Option<String>,
}

impl Session {
    /// Returns the session for the server's own requests, such as lease expiry.
    pub fn internal(server: Arc<Server>) -> Session {
        Session { server, user: None }
    }

    /// Validates and runs a request: a read on the local replica, and a write through the Raft log.
    pub async fn execute(&self, request: Request) -> Result<RpcResponse> {
        let server = &self.server;
        let operation_count = etcd::validate(&request)?;

        if request.is_read_only() {
            if !is_serializable(&request) {
                server.read_barrier().await?;
            }
            return read_locally(server, self.command(request)).await;
        }

        if request.encoded_len() > MAX_REQUEST_BYTES {
            return Err(Error::REQUEST_TOO_LARGE);
        }
        let slots = server.limits.admit_write(&request, operation_count).await?;
        server.writes.submit(self.command(request), slots).await
    }

    /// Returns an error if authentication is enabled and the user does not have the root role.
    pub fn require_root(&self) -> Result<()> {
        match &self.user {
            Some(user) => self.server.read(|store| store.require_root(user)),
            None => Ok(()),
        }
    }

    fn command(&self, request: Request) -> pb::Command {
        pb::Command {
            user: self.user.clone(),
            member: self.server.replica.id(),
            quota_bytes: self.server.config.quota_bytes,
            request: Some(request),
        }
    }
}

/// Runs a read-only command on the current thread, or on a blocking thread if it turns out to be expensive.
async fn read_locally(server: &Arc<Server>, command: pb::Command) -> Result<RpcResponse> {
    let read = move |store: &mut Store| {
        Ok(RpcResponse {
            body: store.execute(&command)?.into(),
            revision: store.state.revision,
        })
    };

    match server.read_with_cost_limit(MAX_INLINE_READ_COST, &read) {
        Err(error) if error == Error::TOO_EXPENSIVE => {
            let reader = server.clone();
            server.limits.run_blocking(move || reader.read(read)).await
        }
        result => result,
    }
}

/// Returns true if the client accepts a stale result, so that the read needs no read barrier.
fn is_serializable(request: &Request) -> bool {
    match request {
        Request::Range(range) => range.serializable,
        Request::Txn(txn) => {
            let has_operations = txn.any(|_| true);
            has_operations && !txn.any(|operation| !is_serializable_range(operation))
        }
        _ => false,
    }
}

fn is_serializable_range(operation: &Operation) -> bool {
    matches!(operation, Operation::RequestRange(range) if range.serializable)
}
