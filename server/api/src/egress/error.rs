//! The errors of the API server's outbound HTTP requests.

use std::io;
use std::path::PathBuf;

use http::StatusCode;
use http::header::InvalidHeaderValue;
use rustls_pki_types::InvalidDnsNameError;
use trireme_model::status::Status;

/// The reason that no HTTP connection to a server can be established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("caBundle: {0}")]
    CaBundleEncoding(base64::DecodeError),
    #[error("caBundle: {0}")]
    InvalidCaBundle(io::Error),
    #[error("SSL_CERT_FILE {}: {error}", path.display())]
    CertificateFile { path: PathBuf, error: io::Error },
    #[error("no caBundle is set and no system CA bundle is installed on this server")]
    NoCaBundle,
    /// No endpoint of the Service can be reached.
    #[error(transparent)]
    Service(#[from] Status),
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    /// The TCP connection or the TLS handshake failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    HttpHandshake(#[from] hyper::Error),
    #[error("the machine at that address has the certificate of {0:?}")]
    OtherNode(String),
    #[error("timed out")]
    Timeout,
    #[error("TLS handshake timed out")]
    TlsTimeout,
}

/// The reason that a request for a JSON document failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    InvalidUrl(#[from] http::uri::InvalidUri),
    #[error("path: {0}")]
    InvalidPath(http::uri::InvalidUri),
    #[error("the URL must use https and have a host")]
    NotHttps,
    #[error(transparent)]
    InvalidHost(#[from] InvalidHeaderValue),
    #[error(transparent)]
    Send(#[from] hyper::Error),
    #[error("the server responded with {0}")]
    Status(StatusCode),
    #[error("failed to read the response: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("the response is not valid JSON: {0}")]
    InvalidJson(serde_json::Error),
    #[error("context deadline exceeded")]
    DeadlineExceeded,
}
