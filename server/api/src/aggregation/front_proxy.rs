//! By what aggregated servers know this cluster's own: an authority that signs nothing else, in a Secret that all servers
//! share, and a ConfigMap that tells its certificate with the names of the headers, where Kubernetes has it.
//!
//! Who takes the Secret away gets another authority; aggregated servers follow the ConfigMap.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::time::Instant;
use trireme_identity::{Authority, Live, Subject};
use trireme_model::kinds::SECRET;
use trireme_state::Revision;

use crate::storage::store::{Store, Stored};

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const AUTHORITY: &str = "front-proxy-ca";
/// The one name that aggregated servers let speak for others.
pub(crate) const PROXY: &str = "front-proxy-client";
/// Certificates live a year.
const RENEWAL: Duration = Duration::from_secs(30 * 24 * 3600);

/// What this server shows to aggregated ones; made when it is first needed.
#[derive(Default)]
pub(super) struct Certificate(Mutex<Option<Issued>>);

struct Issued {
    /// Of the authority.
    revision: Revision,
    at: Instant,
    live: Arc<Live>,
}

impl Certificate {
    pub fn get(&self, store: &Store) -> Result<Arc<Live>, String> {
        let stored = store
            .read(&SECRET.key(NAMESPACE, AUTHORITY))
            .map_err(|status| status.message)?
            .ok_or_else(|| format!("there is no secret {NAMESPACE}/{AUTHORITY} yet"))?;
        let mut issued = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = issued.as_ref()
            && known.revision == stored.mod_revision
            && known.at.elapsed() < RENEWAL
        {
            return Ok(known.live.clone());
        }
        let subject = Subject {
            common_name: PROXY.to_owned(),
            ..Subject::default()
        };
        let credential = authority(&stored)?.issue(&subject);
        let credential = credential.map_err(|error| error.to_string())?;
        let live = Live::new(&credential).map_err(|error| error.to_string())?;
        *issued = Some(Issued {
            revision: stored.mod_revision,
            at: Instant::now(),
            live: live.clone(),
        });
        Ok(live)
    }
}

pub(crate) fn authority(stored: &Stored) -> Result<Authority, String> {
    let secret = stored.value().map_err(|status| status.message)?;
    let part = |name: &str| {
        let text = secret["data"][name].as_str().unwrap_or_default();
        let bytes = STANDARD.decode(text).map_err(|error| error.to_string());
        bytes.and_then(|bytes| String::from_utf8(bytes).map_err(|error| error.to_string()))
    };
    let made = Authority::from_pem(&part("tls.crt")?, &part("tls.key")?);
    made.map_err(|error| format!("secret {NAMESPACE}/{AUTHORITY}: {error}"))
}
