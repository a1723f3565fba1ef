//! Provides the client certificate with which this API server authenticates to extension API servers, so that they
//! trust its `X-Remote-*` identity headers. Kubernetes calls this front-proxy or request header authentication.
//!
//! A dedicated CA signs the certificate. The CA is stored in a Secret that all Trireme servers share. As in Kubernetes,
//! extension API servers read the CA certificate and the header names from the `extension-apiserver-authentication`
//! ConfigMap. Deleting the Secret rotates the CA, and the ConfigMap then publishes the new CA certificate.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::time::Instant;
use trireme_identity::{AuthorityError, CertificateAuthority, ReloadableCertificate, Subject};
use trireme_model::kinds::SECRET;
use trireme_model::status::Status;
use trireme_state::Revision;
use trireme_sync::lock;

use crate::storage::store::{Store, Stored};

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const CA_SECRET: &str = "front-proxy-ca";
/// The common name of the aggregator's client certificate. Extension API servers accept identity headers only from a
/// client with this name.
pub(crate) const CLIENT_NAME: &str = "front-proxy-client";
/// How often the client certificate is reissued. Each certificate is valid for a year.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30 * 24 * 3600);

/// The reason that the front-proxy CA cannot be loaded or cannot issue the client certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error(transparent)]
    Read(#[from] Status),
    #[error("front-proxy CA secret {NAMESPACE}/{CA_SECRET} does not exist yet")]
    NoSecret,
    #[error(transparent)]
    NotBase64(#[from] base64::DecodeError),
    #[error(transparent)]
    NotUtf8(#[from] std::string::FromUtf8Error),
    #[error("invalid front-proxy CA in secret {NAMESPACE}/{CA_SECRET}: {0}")]
    InvalidCa(AuthorityError),
    #[error(transparent)]
    Issue(#[from] AuthorityError),
}

/// The front-proxy client certificate, issued on first use.
#[derive(Default)]
pub(super) struct Certificate(Mutex<Option<Issued>>);

struct Issued {
    /// The store revision of the front-proxy CA Secret that signed this client certificate. A different revision means
    /// that the certificate must be reissued.
    revision: Revision,
    issued_at: Instant,
    live: Arc<ReloadableCertificate>,
}

impl Certificate {
    pub fn get(&self, store: &Store) -> Result<Arc<ReloadableCertificate>, CertificateError> {
        let stored = store
            .read(&SECRET.key(NAMESPACE, CA_SECRET))?
            .ok_or(CertificateError::NoSecret)?;
        let mut issued = lock(&self.0);
        if let Some(cached) = issued.as_ref()
            && cached.revision == stored.mod_revision
            && cached.issued_at.elapsed() < RENEWAL_INTERVAL
            && !cached.live.validity().needs_renewal(SystemTime::now())
        {
            return Ok(cached.live.clone());
        }
        let subject = Subject {
            common_name: CLIENT_NAME.to_owned(),
            ..Subject::default()
        };
        let credential = load_ca(&stored)?.issue(&subject)?;
        let live = ReloadableCertificate::new(&credential)?;
        *issued = Some(Issued {
            revision: stored.mod_revision,
            issued_at: Instant::now(),
            live: live.clone(),
        });
        Ok(live)
    }
}

pub(crate) fn load_ca(stored: &Stored) -> Result<CertificateAuthority, CertificateError> {
    let secret = stored.value()?;
    let part = |name: &str| -> Result<String, CertificateError> {
        let text = secret["data"][name].as_str().unwrap_or_default();
        Ok(String::from_utf8(STANDARD.decode(text)?)?)
    };
    let parsed = CertificateAuthority::from_pem(&part("tls.crt")?, &part("tls.key")?);
    parsed.map_err(CertificateError::InvalidCa)
}
