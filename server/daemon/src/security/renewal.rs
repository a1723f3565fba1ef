//! Server side of node certificate renewal: issues a new certificate to a node that proves that it holds the private
//! key of its current certificate.

use std::time::SystemTime;

use rustls::{CertificateError, Error as TlsError};
use tonic::Status;
use trireme_api::revocation::NODE_USER_PREFIX;
use trireme_client::NodeClaim;
use trireme_identity::{
    CertificateAuthority, CertificateId, OptionalClientAuth, ProofError, RenewalProof,
};
use trireme_model::kinds;
use trireme_raft::Replica;

use crate::security::access::node_names::{self, ReservedNames};
use crate::security::access::records::{self, RecordError};
use crate::security::credentials::Credentials;

/// Verifies a node's proof, and issues a new certificate. A certificate that has expired or is not valid yet can be
/// renewed as long as the node's Node object exists.
///
/// The code `PermissionDenied` tells the node that its Node was deleted.
pub async fn renew(
    replica: &Replica,
    credentials: &Credentials,
    proof: &RenewalProof,
    claim: NodeClaim,
) -> Result<String, Status> {
    let id = CertificateId::of_pem(&proof.certificate_pem);
    let id = id.ok_or_else(|| Status::unauthenticated("the certificate cannot be parsed"))?;
    let checked = proof.check(&OptionalClientAuth::new(credentials.trust.clone()));
    let (subject, validity) = checked.map_err(|error| match error {
        ProofError::Foreign(TlsError::InvalidCertificate(CertificateError::Revoked)) => {
            Status::permission_denied("the certificate has been revoked, or its Node was deleted")
        }
        other => Status::unauthenticated(other.to_string()),
    })?;
    let is_node = subject.organization.as_deref() == Some(trireme_api::NODES);
    let name = subject.common_name.strip_prefix(NODE_USER_PREFIX);
    let Some(name) = name.filter(|_| is_node) else {
        return Err(Status::permission_denied(format!(
            "cannot renew a node certificate for {:?}, which is not a node identity",
            subject.common_name
        )));
    };

    if !node_exists(replica, name).await? {
        return Err(match validity.contains(SystemTime::now()) {
            true => Status::failed_precondition(format!("Node {name:?} is not registered")),
            false => Status::permission_denied(format!(
                "the certificate has expired or is not valid yet, and Node {name:?} no longer exists"
            )),
        });
    }
    if let Some(password) = &claim.password {
        node_names::enroll(replica, name, password, id.epoch).await?;
    }

    let previous_address = || subject.addresses.iter().find_map(|name| name.parse().ok());
    let address = claim.address.or_else(previous_address);
    let next = reserved_names(replica, credentials)?.subject(name, address);
    // The epoch stays, so that a server that has not seen a revocation yet issues a certificate that is revoked too.
    let ca = CertificateAuthority::clone(&credentials.ca()).with_epoch(id.epoch);
    tracing::info!(name, "renewed a node's certificate");
    ca.sign(&proof.request_pem, &next)
        .map_err(|error| Status::invalid_argument(format!("invalid certificate request: {error}")))
}

pub fn reserved_names(
    replica: &Replica,
    credentials: &Credentials,
) -> Result<ReservedNames, RecordError> {
    ReservedNames::read(replica, &credentials.identity, credentials.serving_names())
}

/// Needs a quorum only to confirm that the Node is missing.
async fn node_exists(replica: &Replica, name: &str) -> Result<bool, RecordError> {
    let key = kinds::NODE.key("", name);
    if replica.get(key.as_bytes())?.is_none() {
        records::catch_up(replica).await?;
    }
    Ok(replica.get(key.as_bytes())?.is_some())
}
