//! The server side of joining: checks the token, and issues the credentials of a node, a witness or a server.

use std::net::SocketAddr;

use jiff::Timestamp;
use tonic::Status;
use trireme_api::annotate_audit_event;
use trireme_client::{JoinToken, NodeClaim};
use trireme_identity::{CertificateAuthority, Subject};
use trireme_proto::v1::{JoinReply, JoinRequest, join_request::Role};
use trireme_raft::Member;
use trireme_state::WITNESS_CLUSTER_VERSION;

use super::{ClusterService, check_name};
use crate::network::dual_stack_cidr;
use crate::security::access::node_names::{self, Claim};
use crate::security::access::{members, records};
use crate::security::secrets::root;
use crate::security::server_certificates::{SERVER_USER_PREFIX, serving_addresses};
use crate::security::token::{FoundToken, TokenRejection, TokenScope};
use crate::security::{renewal, service_account_keys};
use crate::storage::directory::TOKEN_PUBLISHED;
use crate::{rotation, witness};

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

fn sign(ca: &CertificateAuthority, request_pem: &str, subject: &Subject) -> Result<String, Status> {
    let signed = ca.sign(request_pem, subject);
    signed
        .map_err(|error| Status::invalid_argument(format!("invalid certificate request: {error}")))
}

fn addresses(request: &JoinRequest) -> Vec<String> {
    let mut addresses = request.addresses.clone();
    addresses.push(request.name.clone());
    addresses
}

impl ClusterService {
    pub(super) async fn admit(
        &self,
        request: JoinRequest,
        claim: NodeClaim,
    ) -> Result<JoinReply, Status> {
        let for_server = request.role() == Role::Server;
        let token = self.authenticate(&request.token, for_server).await?;
        annotate_audit_event("trireme.io/join-token", &token.name);
        check_name(&request.name)?;
        let role = match (request.role(), token.restrictions.scope) {
            (Role::Node, _) => "node",
            (Role::Server, TokenScope::Witnesses) => "witness",
            (Role::Server, _) => "server",
            (Role::Unspecified, _) => {
                return Err(Status::invalid_argument(
                    "invalid join request: the role must be SERVER or NODE",
                ));
            }
        };
        annotate_audit_event("trireme.io/join-machine", &request.name);
        annotate_audit_event("trireme.io/join-role", role);

        let mut addresses = request.addresses.iter();
        let address = addresses.find_map(|address| address.parse().ok());
        if let Some(address) = address {
            dual_stack_cidr::check_address(&self.identity.cluster_cidr, address, for_server)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
        }

        let reply = match for_server {
            true => self.admit_member(&request, &token).await?,
            false => {
                let claim = NodeClaim { address, ..claim };
                self.admit_node(&request, &claim, &token).await?
            }
        };
        tracing::info!(name = request.name, role, token = token.name, "joined");
        Ok(reply)
    }

    async fn authenticate(&self, token: &str, for_server: bool) -> Result<FoundToken, Status> {
        let token: JoinToken = token
            .parse()
            .map_err(|error| Status::unauthenticated(format!("{error}")))?;
        records::catch_up(&self.replica).await?;

        let found = self.tokens.find(&token, self.identity.restored_revision);
        let Some(found) = found.map_err(internal)? else {
            let local = self.directory.read("token").ok().flatten();
            let is_local = local.and_then(|local| local.parse().ok()).as_ref() == Some(&token);
            return Err(match is_local && self.is_starting() {
                true => Status::unavailable(
                    "the cluster is still starting and has not published its join token yet; try again",
                ),
                false => Status::unauthenticated(TokenRejection::Unknown.to_string()),
            });
        };
        let allowed = found.restrictions.allow(for_server, Timestamp::now());
        allowed.map_err(|rejection| Status::unauthenticated(rejection.to_string()))?;
        Ok(found)
    }

    /// Returns true if this server has created or restored the cluster, and has not published the first token yet.
    fn is_starting(&self) -> bool {
        self.identity.bootstrap
            && !self.directory.path(TOKEN_PUBLISHED).exists()
            && self.replica.status().members.len() == 1
    }

    /// Returns the fields that every machine receives.
    fn settings(&self) -> JoinReply {
        JoinReply {
            ca_pem: self.credentials.ca().certificate_pem().to_owned(),
            servers: self.changes.servers(),
            service_cidr: self.identity.service_cidr.clone(),
            cluster_cidr: self.identity.cluster_cidr.clone(),
            ipv6: self.identity.ipv6.clone(),
            cluster_domain: self.identity.cluster_domain.clone(),
            cluster_dns: self.identity.cluster_dns.clone(),
            ..JoinReply::default()
        }
    }

    async fn admit_node(
        &self,
        request: &JoinRequest,
        claim: &NodeClaim,
        token: &FoundToken,
    ) -> Result<JoinReply, Status> {
        let name = &request.name;
        let password = claim.password.as_deref();
        let restored_revision = self.identity.restored_revision;
        if claim.is_returning
            && !node_names::is_bound_to(&self.replica, name, password, restored_revision)?
        {
            return Err(Status::failed_precondition(
                "this cluster does not know the machine: stop the agent, run `trireme leave`, and start it again",
            ));
        }

        let reserved = renewal::reserved_names(&self.replica, &self.credentials)?;
        let subject = reserved.subject(name, claim.address);
        let ca = CertificateAuthority::clone(&self.credentials.ca());
        // An invalid request must not take the name.
        sign(&ca, &request.certificate_request_pem, &subject)?;

        let epoch = match records::is_supported(&self.replica) {
            true => self.bind_node_name(name, claim, token).await?,
            false => self.check_node_is_not_running(request).map(|()| 0)?,
        };
        let ca = ca.with_epoch(epoch);
        Ok(JoinReply {
            certificate_pem: sign(&ca, &request.certificate_request_pem, &subject)?,
            ..self.settings()
        })
    }

