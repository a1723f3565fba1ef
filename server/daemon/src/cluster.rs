//! The `trireme.v1.Cluster` gRPC service: joining, Raft membership, certificate renewal, CA rotation, backups and
//! server health.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tonic::{Request, Response, Status};
use trireme_api::Permission;
use trireme_client::JoinToken;
use trireme_identity::{
    CertificateAuthority, Credential, OptionalClientAuth, RenewalProof, Subject,
};
use trireme_proto::v1::cluster_server::Cluster;
use trireme_proto::v1::{
    AddServerReply, AddServerRequest, AuthorityReply, AuthorityRequest, BackupRequest, JoinReply,
    JoinRequest, RemoveServerReply, RemoveServerRequest, RenewReply, RenewRequest,
    RotateSecretsReply, RotateSecretsRequest, SecretsReply, SecretsRequest, SetAuthorityReply,
    SetAuthorityRequest, StatusReply, StatusRequest, join_request,
};
use trireme_raft::{Member, Replica};

use crate::backup;
use crate::credentials::Credentials;
use crate::directory::{Directory, Identity as ServerIdentity, TOKEN_PUBLISHED};
use crate::membership::MembershipChanges;
use crate::peers::Peers;
use crate::secrets::{ENCRYPTION_CLUSTER_VERSION, Keyring, root};
use crate::server_certificates::serving_addresses;
use crate::status::{LocalStatus, StatusCollector};
use crate::token::{self as tokens, TokenRejection, TokenScope};
use crate::{dual_stack_cidr, renewal};

/// A witness cannot renew its certificate, so the certificate lasts as long as a peer CA does.
const WITNESS_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);

/// The implementation of the `trireme.v1.Cluster` gRPC service. It holds the cluster settings and keys that are given
/// to joining machines.
pub struct ClusterService {
    pub directory: Directory,
    pub identity: ServerIdentity,
    pub replica: Arc<Replica>,
    pub changes: Arc<MembershipChanges>,
    pub credentials: Arc<Credentials>,
    pub client_auth: Arc<OptionalClientAuth>,
    pub keyring: Arc<Keyring>,
    pub service_account_key_pem: String,
    pub peers: Peers,
    pub local_status: LocalStatus,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let request = request.into_inner();
        let token: JoinToken = request
            .token
            .parse()
            .map_err(|error| Status::unauthenticated(format!("{error}")))?;
        self.replica
            .read_barrier()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;

        let restrictions =
            tokens::find_restrictions(&self.replica, &token, self.identity.restored_revision)
                .map_err(|error| Status::internal(error.to_string()))?;
        if restrictions.is_none() && self.awaits_publication(&token) {
            return Err(Status::unavailable(
                "the cluster is still starting and has not published its join token yet; try again",
            ));
        }

        let for_server = request.role() == join_request::Role::Server;
        let scope = restrictions.as_ref().map(|restrictions| restrictions.scope);
        restrictions
            .ok_or(TokenRejection::Unknown)
            .and_then(|restrictions| restrictions.allow(for_server, Timestamp::now()))
            .map_err(|rejection| Status::unauthenticated(rejection.to_string()))?;
        check_name(&request.name)?;
        if let Some(address) = request
            .addresses
            .iter()
            .find_map(|address| address.parse().ok())
        {
            dual_stack_cidr::check_address(&self.identity.cluster_cidr, address, for_server)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
        }

        let ca = self.credentials.ca();
        let peer_ca = &self.credentials.peer_ca;
        let sign = |ca: &CertificateAuthority, pem: &str, subject: &Subject| {
            ca.sign(pem, subject).map_err(|error| {
                Status::invalid_argument(format!("invalid certificate request: {error}"))
            })
        };
        let mut reply = JoinReply {
            ca_pem: ca.certificate_pem().to_owned(),
            servers: self.changes.servers(),
            service_cidr: self.identity.service_cidr.clone(),
            cluster_cidr: self.identity.cluster_cidr.clone(),
            ipv6: self.identity.ipv6.clone(),
            cluster_domain: self.identity.cluster_domain.clone(),
            cluster_dns: self.identity.cluster_dns.clone(),
            ..JoinReply::default()
        };
        match request.role() {
            join_request::Role::Node => {
                self.check_node_name_available(&request)?;
                let subject = Subject {
                    common_name: format!("system:node:{}", request.name),
                    organization: Some("system:nodes".to_owned()),
                    addresses: addresses(&request),
                };
                reply.certificate_pem = sign(&ca, &request.certificate_request_pem, &subject)?;
            }
            join_request::Role::Server if scope == Some(TokenScope::Witnesses) => {
                self.check_witness_can_join(&request)?;
                let peer = Subject {
                    common_name: request.name.clone(),
                    organization: None,
                    addresses: addresses(&request),
                };
                let ca =
                    CertificateAuthority::from_pem(peer_ca.certificate_pem(), peer_ca.key_pem());
                let ca = ca.map_err(|error| Status::internal(error.to_string()))?;
                let ca = ca.with_lifetime(WITNESS_CERTIFICATE_LIFETIME);
                reply.peer_certificate_pem =
                    sign(&ca, &request.peer_certificate_request_pem, &peer)?;
                reply.peer_ca_pem = peer_ca.certificate_pem().to_owned();
                reply.server_id = trireme_raft::repair::new_server_id();
            }
            join_request::Role::Server => {
                let subject = Subject {
                    common_name: format!("system:server:{}", request.name),
                    organization: Some("system:masters".to_owned()),
                    addresses: serving_addresses(&self.identity, &addresses(&request)),
                };
                reply.certificate_pem = sign(&ca, &request.certificate_request_pem, &subject)?;
                let peer = Subject {
                    common_name: request.name.clone(),
                    organization: None,
                    addresses: addresses(&request),
                };
                reply.peer_certificate_pem =
                    sign(peer_ca, &request.peer_certificate_request_pem, &peer)?;
                reply.peer_ca_pem = peer_ca.certificate_pem().to_owned();
                reply.ca_key_pem = ca.key_pem().to_owned();
                reply.peer_ca_key_pem = peer_ca.key_pem().to_owned();
                reply.service_account_key_pem = self.service_account_key_pem.clone();
                let secrets_key = self.directory.read(root::FILE);
                let secrets_key =
                    secrets_key.map_err(|error| Status::internal(error.to_string()))?;
                reply.secrets_key = secrets_key.unwrap_or_default();
                // A server whose data was wiped must rejoin under a new ID, because it has lost the record of its Raft
                // votes.
                reply.server_id = trireme_raft::repair::new_server_id();
            }
            join_request::Role::Unspecified => {
                return Err(Status::invalid_argument(
                    "invalid join request: the role must be SERVER or NODE",
                ));
            }
        }

