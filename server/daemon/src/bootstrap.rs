//! Cluster bootstrap: the first server creates the CAs, the join token and its own credentials.

use crate::cluster::serving_addresses;
use crate::directory::{Directory, DirectoryError, Identity};
use crate::token;
use trireme_identity::{
    AuthorityError, CertificateAuthority, Credential, Subject, signing_key_pem,
};

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Tls(#[from] trireme_client::TlsError),
}

/// Writes the CAs, keys, join token and certificates of a new cluster's first server to its data directory. The
/// identity file `server.json` is written last, so that an interrupted bootstrap starts over.
pub fn bootstrap(directory: &Directory, identity: &Identity) -> Result<(), BootstrapError> {
    let cluster = CertificateAuthority::generate("trireme-cluster-ca")?;
    let peer = CertificateAuthority::generate("trireme-peer-ca")?;
    write_ca(directory, "ca", &cluster)?;
    write_ca(directory, "peer-ca", &peer)?;
    directory.write("tls/service-account-key.pem", &signing_key_pem()?)?;
    let fingerprint = trireme_client::certificate_sha256(cluster.certificate_pem())?;
    directory.write("token", &token::generate(fingerprint).to_string())?;
    issue_server_certificates(directory, identity, &cluster, &peer)?;
    directory.write_identity(identity)?;
    Ok(())
}

/// Issues the serving and peer certificates of a server that holds the CA keys. Also called to renew them.
pub fn issue_server_certificates(
    directory: &Directory,
    identity: &Identity,
    cluster: &CertificateAuthority,
    peer: &CertificateAuthority,
) -> Result<(), BootstrapError> {
    let addresses = own_addresses(identity);
    let additional = directory
        .read(crate::endpoint::NAMES_FILE)?
        .unwrap_or_default();
    let names: Vec<_> = additional
        .lines()
        .map(str::to_owned)
        .chain(addresses.clone())
        .collect();
    directory.write_credential(
        "server",
        &cluster.issue(&Subject {
            common_name: format!("system:server:{}", identity.name),
            organization: Some("system:masters".to_owned()),
            addresses: serving_addresses(identity, &names),
        })?,
    )?;
    directory.write_credential(
        "peer",
        &peer.issue(&Subject {
            common_name: identity.name.clone(),
            organization: None,
            addresses,
        })?,
    )?;
    Ok(())
}

/// Returns the names and addresses that this server's certificates must cover: the server's name, and the host parts of
/// its API address and its Raft peer address.
pub fn own_addresses(identity: &Identity) -> Vec<String> {
    let mut addresses = vec![identity.name.clone()];
    for address in [&identity.api_address, &identity.peer_address] {
        let host = address
            .rsplit_once(':')
            .map_or(&**address, |(host, _)| host);
        addresses.push(host.trim_matches(['[', ']']).to_owned());
    }
    addresses.dedup();
    addresses
}

pub fn write_ca(
    directory: &Directory,
    name: &str,
    ca: &CertificateAuthority,
) -> Result<(), DirectoryError> {
    directory.write_credential(
        name,
        &Credential {
            certificate_pem: ca.certificate_pem().to_owned(),
            key_pem: ca.key_pem().to_owned(),
        },
    )
}
