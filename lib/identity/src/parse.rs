//! Reads certificates and keys from PEM.

use ring::digest::{SHA256, digest};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::certificate::X509Certificate;

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("certificate operation failed: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("{what} is not valid PEM: {cause}")]
    Pem { what: &'static str, cause: String },
    #[error(
        "cannot issue a certificate for {address:?}: it is neither an IP address nor a DNS name"
    )]
    Address { address: String },
    #[error("cannot issue a certificate for the unsupported key usage {0:?}")]
    Usage(String),
    #[error(
        "the private key is encrypted or has an unsupported type: use an unencrypted RSA key of 2048 to 4096 bits, or an \
         ECDSA key on P-256 or P-384"
    )]
    KeyType,
    #[error("invalid certificate: {0}")]
    Tls(#[from] rustls::Error),
}

pub fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, AuthorityError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|cause| AuthorityError::Pem {
            what: "the certificate",
            cause: describe_pem_error(&cause),
        })
}

/// Describes a PEM error without the bytes that its own message lists, which may be part of a private key.
fn describe_pem_error(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => {
            "it is truncated: an END line is missing".to_owned()
        }
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line is malformed".to_owned(),
        other => other.to_string(),
    }
}

/// Parses the first certificate in `pem` and passes it to `read`.
pub(crate) fn with_first_certificate<T>(
    pem: &str,
    read: impl FnOnce(&X509Certificate<'_>) -> T,
) -> Result<T, AuthorityError> {
    let unreadable = |cause: String| AuthorityError::Pem {
        what: "the certificate",
        cause,
    };
    let all = certificates(pem)?;
    let first = all
        .first()
        .ok_or_else(|| unreadable("no certificate found".to_owned()))?;
    let parsed = x509_parser::parse_x509_certificate(first);
    let (_, parsed) = parsed.map_err(|error| unreadable(error.to_string()))?;
    Ok(read(&parsed))
}

/// Returns the common name of a certificate: the user or server that it identifies.
pub fn subject_common_name(pem: &str) -> Result<String, AuthorityError> {
    with_first_certificate(pem, |certificate| {
        let mut names = certificate.subject().iter_common_name();
        let name = names.next().and_then(|name| name.as_str().ok());
        name.unwrap_or_default().to_owned()
    })
}

pub fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, AuthorityError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|cause| AuthorityError::Pem {
        what: "the private key",
        cause: describe_pem_error(&cause),
    })
}

/// Returns the hexadecimal SHA-256 hash of a secret, which identifies the secret without revealing it.
pub fn fingerprint(secret: &[u8]) -> String {
    let hash = digest(&SHA256, secret);
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}