    /// Returns the epoch of the node's certificate.
    async fn bind_node_name(
        &self,
        name: &str,
        claim: &NodeClaim,
        token: &FoundToken,
    ) -> Result<u64, Status> {
        let replica = &self.replica;
        node_names::release_restored(replica, name, self.identity.restored_revision).await?;
        match node_names::claim(replica, name, claim.password.as_deref(), &token.name).await? {
            Claim::Granted { epoch } => Ok(epoch),
            Claim::Taken => Err(Status::already_exists(format!(
                "a node named {name} exists, and this machine does not have its password. Choose another --name; or, if \
                 this machine was reinstalled or has left, run `kubectl delete node {name}` first"
            ))),
        }
    }

    /// Rejects a join if a Ready node has the same name but another address. This is all that a cluster can check before
    /// its upgrade from release 0.3.0 is finalized.
    fn check_node_is_not_running(&self, request: &JoinRequest) -> Result<(), Status> {
        let name = &request.name;
        let node = crate::storage::stored::get(&self.replica, trireme_model::kinds::NODE, "", name);
        let node = node.unwrap_or_default();
        let entry = |list: &str, kind: &str, field: &str| {
            let all = node["status"][list].as_array()?;
            let found = all.iter().find(|entry| entry["type"] == kind)?;
            found[field].as_str().map(str::to_owned)
        };
        let is_ready = entry("conditions", "Ready", "status").as_deref() == Some("True");
        match entry("addresses", "InternalIP", "address") {
            Some(address) if is_ready && !request.addresses.contains(&address) => {
                Err(Status::already_exists(format!(
                    "a node named {name} is running at {address}; choose another --name, or stop that node first"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Admits a server or a witness.
    async fn admit_member(
        &self,
        request: &JoinRequest,
        token: &FoundToken,
    ) -> Result<JoinReply, Status> {
        let is_witness = token.restrictions.scope == TokenScope::Witnesses;
        if is_witness {
            self.check_witness_can_join(request)?;
        }
        // The new server would not know which tokens come from the backup.
        if self.identity.restored && self.is_starting() {
            return Err(Status::unavailable(
                "the cluster is still revoking the tokens of its backup; try again",
            ));
        }

        let replica = &self.replica;
        let cluster = &self.rotator.cluster;
        members::reconcile(replica, cluster).await?;
        let epoch = members::peer_epoch(replica, cluster, &request.name)?;
        if records::is_supported(replica) {
            let key = format!("{}{}", members::TOKENS, request.name);
            records::ensure(replica, key, token.name.clone()).await?;
        }
        // A credential that the rotation is to end could otherwise create a token, and obtain the next keys with it.
        if rotation::is_in_progress(replica, cluster)? {
            return Err(Status::failed_precondition(
                "no server or witness can join during a key rotation: run `trireme certificates rotate --finish`, and \
                 create a new token",
            ));
        }

        let peer_ca = CertificateAuthority::clone(&self.credentials.peer_ca()).with_epoch(epoch);
        let peer_ca = match is_witness {
            true => peer_ca.with_lifetime(witness::CERTIFICATE_LIFETIME),
            false => peer_ca,
        };
        let peer = Subject {
            common_name: request.name.clone(),
            organization: None,
            addresses: addresses(request),
        };
        let reply = JoinReply {
            peer_certificate_pem: sign(&peer_ca, &request.peer_certificate_request_pem, &peer)?,
            peer_ca_pem: peer_ca.certificate_pem().to_owned(),
            // A server whose data was wiped needs a new ID, because it has lost the record of its Raft votes.
            server_id: trireme_raft::repair::new_server_id(),
            ..self.settings()
        };
        match is_witness {
            true => Ok(reply),
            false => self.with_server_keys(request, reply),
        }
    }

    fn with_server_keys(
        &self,
        request: &JoinRequest,
        reply: JoinReply,
    ) -> Result<JoinReply, Status> {
        let ca = self.credentials.ca();
        let subject = Subject {
            common_name: format!("{SERVER_USER_PREFIX}{}", request.name),
            organization: Some(trireme_api::MASTERS.to_owned()),
            addresses: serving_addresses(&self.identity, &addresses(request)),
        };
        let secrets_key = self.directory.read(root::FILE).map_err(internal)?;
        Ok(JoinReply {
            certificate_pem: sign(&ca, &request.certificate_request_pem, &subject)?,
            ca_key_pem: ca.key_pem().to_owned(),
            peer_ca_key_pem: self.credentials.peer_ca().key_pem().to_owned(),
            service_account_key_pem: service_account_keys::read(&self.directory)
                .map_err(internal)?,
            secrets_key: secrets_key.unwrap_or_default(),
            ..reply
        })
    }

    /// Rejects a witness that a server could not use, that could read Secrets in its store, or that would take the place of
    /// another member.
    fn check_witness_can_join(&self, request: &JoinRequest) -> Result<(), Status> {
        let version = self.replica.cluster_version();
        if version < WITNESS_CLUSTER_VERSION {
            return Err(Status::unavailable(format!(
                "a witness needs cluster version {WITNESS_CLUSTER_VERSION}, but the cluster has version {version}: upgrade \
                 all servers and finalize the upgrade; `trireme status` shows what blocks that"
            )));
        }
        if self.keyring.encryption_status()?.outdated > 0 {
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
}
