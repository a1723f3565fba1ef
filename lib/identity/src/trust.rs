//! Trust store: the CA bundle that a process trusts and the certificates that it rejects. Both change at run time.

use std::sync::{Arc, RwLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::bundle::without_ancestors;
use crate::parse::{AuthorityError, certificates};
use crate::revocation::{CertificateId, Revocations};

/// Verifies server and client certificates. A [`GuardedStream`](crate::GuardedStream) applies later changes to an open
/// connection.
#[derive(Debug)]
pub struct TrustStore {
    current: RwLock<Verifiers>,
    revocations: RwLock<Arc<Revocations>>,
}

#[derive(Clone, Debug)]
struct Verifiers {
    ca_bundle_pem: Arc<str>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Verifiers {
    fn of(ca_bundle_pem: &str) -> Result<Verifiers, AuthorityError> {
        let bundle = certificates(ca_bundle_pem)?;
        let client_roots = root_store(without_ancestors(&bundle))?;
        let server_roots = root_store(bundle)?;
        let provider = Arc::new(crate::crypto_provider());
        let to_error =
            |error: rustls::server::VerifierBuilderError| Error::General(error.to_string());
        Ok(Verifiers {
            ca_bundle_pem: ca_bundle_pem.into(),
            servers: WebPkiServerVerifier::builder_with_provider(server_roots, provider.clone())
                .build()
                .map_err(to_error)?,
            clients: WebPkiClientVerifier::builder_with_provider(client_roots, provider)
                .allow_unauthenticated()
                .build()
                .map_err(to_error)?,
        })
    }
}

fn root_store(certificates: Vec<CertificateDer<'static>>) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate)?;
    }
    Ok(Arc::new(roots))
}

impl TrustStore {
    /// Creates a trust store from a PEM CA bundle.
    pub fn of(ca_bundle_pem: &str) -> Result<Arc<TrustStore>, AuthorityError> {
        let verifiers = RwLock::new(Verifiers::of(ca_bundle_pem)?);
        Ok(Arc::new(TrustStore {
            current: verifiers,
            revocations: RwLock::default(),
        }))
    }

    /// Replaces the CA bundle. The new bundle is used from the next TLS handshake on.
    pub fn replace(&self, ca_bundle_pem: &str) -> Result<(), AuthorityError> {
        let verifiers = Verifiers::of(ca_bundle_pem)?;
        *trireme_sync::write(&self.current) = verifiers;
        Ok(())
    }

    /// Returns the current CA bundle.
    pub fn ca_bundle_pem(&self) -> Arc<str> {
        self.current().ca_bundle_pem
    }

    /// Adds revocations, and returns true if any was new. None is ever removed, so an outdated source does no harm.
    pub fn revoke(&self, additional: &Revocations) -> bool {
        let mut current = trireme_sync::write(&self.revocations);
        Arc::make_mut(&mut current).merge(additional)
    }

    pub fn revocations(&self) -> Arc<Revocations> {
        trireme_sync::read(&self.revocations).clone()
    }

    /// Checks that a client's `chain` was issued by a trusted CA, is valid at time `at`, and has not been revoked.
    pub fn verify_chain(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> Result<(), Error> {
        let (first, others) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_client_cert(first, others, at).map(drop)
    }

    fn current(&self) -> Verifiers {
        trireme_sync::read(&self.current).clone()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `ca_bundle_pem`")]
    pub fn authorities_pem(&self) -> Arc<str> {
        self.ca_bundle_pem()
    }
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        at: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let servers = self.current().servers;
        servers.verify_server_cert(first, others, name, ocsp, at)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let servers = self.current().servers;
        servers.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let servers = self.current().servers;
        servers.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current().servers.supported_verify_schemes()
    }
}

impl ClientCertVerifier for TrustStore {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Returns an empty list of acceptable CA names for the TLS CertificateRequest message, because the names would
    /// become stale after a CA rotation. Clients choose their certificate without these hints.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self
            .current()
            .clients
            .verify_client_cert(first, others, at)?;
        let id = CertificateId::of(first).ok_or(CertificateError::BadEncoding)?;
        match self.revocations().contains(&id) {
            true => Err(CertificateError::Revoked.into()),
            false => Ok(verified),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `TrustStore`")]
pub type Trust = TrustStore;

#[cfg(test)]
mod tests {
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::ca::{CertificateAuthority, Subject};

    #[test]
    fn rotated_ca_is_trusted_through_cross_signing() {
        let first = CertificateAuthority::generate("first").unwrap();
        let second = first.rotate("second").unwrap();
        let third = second.rotate("third").unwrap();
        let server = Subject {
            common_name: "s1".to_owned(),
            addresses: vec!["s1".to_owned()],
            ..Subject::default()
        };
        let trusts = |trust: &TrustStore, of: &CertificateAuthority| {
            let chain = certificates(&of.issue(&server).unwrap().certificate_pem).unwrap();
            let name = ServerName::try_from("s1").unwrap();
            let own = &chain[0];
            let others = &chain[1..];
            let now = UnixTime::now();
            let server = trust
                .verify_server_cert(own, others, &name, &[], now)
                .is_ok();
            let client = trust.verify_client_cert(own, others, now).is_ok();
            assert_eq!(server, client);
            server
        };

        let old = TrustStore::of(first.certificate_pem()).unwrap();
        for ca in [&first, &second, &third] {
            assert!(trusts(&old, ca));
        }

        // After two rotations, the newest CA's bundle still trusts certificates from the earlier CAs, until
        // `without_predecessors` removes them.
        let new = TrustStore::of(third.certificate_pem()).unwrap();
        assert!(trusts(&new, &first) && trusts(&new, &third));
        let finished = third.without_predecessors().unwrap();
        new.replace(finished.certificate_pem()).unwrap();
        assert!(!trusts(&new, &first) && !trusts(&new, &second));
        assert!(trusts(&new, &third) && trusts(&new, &finished));
        assert!(!trusts(&old, &finished));
    }
}
