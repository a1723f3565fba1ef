//! TLS support for the Envoy parity tests. It generates a CA for each test run and one certificate signed by that CA.
//! It also provides TLS client and server helpers that use them.

use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// DNS names in the test certificate.
const NAMES: &[&str] = &[
    "a.oracle.test",
    "b.oracle.test",
    "oracle.test",
    "*.chains.test",
];

/// A test CA and the one certificate that it has issued.
pub struct Identity {
    pub ca_pem: String,
    pub certificate_pem: String,
    pub key_pem: String,
    pub issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
    certificate: rustls::pki_types::CertificateDer<'static>,
    key: Vec<u8>,
    ca: rustls::pki_types::CertificateDer<'static>,
}

/// Generates a new CA and certificate.
pub fn generate() -> Result<Identity> {
    let ca_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    // Give the CA its own distinguished name. If the CA had the same name as the certificate that it issues, that
    // certificate would look self-signed.
    let mut parameters = rcgen::CertificateParams::new(Vec::new())?;
    let name = &mut parameters.distinguished_name;
    name.push(rcgen::DnType::CommonName, "the oracle's authority");
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = parameters.self_signed(&ca_key)?;
    let issuer = rcgen::Issuer::new(parameters, ca_key);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let names: Vec<String> = NAMES.iter().map(ToString::to_string).collect();
    let certificate = rcgen::CertificateParams::new(names)?.signed_by(&key, &issuer)?;
    Ok(Identity {
        issuer,
        ca_pem: ca.pem(),
        certificate_pem: certificate.pem(),
        key_pem: key.serialize_pem(),
        certificate: certificate.der().clone(),
        key: key.serialize_der(),
        ca: ca.der().clone(),
    })
}

/// Returns the test CA and the certificate that it has issued. They are generated once and shared by all test cases.
///
/// # Panics
/// Panics if key generation fails.
pub fn identity() -> &'static Identity {
    static IDENTITY: OnceLock<Identity> = OnceLock::new();
    IDENTITY.get_or_init(|| generate().expect("failed to generate the test certificates"))
}

/// Returns the PEM certificate of a new CA that has not signed any certificate that the tests use.
///
/// # Errors
/// Fails if key generation fails.
pub fn untrusted_ca() -> Result<String> {
    Ok(generate()?.ca_pem)
}

fn protocols(names: &[&str]) -> Vec<Vec<u8>> {
    names.iter().map(|name| name.as_bytes().to_vec()).collect()
}

/// Returns a TLS acceptor for which client certificates are optional. If a client presents a certificate, it must be
/// from the test CA.
pub fn acceptor(alpn: &[&str]) -> Result<TlsAcceptor> {
    let identity = identity();
    let key = PrivateKeyDer::try_from(identity.key.clone()).map_err(anyhow::Error::msg)?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.ca.clone())?;
    let clients = WebPkiClientVerifier::builder_with_provider(
        Arc::new(roots),
        trireme_identity::crypto_provider().into(),
    )
    .allow_unauthenticated();
    let mut config =
        rustls::ServerConfig::builder_with_provider(trireme_identity::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .with_client_cert_verifier(clients.build()?)
            .with_single_cert(vec![identity.certificate.clone()], key)?;
    config.alpn_protocols = protocols(alpn);
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Connects as a client that trusts the test CA.
///
/// # Errors
/// Fails if the connection or the handshake fails.
pub async fn connect(
    to: std::net::SocketAddr,
    name: &str,
    alpn: &[&str],
) -> Result<TlsStream<TcpStream>> {
    connect_as(to, name, alpn, false).await
}

/// Opens a TLS connection as a client that trusts the test CA, like [`connect`]. If `present_cert` is true, the client
/// also presents a certificate from that CA.
///
/// # Errors
/// Fails if the connection or the handshake fails.
pub async fn connect_as(
    to: std::net::SocketAddr,
    name: &str,
    alpn: &[&str],
    present_cert: bool,
) -> Result<TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity().ca.clone())?;
    let config =
        rustls::ClientConfig::builder_with_provider(trireme_identity::crypto_provider().into())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .with_root_certificates(roots);
    let mut config = match present_cert {
        false => config.with_no_client_auth(),
        true => {
            let key =
                PrivateKeyDer::try_from(identity().key.clone()).map_err(anyhow::Error::msg)?;
            config.with_client_auth_cert(vec![identity().certificate.clone()], key)?
        }
    };
    config.alpn_protocols = protocols(alpn);
    let name = ServerName::try_from(name.to_owned()).context("invalid server name")?;
    let stream = TcpStream::connect(to).await?;
    Ok(TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await?)
}
