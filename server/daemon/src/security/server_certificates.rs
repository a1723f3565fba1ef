//! A server's serving and peer certificates, and the names and addresses that they cover.

use trireme_identity::{AuthorityError, CertificateAuthority, Subject};
use trireme_model::cidr::IpRange;

use crate::network::endpoint::NAMES_FILE;
use crate::storage::directory::{Directory, DirectoryError, Identity};

pub const SERVER_USER_PREFIX: &str = "system:server:";

/// The reason that a server's certificates could not be issued or stored.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// Issues the serving and peer certificates of a server that holds the CA keys. Also called to renew them.
pub fn issue_server_certificates(
    directory: &Directory,
    identity: &Identity,
    cluster: &CertificateAuthority,
    peer: &CertificateAuthority,
) -> Result<(), IssueError> {
    let additional = directory.read(NAMES_FILE)?.unwrap_or_default();
    let additional: Vec<_> = additional.lines().map(str::to_owned).collect();
    let server = cluster.issue(&server_subject(identity, &additional))?;
    directory.write_credential("server", &server)?;
    directory.write_credential("peer", &peer.issue(&peer_subject(identity))?)?;
    Ok(())
}

/// Returns the subject of the serving certificate, which also covers the `additional` names and addresses.
pub fn server_subject(identity: &Identity, additional: &[String]) -> Subject {
    let names = [additional, &own_addresses(identity)].concat();
    Subject {
        common_name: format!("{SERVER_USER_PREFIX}{}", identity.name),
        organization: Some("system:masters".to_owned()),
        addresses: serving_addresses(identity, &names),
    }
}

/// Returns the subject of the certificate for Raft traffic.
pub fn peer_subject(identity: &Identity) -> Subject {
    Subject {
        common_name: identity.name.clone(),
        organization: None,
        addresses: own_addresses(identity),
    }
}

/// Returns the names and addresses that this server's certificates must cover: the server's name, and the host parts of
/// its API address and its Raft peer address.
pub fn own_addresses(identity: &Identity) -> Vec<String> {
    let mut addresses = vec![identity.name.clone()];
    let api_address = (!identity.is_witness()).then_some(&identity.api_address);
    for address in api_address.into_iter().chain([&identity.peer_address]) {
        let host = address
            .rsplit_once(':')
            .map_or(&**address, |(host, _)| host);
        addresses.push(host.trim_matches(['[', ']']).to_owned());
    }
    addresses.dedup();
    addresses
}

/// Returns the DNS names and IP addresses for an API server's serving certificate.
pub fn serving_addresses(identity: &Identity, local: &[String]) -> Vec<String> {
    let mut names = vec![
        "localhost".to_owned(),
        "127.0.0.1".to_owned(),
        "kubernetes".to_owned(),
        "kubernetes.default".to_owned(),
        "kubernetes.default.svc".to_owned(),
        format!("kubernetes.default.svc.{}", identity.cluster_domain),
    ];
    names.extend(first_address(&identity.service_cidr));
    names.extend(local.iter().cloned());
    names.sort();
    names.dedup();
    names
}

/// Returns the cluster IP of the `kubernetes` Service: the first address of the primary Service CIDR.
fn first_address(cidr: &str) -> Option<String> {
    let primary: IpRange = cidr.split(',').next()?.parse().ok()?;
    Some(primary.at(1).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_service_gets_first_address_of_primary_cidr() {
        assert_eq!(first_address("10.43.0.0/16").as_deref(), Some("10.43.0.1"));
        assert_eq!(
            first_address("fd43::/112,10.43.0.0/16").as_deref(),
            Some("fd43::1")
        );
        assert_eq!(first_address("nonsense"), None);
    }
}
