//! TLS configuration of listeners and upstream clusters. This crate only stores these settings. The proxy's I/O layer
//! uses them to create the TLS sessions.

use std::sync::Arc;

use super::matcher::StringMatcher;

/// The source of a certificate, private key or CA bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretSource {
    /// Embedded in the configuration.
    Inline(Arc<[u8]>),
    /// The path of a file.
    File(Arc<str>),
    /// A secret name for the secret discovery service (SDS), such as `default`, `ROOTCA` or `kubernetes://NAME`.
    Sds(Arc<str>),
}

/// How a peer certificate is verified.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ValidationContext {
    /// The CA bundle. If there is no bundle and `system_roots` is true, the peer certificate is verified against the
    /// system trust roots. If there is no bundle and `system_roots` is false, any certificate is accepted.
    pub trusted_ca: Option<SecretSource>,
    /// Whether to trust the system's root CAs.
    pub system_roots: bool,
    /// Subject alternative names, one of which must match. An empty list allows any.
    pub subject_alt_names: Vec<StringMatcher>,
    /// Hex-encoded SHA-256 certificate hashes, one of which must match unless the public key's hash does.
    pub certificate_hashes: Vec<Arc<str>>,
    /// Base64-encoded SHA-256 hashes of public keys. If both lists of hashes are empty, any certificate is allowed.
    pub public_key_hashes: Vec<Arc<str>>,
    /// Certificate revocation lists. A CA bundle from SDS brings its own.
    pub revocation_lists: Option<SecretSource>,
}

/// TLS settings for downstream connections.
#[derive(Clone, Debug, PartialEq)]
pub struct DownstreamTls {
    /// Pairs of certificate chain and private key. With SDS, both elements of a pair have the same secret name.
    pub certificates: Vec<(SecretSource, SecretSource)>,
    /// How client certificates are verified. `None` does not request a client certificate.
    pub validation: Option<ValidationContext>,
    /// Whether a client without a certificate is rejected.
    pub require_client_certificate: bool,
    /// ALPN protocols, in order of preference.
    pub alpn: Vec<Arc<str>>,
    /// Minimum TLS version: 12 for TLS 1.2, or 13 for TLS 1.3. `None` uses the TLS library's default.
    pub min_version: Option<u8>,
    /// Maximum TLS version: 12 for TLS 1.2, or 13 for TLS 1.3. `None` uses the TLS library's default.
    pub max_version: Option<u8>,
    /// Cipher suites by their OpenSSL names. An empty list uses the TLS library's defaults.
    pub cipher_suites: Vec<Arc<str>>,
}

/// TLS settings for connections to a cluster's endpoints.
#[derive(Clone, Debug, PartialEq)]
pub struct UpstreamTls {
    /// The SNI to send, if any.
    pub sni: Option<Arc<str>>,
    /// Whether the request's `:authority` is sent as the SNI instead of the `sni` field.
    pub auto_sni: bool,
    /// Whether the server certificate must have a SAN that matches the SNI or `:authority`.
    pub auto_san_validation: bool,
    /// The client certificate chain and private key.
    pub certificate: Option<(SecretSource, SecretSource)>,
    /// How the server certificate is verified. `None` accepts any certificate.
    pub validation: Option<ValidationContext>,
    /// ALPN protocols, in order of preference.
    pub alpn: Vec<Arc<str>>,
    /// Minimum TLS version: 12 for TLS 1.2, or 13 for TLS 1.3. `None` uses the TLS library's default.
    pub min_version: Option<u8>,
    /// Maximum TLS version: 12 for TLS 1.2, or 13 for TLS 1.3. `None` uses the TLS library's default.
    pub max_version: Option<u8>,
}
