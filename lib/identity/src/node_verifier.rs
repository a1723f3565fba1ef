//! Verifies the certificate of a kubelet API.

use std::sync::Arc;

use rustls::CertificateError::{InvalidPurpose, InvalidPurposeContext};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::ClientCertVerifier;
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::trust::TrustStore;

/// Accepts any certificate with which a client could authenticate, whatever its addresses are. A node chooses its own
/// address, so the caller must identify the node by the certificate's common name after the handshake.
#[derive(Debug)]
pub struct NodeVerifier(pub Arc<TrustStore>);

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        address: &ServerName<'_>,
        ocsp: &[u8],
        at: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.0.verify_client_cert(first, others, at) {
            // The signer `kubernetes.io/kubelet-serving` issues certificates that are only for servers.
            Err(Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. })) => {
                self.0.verify_server_cert(first, others, address, ocsp, at)
            }
            verified => verified.map(|_| ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(&*self.0, message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(&*self.0, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(&*self.0)
    }
}
