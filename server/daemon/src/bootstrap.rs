//! Cluster bootstrap: the first server creates the CAs, the join token and its own credentials.

use crate::directory::{Directory, DirectoryError, Identity};
use crate::server_certificates::{IssueError, issue_server_certificates};
use crate::token;
use trireme_identity::{AuthorityError, CertificateAuthority, Credential, signing_key_pem};

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Certificates(#[from] IssueError),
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
