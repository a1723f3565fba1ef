//! The requests that servers and witnesses send to each other on the Raft port, beside Raft's own.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tonic::{Code, Status};
use trireme_model::daemon::{Maintenance, MaintenanceHandler, RebootStep};
use trireme_raft::Replica;

use crate::network::endpoint::StableEndpoint;

/// How long a server waits for a peer's response to a ping. It covers a TLS handshake between distant sites.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of other queries. It exceeds that of a ping, so that a server can report a peer that does not respond.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_millis(1300);
/// Requests are padded beyond a jumbo frame, so that a link that drops large packets counts as broken.
const MIN_REQUEST_BYTES: usize = 10 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub enum Query {
    Ping,
    /// Returns the IDs of the members whose Raft port the server cannot reach.
    UnreachableMembers,
    Process(Maintenance),
}

/// Makes a replica respond to queries.
pub fn serve(replica: &Arc<Replica>, handler: MaintenanceHandler, endpoint: StableEndpoint) {
    let weak = Arc::downgrade(replica);
    replica.set_query_handler(Box::new(move |request| {
        let replica = weak.upgrade();
        let endpoint = endpoint.clone();
        Box::pin(async move {
            let replica = replica.ok_or_else(|| Status::unavailable("the server is stopping"))?;
            let query = serde_json::from_slice(&request);
            let response = match query.map_err(|error| Status::unimplemented(error.to_string()))? {
                Query::Ping => Value::Null,
                Query::UnreachableMembers => {
                    Vec::from_iter(unreachable_members(&replica).await).into()
                }
                Query::Process(request) => serve_process(handler, &endpoint, request).await?,
            };
            Ok(Bytes::from(response.to_string()))
        })
    }));
}

async fn serve_process(
    handler: MaintenanceHandler,
    endpoint: &StableEndpoint,
    request: Maintenance,
) -> Result<Value, Status> {
    // The leader repeats the order until the reboot has begun.
    if matches!(&request, Maintenance::Order(order) if order.step == RebootStep::Reboot)
        && !endpoint.release_virtual_ip()
    {
        return Ok(Value::Null);
    }
    let serving = tokio::task::spawn_blocking(move || handler(request));
    let result = serving.await.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| Status::internal(error.to_string()))
}

/// Sends a query to a member, which can be this server.
pub async fn send<T: DeserializeOwned>(
    replica: &Replica,
    id: u64,
    query: &Query,
) -> Result<T, Status> {
    send_within(replica, id, query, QUERY_TIMEOUT).await
}

pub(crate) async fn send_within<T: DeserializeOwned>(
    replica: &Replica,
    id: u64,
    query: &Query,
    timeout: Duration,
) -> Result<T, Status> {
    let invalid = |error: serde_json::Error| Status::internal(error.to_string());
    let mut request = serde_json::to_vec(query).map_err(invalid)?;
    request.resize(request.len().max(MIN_REQUEST_BYTES), b' ');
    let response = tokio::time::timeout(timeout, replica.query(id, request.into())).await;
    let response = response.map_err(|_| Status::deadline_exceeded("timed out"))??;
    serde_json::from_slice(&response).map_err(invalid)
}

async fn unreachable_members(replica: &Replica) -> BTreeSet<u64> {
    let members = replica.status().members.into_keys();
    let pings = members.map(async |id| {
        let error = send_within::<Value>(replica, id, &Query::Ping, PING_TIMEOUT)
            .await
            .err();
        // Release 0.3.0 and earlier respond that they lack the call.
        error
            .filter(|error| error.code() != Code::Unimplemented)
            .map(|_| id)
    });
    join_all(pings).await.into_iter().flatten().collect()
}
