//! The authorities that a process believes, which can be exchanged while connections are made.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::authority::{AuthorityError, certificates};

/// Verifies servers and clients. Connections that are open stay open when it is told of others.
#[derive(Debug)]
pub struct Trust {
    now: RwLock<Verifiers>,
}

#[derive(Clone, Debug)]
struct Verifiers {
    authorities_pem: Arc<str>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Verifiers {
    fn of(authorities_pem: &str) -> Result<Verifiers, AuthorityError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(authorities_pem)? {
            roots.add(certificate)?;
        }
        let (roots, provider) = (Arc::new(roots), Arc::new(default_provider()));
        let wrong = |error: rustls::server::VerifierBuilderError| Error::General(error.to_string());
        Ok(Verifiers {
            authorities_pem: authorities_pem.into(),
            servers: WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
                .build()
                .map_err(wrong)?,
            clients: WebPkiClientVerifier::builder_with_provider(roots, provider)
                .allow_unauthenticated()
                .build()
                .map_err(wrong)?,
        })
    }
}

impl Trust {
    /// Believes these authorities, whose certificates are PEM.
    pub fn of(authorities_pem: &str) -> Result<Arc<Trust>, AuthorityError> {
        let now = RwLock::new(Verifiers::of(authorities_pem)?);
        Ok(Arc::new(Trust { now }))
    }

    /// From the next handshake on.
    pub fn replace(&self, authorities_pem: &str) -> Result<(), AuthorityError> {
        let verifiers = Verifiers::of(authorities_pem)?;
        *self.now.write().unwrap_or_else(PoisonError::into_inner) = verifiers;
        Ok(())
    }

    /// Whom it believes now.
    pub fn authorities_pem(&self) -> Arc<str> {
        self.now().authorities_pem
    }

    fn now(&self) -> Verifiers {
        let now = self.now.read();
        now.unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        at: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let servers = self.now().servers;
        servers.verify_server_cert(first, others, name, ocsp, at)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let servers = self.now().servers;
        servers.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let servers = self.now().servers;
        servers.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.now().servers.supported_verify_schemes()
    }
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Clients choose a certificate themselves: what they were told would be of the past at some moment.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.now().clients.verify_client_cert(first, others, at)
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

#[cfg(test)]
mod tests {
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::authority::{Authority, Subject};

    #[test]
    fn a_successor_is_believed_by_those_who_believe_the_first() {
        let first = Authority::generate("first").unwrap();
        let second = first.succeed("second").unwrap();
        let third = second.succeed("third").unwrap();
        let server = Subject {
            common_name: "s1".to_owned(),
            addresses: vec!["s1".to_owned()],
            ..Subject::default()
        };
        let believes = |trust: &Trust, of: &Authority| {
            let chain = certificates(&of.issue(&server).unwrap().certificate_pem).unwrap();
            let name = ServerName::try_from("s1").unwrap();
            let (own, others, now) = (&chain[0], &chain[1..], UnixTime::now());
            let server = trust
                .verify_server_cert(own, others, &name, &[], now)
                .is_ok();
            let client = trust.verify_client_cert(own, others, now).is_ok();
            assert_eq!(server, client);
            server
        };
        let old = Trust::of(first.certificate_pem()).unwrap();
        for authority in [&first, &second, &third] {
            assert!(believes(&old, authority));
        }
        // The past is believed until it is forgotten.
        let new = Trust::of(third.certificate_pem()).unwrap();
        assert!(believes(&new, &first) && believes(&new, &third));
        let alone = third.alone().unwrap();
        new.replace(alone.certificate_pem()).unwrap();
        assert!(!believes(&new, &first) && !believes(&new, &second));
        assert!(believes(&new, &third) && believes(&new, &alone));
        assert!(!believes(&old, &alone));
    }
}
