//! Server side of node certificate renewal: issues a new certificate to a node that proves that it holds the private
//! key of its current certificate.

use std::time::SystemTime;

use serde_json::Value;
use tonic::Status;
use trireme_identity::{CertificateAuthority, OptionalClientAuth, RenewalProof};
use trireme_model::kinds;
use trireme_raft::Replica;
use trireme_state::RangeRequest;

const NODE_USER_PREFIX: &str = "system:node:";

/// Verifies a node's proof that it holds the private key of its current certificate, and issues a new certificate. A
/// certificate that has expired or is not valid yet can be renewed as long as the node's Node object exists.
pub async fn renew(
    replica: &Replica,
    ca: &CertificateAuthority,
    client_auth: &OptionalClientAuth,
    proof: &RenewalProof,
) -> Result<String, Status> {
    let (subject, validity) = proof
        .check(client_auth)
        .map_err(|error| Status::unauthenticated(error.to_string()))?;
    let name = subject
        .common_name
        .strip_prefix(NODE_USER_PREFIX)
        .ok_or_else(|| {
            Status::permission_denied(format!(
                "cannot renew a node certificate for {:?}, which is not a node identity",
                subject.common_name
            ))
        })?;
    if !validity.contains(SystemTime::now()) && !node_exists(replica, name).await? {
        return Err(Status::permission_denied(format!(
            "the certificate has expired or is not valid yet, and Node {name:?} no longer exists: stop the node \
             agent, run `trireme leave`, which keeps volume data, and join again with a new token"
        )));
    }
    tracing::info!(name, "renewed a node's certificate");
    ca.sign(&proof.request_pem, &subject)
        .map_err(|error| Status::invalid_argument(format!("invalid certificate request: {error}")))
}

async fn node_exists(replica: &Replica, name: &str) -> Result<bool, Status> {
    let barrier = replica.read_barrier().await;
    barrier.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(node(replica, name)?.is_some())
}

/// Reads a Node from the local replica.
pub fn node(replica: &Replica, name: &str) -> Result<Option<Value>, Status> {
    let found = replica.range(&RangeRequest {
        start: kinds::NODE.key("", name).into_bytes().into(),
        limit: 1,
        ..RangeRequest::default()
    });
    let found = found.map_err(|error| Status::internal(error.to_string()))?;
    let node = found
        .kvs
        .first()
        .map(|kv| serde_json::from_slice(&kv.value));
    node.transpose().map_err(|error| {
        Status::internal(format!(
            "the stored Node {name:?} is not valid JSON: {error}"
        ))
    })
}
