//! A certificate that can be exchanged.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::ring::default_provider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::authority::{AuthorityError, Credential, certificates, private_key};
use crate::span::Span;

/// What a process shows on the connections that it makes and takes. Those that are open stay open when it is replaced.
pub struct Live {
    shown: RwLock<(Arc<CertifiedKey>, Span)>,
}

impl fmt::Debug for Live {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Live({:?})", self.span())
    }
}

fn read(credential: &Credential) -> Result<(Arc<CertifiedKey>, Span), AuthorityError> {
    let chain = certificates(&credential.certificate_pem)?;
    let key = private_key(&credential.key_pem)?;
    let span = Span::of(&credential.certificate_pem)?;
    let key = CertifiedKey::from_der(chain, key, &default_provider())?;
    Ok((Arc::new(key), span))
}

impl Live {
    pub fn new(credential: &Credential) -> Result<Arc<Live>, AuthorityError> {
        let shown = RwLock::new(read(credential)?);
        Ok(Arc::new(Live { shown }))
    }

    /// From the next handshake on.
    pub fn replace(&self, credential: &Credential) -> Result<(), AuthorityError> {
        let read = read(credential)?;
        *self.shown.write().unwrap_or_else(PoisonError::into_inner) = read;
        Ok(())
    }

    pub fn span(&self) -> Span {
        self.shown.read().unwrap_or_else(PoisonError::into_inner).1
    }

    fn key(&self) -> Arc<CertifiedKey> {
        let shown = self.shown.read().unwrap_or_else(PoisonError::into_inner);
        shown.0.clone()
    }
}

impl ResolvesServerCert for Live {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }
}

impl ResolvesClientCert for Live {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
