//! TLS client configuration that verifies a server against a `caBundle`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::ClientConfig;

use super::error::ConnectError;

/// Paths of the system CA bundle, used when `caBundle` is empty.
const SYSTEM_CA_PATHS: [&str; 2] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

/// Returns a TLS configuration that trusts the certificates in `bundle` (base64-encoded PEM) and any certificate that
/// one of them has signed.
pub(crate) fn config(bundle: &str) -> Result<ClientConfig, ConnectError> {
    let pem = STANDARD
        .decode(bundle)
        .map_err(ConnectError::CaBundleEncoding)?;
    let pem = match pem.trim_ascii().is_empty() {
        false => pem,
        true => system_ca_bundle()?,
    };
    let mut config =
        trireme_external_client::trusting(&pem).map_err(ConnectError::InvalidCaBundle)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

fn system_ca_bundle() -> Result<Vec<u8>, ConnectError> {
    if let Some(path) = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()) {
        return std::fs::read(&path).map_err(|error| ConnectError::CertificateFile {
            path: path.into(),
            error,
        });
    }
    let mut found = SYSTEM_CA_PATHS
        .iter()
        .filter_map(|path| std::fs::read(path).ok());
    found.next().ok_or(ConnectError::NoCaBundle)
}
