//! TLS and mTLS for downstream and upstream connections. Builds rustls (with ring) configurations from xDS TLS contexts
//! and secrets.

mod revocation;
mod trust;
mod verifier;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CipherSuite, ClientConfig, CommonState, ProtocolVersion, ServerConfig, SignatureAlgorithm,
};
use thiserror::Error;
use trireme_proxy_core::config::{DownstreamTls, SecretSource, UpstreamTls, ValidationContext};
use trireme_proxy_core::peer_certificate::TlsSession;

use crate::peer_cert;
use revocation::Revocations;
use trust::Trust;
pub use verifier::rejection_reason;
use verifier::{CertConstraints, ClientVerifier, ServerVerifier};

/// Maximum size of a certificate, key or revocation list file.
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
    /// PEM-encoded certificate revocation lists of the CA bundle, if it has any.
    pub revocation_lists: Option<Arc<[u8]>>,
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

/// Loads a certificate chain and its private key. rustls's own loader rejects X.509 version 1.
fn certified_key(
    (certificate, private_key): &(SecretSource, SecretSource),
    secrets: &Secrets,
) -> Result<Arc<CertifiedKey>, TlsError> {
    let certificates = chain(&load(certificate, Part::Chain, secrets)?)?;
    let private_key = key(&load(private_key, Part::Key, secrets)?)?;
    let private_key = provider().key_provider.load_private_key(private_key)?;
    let certified = CertifiedKey::new(certificates, private_key);

    let public_key = verifier::public_key(certified.end_entity_cert()?)?;
    if certified
        .key
        .public_key()
        .is_some_and(|key| key != public_key)
    {
        return Err(TlsError::Secret(
            "the private key does not belong to the first certificate".into(),
        ));
    }
    Ok(Arc::new(certified))
}

/// The certificates of a server, such as one with an RSA key and one with an ECDSA key.
#[derive(Debug)]
struct ServerCertificates(Vec<Arc<CertifiedKey>>);

impl ResolvesServerCert for ServerCertificates {
    /// Chooses a certificate whose signatures the client supports. As in Envoy, RSA is the last choice.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let schemes = hello.signature_schemes();
        let best = self.0.iter().min_by_key(|certified| {
            let is_unsupported = certified.key.choose_scheme(schemes).is_none();
            let is_rsa = certified.key.algorithm() == SignatureAlgorithm::RSA;
            (is_unsupported, is_rsa)
        });
        best.cloned()
    }
}

/// ALPN protocol that mesh proxies offer to each other.
pub const MESH_PROTOCOL: &str = "istio";

/// Paths at which Linux distributions install the system CA bundle.
const SYSTEM_ROOTS: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

/// Loads the CA bundle and the revocation lists. Returns `None` if certificate chains are not verified.
fn trust(context: &ValidationContext, secrets: &Secrets) -> Result<Option<Trust>, TlsError> {
    let bundle = match &context.trusted_ca {
        Some(source) => load(source, Part::TrustedCa, secrets)?,
        None if context.system_roots => {
            let mut paths = SYSTEM_ROOTS.iter();
            let found = paths.find_map(|path| std::fs::read(path).ok());
            let missing = || TlsError::Secret("no system CA bundle is installed".into());
            found.ok_or_else(missing)?.into()
        }
        None => return Ok(None),
    };

    let lists = match (&context.revocation_lists, &context.trusted_ca) {
        (Some(source), _) => Some(load(source, Part::TrustedCa, secrets)?),
        (None, Some(SecretSource::Sds(name))) => secrets
            .get(name)
            .and_then(|secret| secret.revocation_lists.clone()),
        (None, _) => None,
    };
    let revocations = lists.as_deref().map(Revocations::parse).transpose()?;
    Trust::new(chain(&bundle)?, revocations).map(Some)
}

/// Returns the cryptography for TLS.
pub(crate) fn crypto_provider() -> CryptoProvider {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange; see ARCHITECTURE.md"
    )]
    rustls::crypto::ring::default_provider()
}

fn provider() -> &'static Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(crypto_provider()));
    &PROVIDER
}

fn algorithms() -> &'static WebPkiSupportedAlgorithms {
    &provider().signature_verification_algorithms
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
        return provider().clone();
    }
    let mut provider = crypto_provider();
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
    let context = tls.validation.clone().unwrap_or_default();
    let builder = match trust(&context, secrets)? {
        Some(trust) => builder.with_client_cert_verifier(Arc::new(ClientVerifier {
            ca_names: trust.roots.subjects(),
            trust,
            constraints: CertConstraints::from_context(&context),
            is_mandatory: tls.require_client_certificate,
        })),
        None => builder.with_no_client_auth(),
    };

    let sources = tls.certificates.iter();
    let certificates = sources.map(|source| certified_key(source, secrets));
    let certificates = certificates.collect::<Result<Vec<_>, _>>()?;
    let first = certificates
        .first()
        .ok_or_else(|| TlsError::Secret("the listener has no certificate".into()))?;
    let uris = peer_cert::names(first.end_entity_cert()?)?.uris;

    let mut config = builder.with_cert_resolver(Arc::new(ServerCertificates(certificates)));
    config.alpn_protocols = alpn(&tls.alpn);
    Ok(Arc::new(ServerTls {
        config: Arc::new(config),
        uris,
    }))
}

/// Returns the negotiated version and cipher suite of an established connection.
pub fn session(connection: &CommonState) -> Option<TlsSession> {
    let suite = connection.negotiated_cipher_suite()?.suite();
    if connection.protocol_version()? == ProtocolVersion::TLSv1_2 {
        let (name, _) = SUITES.iter().find(|(_, known)| *known == suite)?;
        return Some(TlsSession {
            version: "TLSv1.2",
            cipher_suite: name,
        });
    }
    Some(TlsSession {
        version: "TLSv1.3",
        cipher_suite: match suite {
            CipherSuite::TLS13_AES_128_GCM_SHA256 => "TLS_AES_128_GCM_SHA256",
            CipherSuite::TLS13_AES_256_GCM_SHA384 => "TLS_AES_256_GCM_SHA384",
            CipherSuite::TLS13_CHACHA20_POLY1305_SHA256 => "TLS_CHACHA20_POLY1305_SHA256",
            _ => return None,
        },
    })
}

/// Returns true if `tls` is the mTLS with which mesh proxies connect to each other.
pub fn is_mesh(tls: &UpstreamTls) -> bool {
    tls.alpn.iter().any(|name| **name == *MESH_PROTOCOL)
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
    let context = tls.validation.clone().unwrap_or_default();
    let verifier = ServerVerifier {
        trust: trust(&context, secrets)?,
        constraints: CertConstraints::from_context(&context),
        verify_sni: tls.auto_san_validation || verify_sni,
    };
    let builder = ClientConfig::builder_with_provider(provider().clone())
        .with_protocol_versions(&versions(tls.min_version, tls.max_version))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &tls.certificate {
        Some(source) => {
            let certified = SingleCertAndKey::from(certified_key(source, secrets)?);
            builder.with_client_cert_resolver(Arc::new(certified))
        }
        None => builder.with_no_client_auth(),
    };

    let is_mesh = is_mesh(tls);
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
