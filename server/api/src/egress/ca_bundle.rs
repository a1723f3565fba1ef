//! TLS client configuration that verifies a server against a `caBundle`.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

/// Paths of the system CA bundle, used when `caBundle` is empty.
const SYSTEM_CA_PATHS: [&str; 2] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

/// Returns a TLS configuration that trusts the certificates in `bundle` (base64-encoded PEM) and any certificate that
/// one of them has signed.
pub(crate) fn config(bundle: &str) -> Result<ClientConfig, String> {
    let pem = STANDARD
        .decode(bundle)
        .map_err(|error| format!("caBundle: {error}"))?;
    let pem = match pem.trim_ascii().is_empty() {
        false => pem,
        true => system_ca_bundle()?,
    };
    let certificates: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<_, _>>()
        .map_err(|error| format!("caBundle: {error}"))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .build()
        .map_err(|error| format!("caBundle: {error}"))?;
    let bundle = BundleVerifier {
        certificates,
        webpki,
    };
    client(provider, bundle).map_err(|error| error.to_string())
}

fn client(provider: Arc<CryptoProvider>, bundle: BundleVerifier) -> Result<ClientConfig, Error> {
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(bundle))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

fn system_ca_bundle() -> Result<Vec<u8>, String> {
    let mut found = SYSTEM_CA_PATHS
        .iter()
        .filter_map(|path| std::fs::read(path).ok());
    found.next().ok_or_else(|| {
        "no caBundle is set and no system CA bundle is installed on this server".to_owned()
    })
}

/// A certificate verifier that also accepts a server certificate that is itself listed in the CA bundle. Many webhooks
/// use one self-signed certificate as both their server certificate and their CA. By default, rustls rejects such a
/// certificate.
#[derive(Debug)]
struct BundleVerifier {
    certificates: Vec<CertificateDer<'static>>,
    webpki: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for BundleVerifier {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        at: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let signed = self
            .webpki
            .verify_server_cert(first, others, name, ocsp, at);
        if signed.is_ok() || !self.certificates.iter().any(|trusted| trusted == first) {
            return signed;
        }
        verify_server_name(&ParsedCertificate::try_from(first)?, name)?;
        let (_, parsed) = X509Certificate::from_der(first)
            .map_err(|_| Error::from(CertificateError::BadEncoding))?;
        let seconds = i64::try_from(at.as_secs()).unwrap_or(i64::MAX);
        match ASN1Time::from_timestamp(seconds) {
            Ok(at) if parsed.validity().is_valid_at(at) => Ok(ServerCertVerified::assertion()),
            _ => Err(CertificateError::Expired.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}
