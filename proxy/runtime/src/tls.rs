//! TLS and mTLS for downstream and upstream connections. Builds rustls (with ring) configurations from xDS TLS contexts
//! and secrets.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore,
    ServerConfig, SignatureScheme,
};
use thiserror::Error;
use trireme_proxy_core::config::{
    DownstreamTls, SecretSource, StringMatch, StringMatcher, UpstreamTls, ValidationContext,
};

use crate::peer_cert;

/// Maximum size of a certificate or key file.
const MAX_SECRET_BYTES: u64 = 1024 * 1024;

/// The reason that a TLS configuration cannot be built.
#[derive(Debug, Error)]
pub enum TlsError {
    /// The secret has not been received over SDS.
    #[error("secret {0} has not been received over SDS")]
    Absent(Arc<str>),
    /// A file could not be read.
    #[error("failed to read {file}: {error}")]
    File {
        /// Path of the file.
        file: Arc<str>,
        /// The I/O error.
        error: io::Error,
    },
    /// A secret's certificate or key is missing or invalid.
    #[error("{0}")]
    Secret(String),
    /// rustls rejected the configuration.
    #[error("TLS: {0}")]
    Rustls(#[from] rustls::Error),
}

/// A secret received over SDS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Secret {
    /// PEM-encoded certificate chain.
    pub certificate_chain: Arc<[u8]>,
    /// PEM-encoded private key.
    pub private_key: Arc<[u8]>,
    /// PEM-encoded CA bundle.
    pub trusted_ca: Arc<[u8]>,
}

/// Secrets by name.
pub type Secrets = BTreeMap<Arc<str>, Arc<Secret>>;

#[derive(Clone, Copy)]
enum Part {
    Chain,
    Key,
    TrustedCa,
}

fn load(source: &SecretSource, part: Part, secrets: &Secrets) -> Result<Arc<[u8]>, TlsError> {
    match source {
        SecretSource::Inline(bytes) => Ok(bytes.clone()),
        SecretSource::File(path) => {
            let fail = |error| TlsError::File {
                file: path.clone(),
                error,
            };
            let length = std::fs::metadata(&**path).map_err(fail)?.len();
            if length > MAX_SECRET_BYTES {
                return Err(TlsError::Secret(format!(
                    "{path} is larger than {MAX_SECRET_BYTES} bytes"
                )));
            }
            Ok(std::fs::read(&**path).map_err(fail)?.into())
        }
        SecretSource::Sds(name) => {
            let secret = secrets
                .get(name)
                .ok_or_else(|| TlsError::Absent(name.clone()))?;
            Ok(match part {
                Part::Chain => secret.certificate_chain.clone(),
                Part::Key => secret.private_key.clone(),
                Part::TrustedCa => secret.trusted_ca.clone(),
            })
        }
    }
}

pub(crate) fn chain(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) => Err(TlsError::Secret(
            "the secret contains no certificate".into(),
        )),
        Err(error) => Err(TlsError::Secret(format!(
            "failed to parse the certificate: {error}"
        ))),
    }
}

pub(crate) fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|error| TlsError::Secret(format!("failed to parse the private key: {error}")))
}

fn roots(pem: &[u8]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in chain(pem)? {
        store.add(certificate)?;
    }
    Ok(Arc::new(store))
}

/// ALPN protocol that mesh proxies offer to each other.
pub const MESH_PROTOCOL: &str = "istio";

/// Paths at which Linux distributions install the system CA bundle.
const SYSTEM_ROOTS: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

fn trust_roots(
    context: &ValidationContext,
    secrets: &Secrets,
) -> Result<Option<Arc<RootCertStore>>, TlsError> {
    if let Some(source) = &context.trusted_ca {
        return roots(&load(source, Part::TrustedCa, secrets)?).map(Some);
    }
    if !context.system_roots {
        return Ok(None);
    }
    let found = SYSTEM_ROOTS
        .iter()
        .find_map(|path| std::fs::read(path).ok());
    let pem = found.ok_or_else(|| TlsError::Secret("no system CA bundle is installed".into()))?;
    roots(&pem).map(Some)
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn versions(min: Option<u8>, max: Option<u8>) -> Vec<&'static rustls::SupportedProtocolVersion> {
    let mut versions = Vec::with_capacity(2);
    if max != Some(12) {
        versions.push(&rustls::version::TLS13);
    }
    if min != Some(13) {
        versions.push(&rustls::version::TLS12);
    }
    versions
}

fn alpn(names: &[Arc<str>]) -> Vec<Vec<u8>> {
    names.iter().map(|name| name.as_bytes().to_vec()).collect()
}

/// The TLS termination settings of a filter chain.
#[derive(Debug)]
pub struct ServerTls {
    /// The rustls server configuration.
    pub config: Arc<ServerConfig>,
    /// URI SANs of the proxy's own certificate.
    pub uris: Vec<String>,
}