        tracing::info!(
            name = request.name,
            role = request.role().as_str_name(),
            "joined"
        );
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
        let servers = self.changes.remove(request.into_inner().id).await?;
        Ok(Response::new(RemoveServerReply { servers }))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        let request = request.into_inner();
        let proof = RenewalProof {
            certificate_pem: request.certificate_pem,
            request_pem: request.certificate_request_pem,
            signature: request.signature.into(),
        };
        let certificate_pem = renewal::renew(
            &self.replica,
            &self.credentials.ca(),
            &self.client_auth,
            &proof,
        )
        .await?;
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
        let done = self.credentials.rotate_ca(&next);
        done.map_err(|error| Status::internal(format!("{error:#}")))?;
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
        let root = self.keyring.root(without_key);
        let parts = backup::send(self.replica.clone(), self.identity.clone(), root);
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
            local: &self.local_status,
            replica: &self.replica,
            peers: &self.peers,
        };
        let only_this_server = request.into_inner().only_this_server;
        Ok(Response::new(collector.collect(only_this_server).await))
    }
}

impl ClusterService {
    /// Returns true if `token` is the join token in this server's data directory and the leader has not published that
    /// token to the cluster yet.
    fn awaits_publication(&self, token: &JoinToken) -> bool {
        let local = self.directory.read("token").ok().flatten();
        let published = self.directory.read(TOKEN_PUBLISHED).ok().flatten();
        published.is_none() && local.and_then(|local| local.parse().ok()).as_ref() == Some(token)
    }

    /// Rejects a witness that could read Secrets in its store, or that would take the place of another member.
    fn check_witness_can_join(&self, request: &JoinRequest) -> Result<(), Status> {
        let is_encrypted = self.replica.cluster_version() >= ENCRYPTION_CLUSTER_VERSION
            && self.keyring.encryption_status()?.outdated == 0;
        if !is_encrypted {
            return Err(Status::unavailable(
                "a witness can join only when all Secrets are encrypted; see `trireme secrets status`",
            ));
        }

        let name = &request.name;
        let members = self.replica.status().members;
        let is_same_witness = |member: &Member| {
            let address = member.peer_address.parse::<SocketAddr>();
            member.is_witness()
                && address
                    .is_ok_and(|address| request.addresses.contains(&address.ip().to_string()))
        };
        match members
            .values()
            .find(|member| member.name == *name && !is_same_witness(member))
        {
            Some(member) => Err(Status::already_exists(format!(
                "a server named {name} exists at {}; choose another name, or remove it first with `trireme member \
                 remove {name}`",
                member.peer_address
            ))),
            None => Ok(()),
        }
    }

    /// Rejects a join if a Ready node has the same name as the joining machine but a different address. In all other
    /// cases the joining machine takes over any existing Node object of that name, so that a reinstalled machine can
    /// rejoin.
    fn check_node_name_available(&self, request: &JoinRequest) -> Result<(), Status> {
        let node = renewal::node(&self.replica, &request.name)?.unwrap_or_default();
        let entry = |list: &str, kind: &str, field: &str| {
            let all = node["status"][list].as_array()?;
            let found = all.iter().find(|entry| entry["type"] == kind)?;
            found[field].as_str().map(str::to_owned)
        };
        let is_ready = entry("conditions", "Ready", "status").as_deref() == Some("True");
        match entry("addresses", "InternalIP", "address") {
            Some(address) if is_ready && !request.addresses.contains(&address) => {
                let name = &request.name;
                Err(Status::already_exists(format!(
                    "a node named {name} is running at {address}; choose another --name, or stop that node first"
                )))
            }
            _ => Ok(()),
        }
    }
}

fn addresses(request: &JoinRequest) -> Vec<String> {
    let mut addresses = request.addresses.clone();
    addresses.push(request.name.clone());
    addresses
}

/// Checks that `name` is a DNS-1123 subdomain, because it is used in certificate subjects and object names.
fn check_name(name: &str) -> Result<(), Status> {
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
