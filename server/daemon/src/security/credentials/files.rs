//! Reads and checks the certificates and keys in a server's data directory.

use std::net::IpAddr;

use anyhow::{Context, Result, anyhow, ensure};
use trireme_identity::{
    CertificateAuthority, Credential, IntegrityError, Subject, certificates, check_ca_bundle,
    check_private_key,
};

use crate::storage::directory::{Directory, next_key_file};

pub const SERVICE_ACCOUNT_KEY: &str = "tls/service-account-key.pem";
const ADVICE: &str =
    "from another server of this cluster, or restore a backup if there is no other server";

/// Loads the certificate and key of a CA, which every server must have.
pub fn required(directory: &Directory, name: &str) -> Result<Credential> {
    ensure!(
        !directory.is_witness(),
        "{} belongs to a witness, which must not have any CA key; use another server",
        directory.root().display()
    );
    let certificate_file = format!("tls/{name}.pem");
    let key_file = format!("tls/{name}-key.pem");
    let certificate_pem = read_irreplaceable(directory, &certificate_file, check_ca_bundle)?;
    if let Ok(Some(key_pem)) = directory.read(&next_key_file(name)) {
        let interrupted = Credential {
            certificate_pem: certificate_pem.clone(),
            key_pem,
        };
        if interrupted.check_key().is_ok() {
            return Ok(interrupted);
        }
    }

    let credential = Credential {
        certificate_pem,
        key_pem: read_irreplaceable(directory, &key_file, check_private_key)?,
    };
    credential.check_key().map_err(|_| {
        anyhow!(
            "{} is not the key of {}; copy both files {ADVICE}",
            directory.path(&key_file).display(),
            directory.path(&certificate_file).display()
        )
    })?;
    Ok(credential)
}

/// Loads a CA, and completes its replacement if that was interrupted.
pub(super) fn load_ca(directory: &Directory, name: &str) -> Result<CertificateAuthority> {
    let credential = required(directory, name)?;
    directory.finish_replacement(name)?;

    let ca = CertificateAuthority::from_pem(&credential.certificate_pem, &credential.key_pem);
    ca.map_err(|error| damaged(directory, &format!("tls/{name}.pem"), &error))
}

/// Returns the value for [`Identity::key_digest`](crate::Identity::key_digest).
pub fn key_digest(directory: &Directory) -> Result<String> {
    let key_pem = read_irreplaceable(directory, SERVICE_ACCOUNT_KEY, check_private_key)?;
    Ok(digest_of(&key_pem))
}

/// Returns the digest of a service account key, which does not depend on its line endings.
pub fn digest_of(key_pem: &str) -> String {
    crate::security::service_account_keys::cluster_id(&key_pem.replace("\r\n", "\n"))
}

/// Reads a file that all servers share and that none of them can create again.
fn read_irreplaceable(
    directory: &Directory,
    file: &str,
    check: fn(&str) -> Result<(), IntegrityError>,
) -> Result<String> {
    let text = directory.read(file);
    let text = text.map_err(|error| damaged(directory, file, &error))?;
    let path = directory.path(file);
    let text = text.with_context(|| format!("{} is missing; copy it {ADVICE}", path.display()))?;
    check(&text).map_err(|error| damaged(directory, file, &error))?;
    Ok(text)
}

fn damaged(directory: &Directory, file: &str, cause: &dyn std::error::Error) -> anyhow::Error {
    let path = directory.path(file);
    anyhow!("{} is damaged ({cause}); copy it {ADVICE}", path.display())
}

/// Loads a leaf certificate and its key, or returns `None` if either is missing. Fails unless they are intact, and `ca`
/// issued the certificate for `subject`.
pub(super) fn load_leaf(
    directory: &Directory,
    name: &str,
    ca: &CertificateAuthority,
    subject: &Subject,
) -> Result<Option<Credential>> {
    let Some(credential) = directory.credential(name)? else {
        return Ok(None);
    };
    ca.check_issued(&credential)?;

    let chain = certificates(&credential.certificate_pem)?;
    let stored = chain.first().and_then(|leaf| Subject::of(leaf));
    ensure!(
        stored.is_some_and(|stored| covers(&stored, subject)),
        "the certificate was issued for another name or address"
    );
    Ok(Some(credential))
}

/// Returns true if `stored` has the name of `required`, and all of its addresses.
fn covers(stored: &Subject, required: &Subject) -> bool {
    let is_covered = |address: &String| match address.parse::<IpAddr>() {
        Ok(ip) => stored.addresses.contains(&ip.to_string()),
        Err(_) => stored.addresses.contains(address),
    };
    stored.common_name == required.common_name && required.addresses.iter().all(is_covered)
}
