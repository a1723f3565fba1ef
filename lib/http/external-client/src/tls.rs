//! Verification of server certificates. As in Go, a trusted certificate can be the server's own, even if it is a CA
//! certificate, which is what `openssl req -x509` creates.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

#[derive(Clone, Debug, Default)]
pub struct TlsOptions {
    pub insecure_skip_verify: bool,
    /// PEM certificates to trust in addition to the system's.
    pub ca: Option<Vec<u8>>,
    /// A client certificate and its key, in PEM format.
    pub identity: Option<Vec<u8>>,
}

impl TlsOptions {
    pub(crate) fn config(&self) -> io::Result<ClientConfig> {
        let system = rustls_native_certs::load_native_certs();
        for error in system.errors.iter().filter(|_| system.certs.is_empty()) {
            tracing::warn!(%error, "failed to load the system's CA certificates; check SSL_CERT_FILE");
        }
        let own = self
            .ca
            .as_deref()
            .map(certificates)
            .transpose()?
            .unwrap_or_default();
        let builder = builder([system.certs, own].concat(), self.insecure_skip_verify)?;
        let Some(pem) = &self.identity else {
            return Ok(builder.with_no_client_auth());
        };
        let key = PrivateKeyDer::from_pem_slice(pem)
            .map_err(|error| io::Error::other(format!("invalid client key: {error}")))?;
        builder
            .with_client_auth_cert(certificates(pem)?, key)
            .map_err(io::Error::other)
    }
}

/// Returns a configuration that trusts only the certificates in a PEM bundle.
pub fn trusting(pem: &[u8]) -> io::Result<ClientConfig> {
    Ok(builder(certificates(pem)?, false)?.with_no_client_auth())
}

fn certificates(pem: &[u8]) -> io::Result<Vec<CertificateDer<'static>>> {
    let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(pem);
    match CertificateDer::pem_slice_iter(pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(io::Error::other)?
    {
        none if none.is_empty() => Err(io::Error::other("found no certificate in PEM format")),
        all => Ok(all),
    }
}

fn builder(
    trusted: Vec<CertificateDer<'static>>,
    accepts_any: bool,
) -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange; see ARCHITECTURE.md"
    )]
    let provider = crypto::ring::default_provider();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let verifier = Verifier {
        trusted,
        roots,
        accepts_any,
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions();
    Ok(builder
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier)))
}

#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    accepts_any: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.accepts_any {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(leaf)?;
        if self.trusted.iter().any(|trusted| trusted == leaf) {
            let (_, fields) =
                X509Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
            let now = ASN1Time::from_timestamp(now.as_secs().cast_signed());
            if !now.is_ok_and(|now| fields.validity().is_valid_at(now)) {
                return Err(CertificateError::Expired.into());
            }
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.accepts_any {
            return Ok(HandshakeSignatureValid::assertion());
        }
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.accepts_any {
            return Ok(HandshakeSignatureValid::assertion());
        }
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
