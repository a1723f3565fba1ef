//! A witness's part in a rotation of the peer CA. It has no CA key, so it gets its certificate through the store.

use std::sync::Arc;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use trireme_identity::{
    Credential, ReloadableCertificate, TrustStore, certificate_request, merge_bundles,
};
use trireme_raft::Replica;

use super::{Key, POLL_INTERVAL, Phase, Progress, Rotation};
use crate::security::access::records;
use crate::storage::directory::Directory;

const REQUEST_FILE: &str = "tls/next-peer-request.json";
const BUNDLE_FILE: &str = "tls/peer-ca.pem";

/// The witness's next key. The certificate is public, so the key must be new too.
#[derive(Serialize, Deserialize)]
struct Request {
    rotation: u64,
    key_pem: String,
    request_pem: String,
}

pub struct WitnessRotator {
    pub directory: Directory,
    pub name: String,
    pub replica: Arc<Replica>,
    pub cluster: String,
    pub trust: Arc<TrustStore>,
    pub certificate: Arc<ReloadableCertificate>,
}

impl WitnessRotator {
    /// Follows the rotation record. Never returns.
    pub async fn run(self) {
        let mut applied = String::new();
        let mut last_error = String::new();
        loop {
            if let Err(error) = self.reconcile(&mut applied).await {
                let error = format!("{error:#}");
                if error != last_error {
                    tracing::warn!(error, "failed to continue the key rotation; retrying");
                    last_error = error;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn pending(&self, applied: &str) -> Result<Option<Rotation>> {
        let rotation = Rotation::read(&self.replica, &self.cluster)?.value;
        Ok(rotation.filter(|rotation| {
            rotation.keys.contains(&Key::PeerCa)
                && rotation.phase != Phase::Done
                && rotation.step() != applied
        }))
    }

    async fn reconcile(&self, applied: &mut String) -> Result<()> {
        if self.pending(applied)?.is_none() {
            return Ok(());
        }
        records::catch_up(&self.replica).await?;
        let Some(rotation) = self.pending(applied)? else {
            return Ok(());
        };

        let request = self.request(rotation.id)?;
        if rotation.phase != Phase::Accept {
            self.use_certificate(&rotation, request.key_pem)?;
        }
        let bundle = match rotation.phase {
            Phase::Drop => rotation.peer_ca_pem.clone(),
            _ => merge_bundles(&[&self.trust.ca_bundle_pem(), &rotation.peer_ca_pem])?,
        };
        self.directory.write(BUNDLE_FILE, &bundle)?;
        self.trust.replace(&bundle)?;

        let progress = Progress {
            step: rotation.step(),
            request_pem: request.request_pem,
        };
        progress.report(&self.replica, &self.name).await?;
        *applied = rotation.step();
        Ok(())
    }

    /// Returns the request for a rotation, and creates it the first time.
    fn request(&self, rotation: u64) -> Result<Request> {
        let text = self.directory.read(REQUEST_FILE)?.unwrap_or_default();
        let stored = serde_json::from_str::<Request>(&text).ok();
        if let Some(stored) = stored.filter(|stored| stored.rotation == rotation) {
            return Ok(stored);
        }
        let (key_pem, request_pem) = certificate_request()?;
        let request = Request {
            rotation,
            key_pem,
            request_pem,
        };
        self.directory.write_json(REQUEST_FILE, &request)?;
        Ok(request)
    }

    fn use_certificate(&self, rotation: &Rotation, key_pem: String) -> Result<()> {
        const ADVICE: &str = "this witness has no certificate from the next peer CA; remove it with `trireme member \
            remove`, and let it join again after the rotation";
        let certificate = rotation.witness_certificates.get(&self.name);
        let credential = Credential {
            certificate_pem: certificate.context(ADVICE)?.clone(),
            key_pem,
        };
        credential.check_key().context(ADVICE)?;
        self.directory.replace_credential("peer", &credential)?;
        Ok(self.certificate.replace(&credential)?)
    }
}
