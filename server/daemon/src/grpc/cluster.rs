//! The `trireme.v1.Cluster` gRPC service: joining, Raft membership, certificate renewal, CA rotation, backups and
//! server health.

mod join;

use std::sync::Arc;

use tonic::{Request, Response, Status};
use trireme_api::Permission;
use trireme_client::NodeClaim;
use trireme_identity::{Credential, RenewalProof};
use trireme_proto::v1::cluster_server::Cluster;
use trireme_proto::v1::{
    AddServerReply, AddServerRequest, AuthorityReply, AuthorityRequest, BackupRequest, JoinReply,
    JoinRequest, RemoveServerReply, RemoveServerRequest, RenewReply, RenewRequest,
    RotateSecretsReply, RotateSecretsRequest, SecretsReply, SecretsRequest, SetAuthorityReply,
    SetAuthorityRequest, StatusReply, StatusRequest,
};
use trireme_raft::Replica;

use crate::backup;
use crate::cluster::membership::MembershipChanges;
use crate::cluster::peers::Peers;
use crate::cluster::status::{LocalStatus, StatusCollector};
use crate::rotation::Rotator;
use crate::security::access::members;
use crate::security::credentials::Credentials;
use crate::security::renewal;
use crate::security::secrets::Keyring;
use crate::security::token::{self, TokenIndex};
use crate::storage::directory::{Directory, Identity as ServerIdentity};

/// The implementation of the `trireme.v1.Cluster` gRPC service. It holds the cluster settings and keys that are given
/// to joining machines.
pub struct ClusterService {
    pub directory: Directory,
    pub identity: ServerIdentity,
    pub replica: Arc<Replica>,
    pub changes: Arc<MembershipChanges>,
    pub credentials: Arc<Credentials>,
    pub rotator: Arc<Rotator>,
    pub tokens: Arc<TokenIndex>,
    pub keyring: Arc<Keyring>,
    pub peers: Peers,
    pub local_status: LocalStatus,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let claim = NodeClaim::of(request.metadata());
        let reply = self.admit(request.into_inner(), claim).await?;
        Ok(Response::new(reply))
    }

    async fn add_server(
        &self,
        request: Request<AddServerRequest>,
    ) -> Result<Response<AddServerReply>, Status> {
        Permission::AddServer.require(&request).await?;
        let Some(server) = request.into_inner().server else {
            return Err(Status::invalid_argument("the server field is required"));
        };
        let servers = self.changes.add(server).await?;
        Ok(Response::new(AddServerReply { servers }))
    }

    async fn remove_server(
        &self,
        request: Request<RemoveServerRequest>,
    ) -> Result<Response<RemoveServerReply>, Status> {
        Permission::RemoveServer.require(&request).await?;
        // The leader revokes the peer certificate of a recorded member once it is gone.
        members::reconcile(&self.replica, &self.rotator.cluster).await?;
        let servers = self.changes.remove(request.into_inner().id).await?;
        Ok(Response::new(RemoveServerReply { servers }))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        let claim = NodeClaim::of(request.metadata());
        let request = request.into_inner();
        let proof = RenewalProof {
            certificate_pem: request.certificate_pem,
            request_pem: request.certificate_request_pem,
            signature: request.signature.into(),
        };
        let certificate_pem =
            renewal::renew(&self.replica, &self.credentials, &proof, claim).await?;
        Ok(Response::new(RenewReply { certificate_pem }))
    }

    async fn authority(
        &self,
        _: Request<AuthorityRequest>,
    ) -> Result<Response<AuthorityReply>, Status> {
        let ca_pem = self.credentials.ca().certificate_pem().to_owned();
        Ok(Response::new(AuthorityReply { ca_pem }))
    }

    async fn set_authority(
        &self,
        request: Request<SetAuthorityRequest>,
    ) -> Result<Response<SetAuthorityReply>, Status> {
        Permission::RotateCa.require(&request).await?;
        let SetAuthorityRequest { ca_pem, ca_key_pem } = request.into_inner();
        let next = Credential {
            certificate_pem: ca_pem,
            key_pem: ca_key_pem,
        };
        let internal = |error| Status::internal(format!("{error:#}"));
        self.rotator.forget_cluster_ca().await?;
        if next.key_pem != self.credentials.ca().key_pem() {
            let revoking = token::revoke_by_scope(&self.rotator.client, &self.replica, |_| true);
            revoking.await.map_err(internal)?;
        }
        self.credentials.rotate_ca(&next).map_err(internal)?;
        Ok(Response::new(SetAuthorityReply {}))
    }

    type BackupStream = backup::BackupStream;

    async fn backup(
        &self,
        request: Request<BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        Permission::Backup.require(&request).await?;
        let without_key = request.into_inner().without_key;
        let barrier = self.replica.read_barrier().await;
        barrier.map_err(|error| Status::unavailable(error.to_string()))?;
        let keys = backup::KeySource {
            keyring: self.keyring.clone(),
            without_key,
        };
        let parts = backup::send(self.replica.clone(), self.identity.clone(), keys);
        Ok(Response::new(parts))
    }

    async fn secrets(
        &self,
        request: Request<SecretsRequest>,
    ) -> Result<Response<SecretsReply>, Status> {
        Permission::EncryptionStatus.require(&request).await?;
        let barrier = self.replica.read_barrier().await;
        barrier.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(self.keyring.encryption_status()?))
    }

    async fn rotate_secrets(
        &self,
        request: Request<RotateSecretsRequest>,
    ) -> Result<Response<RotateSecretsReply>, Status> {
        Permission::RotateEncryptionKey.require(&request).await?;
        self.keyring.rotate().await?;
        Ok(Response::new(RotateSecretsReply {}))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusReply>, Status> {
        Permission::ServerStatus.require(&request).await?;
        let collector = StatusCollector {
            replica: &self.replica,
            peers: &self.peers,
        };
        let own = self.local_status.of(&self.replica);
        let servers = match request.into_inner().only_this_server {
            true => vec![own],
            false => collector.collect(own).await,
        };
        Ok(Response::new(StatusReply {
            servers,
            answered_by: self.replica.id(),
        }))
    }
}

/// Checks that `name` is a DNS-1123 subdomain, because it is used in certificate subjects and object names.
pub fn check_name(name: &str) -> Result<(), Status> {
    let valid = !name.is_empty()
        && name.len() <= 63
        && name.bytes().all(|byte| {
            byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte)
        })
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.ends_with(|last: char| last.is_ascii_alphanumeric());
    if valid {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "name {name:?} must be at most 63 lower case letters, digits, '-' or '.', and begin and end with a letter or digit"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_dns_names() {
        assert!(check_name("node-1.rack").is_ok());
        for invalid in ["", "-a", "a-", "A", "a b", "a/b", &"a".repeat(64)] {
            assert!(check_name(invalid).is_err(), "{invalid}");
        }
    }
}
