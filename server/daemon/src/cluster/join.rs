//! Joins an additional server to a cluster: exchanges the join token for credentials.

use trireme_client::{JoinToken, tcp_dialer};
use trireme_proto::v1::{JoinReply, JoinRequest, Server, join_request};

use crate::replication::member_record::from_proto;
use crate::replication::repair::save_members;
use crate::security::access::revocation_list;
use crate::security::server_certificates::own_addresses;
use crate::storage::directory::{Directory, DirectoryError, Identity};
use trireme_identity::{AuthorityError, CertificateId, Credential, certificate_request};

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Client(#[from] trireme_client::Error),
    #[error(
        "a witness needs a token from `trireme token create --for witness`. This token gives access to the CA keys: \
         remove it from this machine"
    )]
    WitnessWithServerToken,
    #[error("the join token is valid only for a witness; start this server with --witness")]
    ServerWithWitnessToken,
}

impl JoinError {
    /// Returns true if retrying may help: the cluster was unreachable or had no leader.
    pub fn is_transient(&self) -> bool {
        match self {
            JoinError::Client(trireme_client::Error::Protocol { code, .. }) => {
                *code == tonic::Code::Unavailable
            }
            JoinError::Client(trireme_client::Error::Lost { .. }) => true,
            JoinError::Client(error) => error.is_transient(),
            _ => false,
        }
    }
}

/// Exchanges the join token for this server's certificates and the cluster's keys, and writes them to the data
/// directory. The identity file `server.json` is written last, after everything else is in place.
pub async fn join(
    directory: &Directory,
    mut identity: Identity,
    servers: &[String],
    token: &JoinToken,
) -> Result<Identity, JoinError> {
    let (key_pem, request_pem) = certificate_request()?;
    let (peer_key_pem, peer_request_pem) = certificate_request()?;
    let reply = trireme_client::join(
        servers.to_vec(),
        token,
        JoinRequest {
            token: token.to_string(),
            role: join_request::Role::Server.into(),
            name: identity.name.clone(),
            addresses: own_addresses(&identity),
            certificate_request_pem: request_pem,
            peer_certificate_request_pem: peer_request_pem,
        },
        tcp_dialer(),
    )
    .await?;

    let peer_id = CertificateId::of_pem(&reply.peer_certificate_pem);
    identity.peer_epoch = peer_id.map_or(0, |id| id.epoch);
    directory.remove(revocation_list::PEER_FILE)?;

    match (identity.is_witness(), reply.ca_key_pem.is_empty()) {
        (true, true) => return save_witness(directory, identity, reply, peer_key_pem),
        (true, false) => return Err(JoinError::WitnessWithServerToken),
        (false, true) => return Err(JoinError::ServerWithWitnessToken),
        (false, false) => {}
    }

    let pairs = [
        ("ca", reply.ca_pem, reply.ca_key_pem),
        ("peer-ca", reply.peer_ca_pem, reply.peer_ca_key_pem),
        ("server", reply.certificate_pem, key_pem),
        ("peer", reply.peer_certificate_pem, peer_key_pem),
    ];
    for (name, certificate_pem, key_pem) in pairs {
        directory.write_credential(
            name,
            &Credential {
                certificate_pem,
                key_pem,
            },
        )?;
    }

    directory.write(
        "tls/service-account-key.pem",
        &reply.service_account_key_pem,
    )?;
    if !reply.secrets_key.is_empty() {
        directory.write(crate::security::secrets::root::FILE, &reply.secrets_key)?;
    }

    directory.write("token", &token.to_string())?;
    identity.id = reply.server_id;
    identity.service_cidr = reply.service_cidr;
    identity.cluster_cidr = reply.cluster_cidr;
    identity.ipv6 = reply.ipv6;
    identity.cluster_domain = reply.cluster_domain;
    identity.cluster_dns = reply.cluster_dns;
    identity.others = addresses(&reply.servers, servers);
    directory.write_identity(&identity)?;
    Ok(identity)
}

/// Writes the files of a witness, which receives no keys.
fn save_witness(
    directory: &Directory,
    mut identity: Identity,
    reply: JoinReply,
    key_pem: String,
) -> Result<Identity, JoinError> {
    let credential = Credential {
        certificate_pem: reply.peer_certificate_pem,
        key_pem,
    };
    directory.write("tls/peer-ca.pem", &reply.peer_ca_pem)?;
    directory.write_credential("peer", &credential)?;

    identity.id = reply.server_id;
    directory.write_identity(&identity)?;
    save_members(
        directory,
        &reply.servers.into_iter().map(from_proto).collect(),
    )?;
    Ok(identity)
}

/// Returns the API addresses of the cluster members, followed by any configured addresses that are not among them.
fn addresses(members: &[Server], configured: &[String]) -> Vec<String> {
    let mut all: Vec<String> = members
        .iter()
        .map(|server| server.api_address.clone())
        .collect();
    for address in configured {
        if !all.contains(address) {
            all.push(address.clone());
        }
    }
    all
}