/// The TLS 1.2 cipher suites, each with the OpenSSL name by which the configuration refers to it. TLS 1.3 suites are
/// not configurable.
const SUITES: [(&str, CipherSuite); 6] = [
    (
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "ECDHE-RSA-AES256-GCM-SHA384",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "ECDHE-RSA-AES128-GCM-SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "ECDHE-RSA-CHACHA20-POLY1305",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// Returns a rustls crypto provider whose TLS 1.2 cipher suites are restricted to those in `names`. An entry may list
/// several suites in Envoy's `[A|B]` syntax. Unknown names are ignored. An empty list enables the default suites.
fn provider_with_suites(names: &[Arc<str>]) -> Arc<CryptoProvider> {
    if names.is_empty() {
        return provider();
    }
    let mut provider = rustls::crypto::ring::default_provider();
    let is_enabled = |suite: CipherSuite| {
        let mut all = names.iter().flat_map(|name| {
            let name = name.trim_start_matches('[').trim_end_matches(']');
            name.split('|')
        });
        let known = SUITES.iter().find(|(_, known)| *known == suite);
        known.is_none_or(|(known, _)| all.any(|name| name == *known))
    };
    provider
        .cipher_suites
        .retain(|suite| is_enabled(suite.suite()));
    Arc::new(provider)
}

/// Builds the downstream TLS configuration of a filter chain.
///
/// # Errors
/// Fails if a secret is missing or invalid.
pub fn server(tls: &DownstreamTls, secrets: &Secrets) -> Result<Arc<ServerTls>, TlsError> {
    let builder = ServerConfig::builder_with_provider(provider_with_suites(&tls.cipher_suites))
        .with_protocol_versions(&versions(tls.min_version, tls.max_version))?;
    let builder = match &tls.validation {
        Some(context) => match trust_roots(context, secrets)? {
            Some(roots) => {
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
                let verifier = if tls.require_client_certificate {
                    verifier
                } else {
                    verifier.allow_unauthenticated()
                };
                let inner = verifier.build().map_err(|error| {
                    TlsError::Secret(format!(
                        "invalid CA bundle for client certificates: {error}"
                    ))
                })?;
                builder.with_client_cert_verifier(Arc::new(ClientVerifier {
                    inner,
                    constraints: CertConstraints::from_context(context),
                }))
            }
            None => builder.with_no_client_auth(),
        },
        None => builder.with_no_client_auth(),
    };

    let (certificate, private_key) = tls
        .certificates
        .first()
        .ok_or_else(|| TlsError::Secret("the listener has no certificate".into()))?;
    let certificate = chain(&load(certificate, Part::Chain, secrets)?)?;
    let private_key = key(&load(private_key, Part::Key, secrets)?)?;
    let leaf_names = certificate.first().map(peer_cert::names).transpose();
    let uris = leaf_names.ok().flatten().unwrap_or_default().uris;
    let mut config = builder.with_single_cert(certificate, private_key)?;
    config.alpn_protocols = alpn(&tls.alpn);
    Ok(Arc::new(ServerTls {
        config: Arc::new(config),
        uris,
    }))
}

/// SAN matchers and certificate hashes that a peer certificate must satisfy in addition to chain validation. An empty
/// list allows any certificate.
#[derive(Debug)]
struct CertConstraints {
    san_matchers: Vec<StringMatcher>,
    hashes: Vec<Arc<str>>,
}

impl CertConstraints {
    fn from_context(context: &ValidationContext) -> CertConstraints {
        CertConstraints {
            san_matchers: context.subject_alt_names.clone(),
            hashes: context.certificate_hashes.clone(),
        }
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let reject = || {
            let error = rustls::CertificateError::ApplicationVerificationFailure;
            Err(rustls::Error::InvalidCertificate(error))
        };
        if !self.hashes.is_empty() {
            let digest = peer_cert::digest(certificate);
            let plain = |hash: &str| hash.replace(':', "").to_ascii_lowercase();
            if !self.hashes.iter().any(|hash| plain(hash) == digest) {
                return reject();
            }
        }
        if !self.san_matchers.is_empty() {
            let presented = peer_cert::names(certificate)?;
            let mut presented = presented.all();
            if !presented.any(|name| {
                self.san_matchers
                    .iter()
                    .any(|matcher| san_matches(matcher, name))
            }) {
                return reject();
            }
        }
        Ok(())
    }
}

/// Describes a handshake failure that was caused by the client's certificate. Returns `None` for other failures.
pub fn rejection_reason(error: &io::Error) -> Option<&'static str> {
    use rustls::CertificateError as CertError;
    let cause = match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::NoCertificatesPresented => {
            return Some("the client presented no certificate");
        }
        rustls::Error::InvalidCertificate(cause) => cause,
        _ => return None,
    };
    Some(match cause {
        CertError::Expired | CertError::ExpiredContext { .. } => {
            "the client certificate has expired"
        }
        CertError::NotValidYet | CertError::NotValidYetContext { .. } => {
            "the client certificate is not valid yet; check for clock skew"
        }
        CertError::UnknownIssuer | CertError::BadSignature => {
            "the client certificate is not signed by a trusted CA"
        }
        CertError::ApplicationVerificationFailure => {
            "the client certificate's name or trust domain is not allowed"
        }
        _ => "the certificate is not valid for client authentication",
    })
}

