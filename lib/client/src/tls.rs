//! TLS client configuration: trusts the cluster CA or, before joining, only the CA with a pinned hash.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use trireme_identity::{AuthorityError, Credential, ReloadableCertificate, TrustStore};

/// Error text for a server that does not belong to the cluster that issued the join token.
pub(crate) const OTHER_CLUSTER: &str = "the server's CA does not match the CA hash in the join token: check that the server address and the token \
     belong to the same cluster";

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the {what} is not valid PEM: {cause}")]
    Pem { what: &'static str, cause: String },
    #[error("the {0} contains no certificate")]
    Empty(&'static str),
    #[error("TLS: {0}")]
    Rustls(#[from] rustls::Error),
    #[error(transparent)]
    Identity(#[from] AuthorityError),
}

/// Returns a configuration that trusts the CA and presents `identity` (certificate chain and key, in PEM) if it is
/// given.
pub fn client_config(
    ca_pem: &str,
    identity: Option<(&str, &str)>,
) -> Result<ClientConfig, TlsError> {
    let identity = identity.map(|(certificate, key)| {
        ReloadableCertificate::new(&Credential {
            certificate_pem: certificate.to_owned(),
            key_pem: key.to_owned(),
        })
    });
    // Parse the CA bundle before building the TLS configuration, so that an empty CA file gets a specific error
    // message.
    certificates("CA certificate", ca_pem)?;
    config(TrustStore::of(ca_pem)?, identity.transpose()?)
}

/// Returns a configuration whose trust roots and client certificate can be reloaded while it is in use.
pub fn live_config(
    trust: Arc<TrustStore>,
    identity: Arc<ReloadableCertificate>,
) -> Result<ClientConfig, TlsError> {
    config(trust, Some(identity))
}

fn config(
    trust: Arc<TrustStore>,
    identity: Option<Arc<ReloadableCertificate>>,
) -> Result<ClientConfig, TlsError> {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(trireme_identity::crypto_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(trust);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder.with_client_cert_resolver(identity),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Returns a TLS configuration that trusts only the CA whose DER certificate has the given SHA-256 hash. A machine uses
/// it to join a cluster, when it knows only the CA hash from the join token. Servers must include the CA certificate in
/// their chain.
///
/// The returned `watch::Receiver` lists the servers that have presented a different CA.
pub fn pinned_config(
    ca_sha256: [u8; 32],
) -> Result<(ClientConfig, watch::Receiver<Vec<ServerName<'static>>>), TlsError> {
    let provider = Arc::new(trireme_identity::crypto_provider());
    let (foreign_servers, receiver) = watch::channel(Vec::new());
    let verifier = PinnedVerifier {
        ca_sha256,
        provider: provider.clone(),
        foreign_servers,
    };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok((config, receiver))
}

/// Returns the SHA-256 hash of the DER encoding of the first certificate in `pem`. Join tokens pin this value.
pub fn certificate_sha256(pem: &str) -> Result<[u8; 32], TlsError> {
    let certificates = certificates("CA certificate", pem)?;
    let first = certificates
        .first()
        .ok_or(TlsError::Empty("CA certificate"))?;
    Ok(Sha256::digest(first).into())
}

fn certificates(
    description: &'static str,
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|e| TlsError::Pem {
            what: description,
            cause: e.to_string(),
        })?;
    if certificates.is_empty() {
        return Err(TlsError::Empty(description));
    }
    Ok(certificates)
}

/// Accepts a certificate chain only if it contains the pinned CA and is valid with that CA as the only trust root.
/// Names, validity periods and signatures are checked as usual.
#[derive(Debug)]
struct PinnedVerifier {
    ca_sha256: [u8; 32],
    provider: Arc<CryptoProvider>,
    /// Names of the servers whose certificate chain did not contain the CA that the join token specifies.
    foreign_servers: watch::Sender<Vec<ServerName<'static>>>,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let pinned = intermediates
            .iter()
            .find(|certificate| <[u8; 32]>::from(Sha256::digest(certificate)) == self.ca_sha256)
            .ok_or_else(|| {
                self.foreign_servers.send_if_modified(|known| {
                    let is_new = !known.contains(server_name);
                    known.extend(is_new.then(|| server_name.to_owned()));
                    is_new
                });
                rustls::Error::General(OTHER_CLUSTER.to_owned())
            })?;
        let mut roots = RootCertStore::empty();
        roots.add(pinned.clone().into_owned())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
                .build()
                .map_err(|e| rustls::Error::General(e.to_string()))?;
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
