//! A TLS certificate that can be replaced at run time.

use std::fmt;
use std::sync::{Arc, RwLock};

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::bundle::move_roots_last;
use crate::ca::Credential;
use crate::parse::{AuthorityError, certificates, private_key};
use crate::revocation::CertificateId;
use crate::trust::TrustStore;
use crate::validity::Validity;

/// The certificate that a process presents on its inbound and outbound connections. Replacing it does not affect open
/// connections.
pub struct ReloadableCertificate {
    current: RwLock<(Arc<CertifiedKey>, Validity)>,
}

impl fmt::Debug for ReloadableCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReloadableCertificate({:?})", self.validity())
    }
}

fn read(credential: &Credential) -> Result<(Arc<CertifiedKey>, Validity), AuthorityError> {
    let mut chain = certificates(&credential.certificate_pem)?;
    move_roots_last(&mut chain);
    let key = private_key(&credential.key_pem)?;
    let validity = Validity::of(&credential.certificate_pem)?;
    let key = CertifiedKey::from_der(chain, key, &crate::crypto_provider())?;
    Ok((Arc::new(key), validity))
}

impl ReloadableCertificate {
    pub fn new(credential: &Credential) -> Result<Arc<ReloadableCertificate>, AuthorityError> {
        let current = RwLock::new(read(credential)?);
        Ok(Arc::new(ReloadableCertificate { current }))
    }

    /// Replaces the certificate. The new certificate is used from the next TLS handshake on.
    pub fn replace(&self, credential: &Credential) -> Result<(), AuthorityError> {
        let loaded = read(credential)?;
        *trireme_sync::write(&self.current) = loaded;
        Ok(())
    }

    pub fn validity(&self) -> Validity {
        trireme_sync::read(&self.current).1
    }

    /// Returns true if the certificate is on the revocation list of `trust`.
    pub fn is_revoked(&self, trust: &TrustStore) -> bool {
        let key = self.key();
        let id = key.cert.first().and_then(|leaf| CertificateId::of(leaf));
        id.is_some_and(|id| trust.revocations().contains(&id))
    }

    fn key(&self) -> Arc<CertifiedKey> {
        let current = trireme_sync::read(&self.current);
        current.0.clone()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `validity`")]
    pub fn span(&self) -> Validity {
        self.validity()
    }
}

impl ResolvesServerCert for ReloadableCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }
}

impl ResolvesClientCert for ReloadableCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `ReloadableCertificate`")]
pub type Live = ReloadableCertificate;
