//! Cluster bootstrap: the first server creates the CAs, the join token and its own credentials.

use crate::security::server_certificates::{IssueError, issue_server_certificates};
use crate::security::token;
use crate::storage::directory::{Directory, DirectoryError, Identity};
use trireme_identity::{
    AuthorityError, CertificateAuthority, Credential, signing_key_pem, subject_common_name,
};

/// The common name of every generated cluster CA begins with this.
pub const GENERATED_CA_NAME: &str = "trireme-cluster-ca";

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
    #[error(
        "cannot use the CA in {directory}: {cause}. Nothing was changed; correct or remove its files"
    )]
    ProvidedCa { directory: String, cause: String },
}

/// Writes the CAs, keys, join token and certificates of a new cluster's first server to its data directory. The
/// identity file `server.json` is written last, so that an interrupted bootstrap starts over.
pub fn bootstrap(directory: &Directory, identity: &Identity) -> Result<(), BootstrapError> {
    let cluster = match provided_ca(directory)? {
        Some(provided) => provided,
        None => {
            let generated = CertificateAuthority::generate(GENERATED_CA_NAME)?;
            write_ca(directory, "ca", &generated)?;
            generated
        }
    };
    let peer = CertificateAuthority::generate("trireme-peer-ca")?;
    write_ca(directory, "peer-ca", &peer)?;
    directory.write("tls/service-account-key.pem", &signing_key_pem()?)?;
    let fingerprint = trireme_client::certificate_sha256(cluster.certificate_pem())?;
    directory.write("token", &token::generate(fingerprint).to_string())?;
    issue_server_certificates(directory, identity, &cluster, &peer)?;
    directory.write_identity(identity)?;
    Ok(())
}

/// Returns the cluster CA that an operator has placed in `tls/`, if any.
pub fn provided_ca(directory: &Directory) -> Result<Option<CertificateAuthority>, BootstrapError> {
    let invalid = |cause: String| BootstrapError::ProvidedCa {
        directory: directory.path("tls").display().to_string(),
        cause,
    };
    // An earlier cluster or attempt has left this CA, whose revocations the new cluster would not know.
    let name = directory
        .read("tls/ca.pem")?
        .map(|pem| subject_common_name(&pem));
    let is_generated = matches!(&name, Some(Ok(name)) if name.starts_with(GENERATED_CA_NAME));
    let has_key = directory.path("tls/ca-key.pem").exists();
    if is_generated && (!has_key || directory.path("tls/peer-ca.pem").exists()) {
        return Ok(None);
    }

    let Some(credential) = directory.credential("ca")? else {
        return match name.is_some() || has_key {
            true => Err(invalid(
                "ca.pem and ca-key.pem are both required".to_owned(),
            )),
            false => Ok(None),
        };
    };
    let provided = CertificateAuthority::provided(&credential);
    Ok(Some(provided.map_err(|error| invalid(error.to_string()))?))
}

pub fn write_ca(
    directory: &Directory,
    name: &str,
    ca: &CertificateAuthority,
) -> Result<(), DirectoryError> {
    directory.replace_credential(
        name,
        &Credential {
            certificate_pem: ca.certificate_pem().to_owned(),
            key_pem: ca.key_pem().to_owned(),
        },
    )
}
