//! Provides the client certificate with which this API server authenticates to extension API servers, so that they
//! trust its `X-Remote-*` identity headers. Kubernetes calls this front-proxy or request header authentication.
//!
//! A dedicated CA signs the certificate. The CA is stored in a Secret that all Trireme servers share. As in Kubernetes,
//! extension API servers read the CA certificate and the header names from the `extension-apiserver-authentication`
//! ConfigMap. Deleting the Secret rotates the CA, and the ConfigMap then publishes the new CA certificate.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::time::Instant;
use trireme_identity::{CertificateAuthority, ReloadableCertificate, Subject};
use trireme_model::kinds::SECRET;
use trireme_state::Revision;

use crate::storage::store::{Store, Stored};

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const CA_SECRET: &str = "front-proxy-ca";
/// The common name of the aggregator's client certificate. Extension API servers accept identity headers only from a
/// client with this name.
pub(crate) const CLIENT_NAME: &str = "front-proxy-client";
/// How often the client certificate is reissued. Each certificate is valid for a year.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30 * 24 * 3600);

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
    pub fn get(&self, store: &Store) -> Result<Arc<ReloadableCertificate>, String> {
        let stored = store
            .read(&SECRET.key(NAMESPACE, CA_SECRET))
            .map_err(|status| status.message)?
            .ok_or_else(|| {
                format!("front-proxy CA secret {NAMESPACE}/{CA_SECRET} does not exist yet")
            })?;
        let mut issued = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cached) = issued.as_ref()
            && cached.revision == stored.mod_revision
            && cached.issued_at.elapsed() < RENEWAL_INTERVAL
        {
            return Ok(cached.live.clone());
        }
        let subject = Subject {
            common_name: CLIENT_NAME.to_owned(),
            ..Subject::default()
        };
        let credential = load_ca(&stored)?.issue(&subject);
        let credential = credential.map_err(|error| error.to_string())?;
        let live = ReloadableCertificate::new(&credential).map_err(|error| error.to_string())?;
        *issued = Some(Issued {
            revision: stored.mod_revision,
            issued_at: Instant::now(),
            live: live.clone(),
        });
        Ok(live)
    }
}

pub(crate) fn load_ca(stored: &Stored) -> Result<CertificateAuthority, String> {
    let secret = stored.value().map_err(|status| status.message)?;
    let part = |name: &str| {
        let text = secret["data"][name].as_str().unwrap_or_default();
        let bytes = STANDARD.decode(text).map_err(|error| error.to_string());
        bytes.and_then(|bytes| String::from_utf8(bytes).map_err(|error| error.to_string()))
    };
    let parsed = CertificateAuthority::from_pem(&part("tls.crt")?, &part("tls.key")?);
    parsed.map_err(|error| {
        format!("invalid front-proxy CA in secret {NAMESPACE}/{CA_SECRET}: {error}")
    })
}