/// Verifies a client's certificate chain and then the SAN and hash constraints.
#[derive(Debug)]
struct ClientVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    constraints: CertConstraints,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self
            .inner
            .verify_client_cert(end_entity, intermediates, now)?;
        self.constraints.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Verifies a server certificate as Envoy does. The chain is verified only if a CA bundle is configured, and the SANs
/// only if SAN matchers are configured.
#[derive(Debug)]
struct ServerVerifier {
    roots: Option<Arc<RootCertStore>>,
    constraints: CertConstraints,
    /// True if the certificate must be valid for the SNI that was sent.
    verify_sni: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Returns true if a SAN satisfies a matcher. In a wildcard SAN such as `*.example.com`, the `*` matches exactly one
/// DNS label.
fn san_matches(matcher: &StringMatcher, presented: &str) -> bool {
    let fold = |text: &str| {
        if matcher.ignore_case {
            text.to_ascii_lowercase()
        } else {
            text.to_owned()
        }
    };
    let presented = fold(presented);
    match &matcher.pattern {
        StringMatch::Exact(name) => {
            let name = fold(name);
            let by_wildcard = presented.strip_prefix("*.").is_some_and(|parent| {
                name.split_once('.')
                    .is_some_and(|(label, rest)| !label.is_empty() && rest == parent)
            });
            presented == name || by_wildcard
        }
        StringMatch::Prefix(start) => presented.starts_with(&fold(start)),
        StringMatch::Suffix(end) => presented.ends_with(&fold(end)),
        StringMatch::Contains(part) => presented.contains(&fold(part)),
        StringMatch::Regex(pattern) => pattern.matches(&presented),
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.roots.is_some() || self.verify_sni {
            let parsed = rustls::server::ParsedCertificate::try_from(end_entity)?;
            if let Some(roots) = &self.roots {
                let algorithms = self.algorithms.all;
                rustls::client::verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    roots,
                    intermediates,
                    now,
                    algorithms,
                )?;
            }
            if self.verify_sni {
                rustls::client::verify_server_name(&parsed, server_name)?;
            }
        }
        self.constraints.check(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Builds the upstream TLS configuration of a cluster. `protocols` is offered through ALPN if `tls` has no ALPN list of
/// its own. With `verify_sni`, the server's certificate must be valid for the SNI.
///
/// # Errors
/// Fails if a secret is missing or invalid.
pub fn client(
    tls: &UpstreamTls,
    secrets: &Secrets,
    protocols: &[&str],
    verify_sni: bool,
) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = provider();
    let algorithms = provider.signature_verification_algorithms;
    let context = tls.validation.clone().unwrap_or_default();
    let verifier = ServerVerifier {
        roots: trust_roots(&context, secrets)?,
        constraints: CertConstraints::from_context(&context),
        verify_sni: tls.auto_san_validation || verify_sni,
        algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions(tls.min_version, tls.max_version))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &tls.certificate {
        Some((certificate, private_key)) => {
            let certificate = chain(&load(certificate, Part::Chain, secrets)?)?;
            builder
                .with_client_auth_cert(certificate, key(&load(private_key, Part::Key, secrets)?)?)?
        }
        None => builder.with_no_client_auth(),
    };

    let is_mesh = tls.alpn.iter().any(|name| **name == *MESH_PROTOCOL);
    config.alpn_protocols = if tls.alpn.is_empty() || (is_mesh && !protocols.is_empty()) {
        // Between mesh proxies, offer Istio's ALPN values, such as `istio-h2`, before the standard ones. The server's
        // proxy reads them from the ClientHello to learn which HTTP version the connection will carry, and selects its
        // filter chain accordingly.
        let istio_alpn = protocols
            .iter()
            .filter(|_| is_mesh)
            .map(|name| match *name {
                "h2" => "istio-h2",
                _ => "istio-http/1.1",
            });
        let istio_alpn = istio_alpn.chain(is_mesh.then_some(MESH_PROTOCOL));
        istio_alpn
            .chain(protocols.iter().copied())
            .map(|name| name.as_bytes().to_vec())
            .collect()
    } else {
        alpn(&tls.alpn)
    };
    Ok(Arc::new(config))
}

/// Returns the server name for a connection: the configured SNI, or else the IP address.
///
/// # Errors
/// Fails if the SNI is not a valid server name.
pub fn server_name(
    sni: Option<&str>,
    address: std::net::IpAddr,
) -> Result<ServerName<'static>, TlsError> {
    match sni {
        Some(name) if !name.is_empty() => ServerName::try_from(name.to_owned())
            .map_err(|_| TlsError::Secret(format!("{name:?} is not a valid TLS server name"))),
        _ => Ok(ServerName::IpAddress(address.into())),
    }
}
