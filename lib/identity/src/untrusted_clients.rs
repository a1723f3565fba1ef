//! Optional client authentication: completes the TLS handshake even for clients whose certificate is expired or from
//! another cluster, so that the API server can return an API error instead of a TLS error.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::trust::TrustStore;

/// A verifier that accepts any client certificate during the handshake, provided that the client holds the
/// certificate's private key. The server must call [`verify_chain`](Self::verify_chain) before it trusts the
/// certificate's contents.
#[derive(Debug)]
pub struct OptionalClientAuth {
    trust: Arc<TrustStore>,
}

impl OptionalClientAuth {
    /// Creates a verifier that checks chains against `trust`.
    pub fn new(trust: Arc<TrustStore>) -> Arc<OptionalClientAuth> {
        Arc::new(OptionalClientAuth { trust })
    }

    /// Checks that `chain` was issued by a trusted CA and is valid at time `at`.
    pub fn verify_chain(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> Result<(), Error> {
        self.trust.verify_chain(chain, at)
    }

    pub fn trust(&self) -> &Arc<TrustStore> {
        &self.trust
    }

    #[deprecated(since = "0.2.0", note = "renamed to `new`")]
    pub fn of(trust: Arc<TrustStore>) -> Arc<OptionalClientAuth> {
        Self::new(trust)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `verify_chain`")]
    pub fn knows(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> Result<(), Error> {
        self.verify_chain(chain, at)
    }
}

impl ClientCertVerifier for OptionalClientAuth {
    fn offer_client_auth(&self) -> bool {
        true
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ClientCertVerifier::verify_tls12_signature(&*self.trust, message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ClientCertVerifier::verify_tls13_signature(&*self.trust, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ClientCertVerifier::supported_verify_schemes(&*self.trust)
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `OptionalClientAuth`")]
pub type Guests = OptionalClientAuth;
