//! A server's part in a rotation: it applies each phase to its files and to the running process.

use std::sync::Arc;

use anyhow::Result;
use tokio::sync::{Mutex, watch};
use trireme_api::Api;
use trireme_client::{Client, ClientConfig};
use trireme_raft::Replica;

use super::next_keys::{NextKeys, key_fingerprint};
use super::{Key, POLL_INTERVAL, Phase, Progress, Rotation};
use crate::cluster::peers::Peers;
use crate::cluster::startup::fence;
use crate::security::access::records;
use crate::security::credentials::{Credentials, SERVICE_ACCOUNT_KEY};
use crate::security::secrets::{Keyring, root};
use crate::security::service_account_keys;
use crate::storage::directory::port_of;

/// Starts, advances and applies rotations on one server.
pub struct Rotator {
    pub replica: Arc<Replica>,
    pub credentials: Arc<Credentials>,
    pub(super) keyring: Arc<Keyring>,
    pub(super) peers: Peers,
    /// A client of this server's own API.
    pub client: Client,
    /// The ID of the Raft cluster.
    pub cluster: String,
    /// The step that this process has applied, which is empty without a rotation.
    pub applied: watch::Sender<String>,
    /// Held while this server starts a rotation, so that a retried request finds that rotation.
    pub(super) starting: Mutex<()>,
}

impl Rotator {
    pub fn new(
        replica: &Arc<Replica>,
        credentials: &Arc<Credentials>,
        keyring: &Arc<Keyring>,
        tls: &rustls::ClientConfig,
        cluster: &str,
    ) -> Result<Arc<Rotator>> {
        let local = format!("127.0.0.1:{}", port_of(&credentials.identity.api_address)?);
        Ok(Arc::new(Rotator {
            replica: replica.clone(),
            credentials: credentials.clone(),
            keyring: keyring.clone(),
            peers: Peers::new(tls.clone()),
            client: Client::fixed(ClientConfig::new(vec![local], tls.clone(), "trireme"))?,
            cluster: cluster.to_owned(),
            applied: watch::Sender::default(),
            starting: Mutex::default(),
        }))
    }

    /// Follows the rotation record. Returns the error to stop with if this server has missed a rotation.
    pub async fn run(&self, api: &Api) -> anyhow::Error {
        let mut applied = None;
        let mut last_error = String::new();
        loop {
            match self.reconcile(api, &mut applied).await {
                Ok(None) => last_error.clear(),
                Ok(Some(outdated)) => {
                    let reason = format!("its {outdated} is from before the last key rotation");
                    return fence(&self.credentials.directory, &reason);
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    if error != last_error {
                        tracing::warn!(error, "failed to continue the key rotation; retrying");
                        last_error = error;
                    }
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the key that this server has missed the rotation of, if any.
    async fn reconcile(
        &self,
        api: &Api,
        applied: &mut Option<(u64, Phase)>,
    ) -> Result<Option<Key>> {
        let Some(mut rotation) = Rotation::read(&self.replica, &self.cluster)?.value else {
            return Ok(None);
        };
        if *applied != Some((rotation.id, rotation.phase)) {
            // A replica that is catching up passes through phases that its files have left behind.
            records::catch_up(&self.replica).await?;
            let current = Rotation::read(&self.replica, &self.cluster)?.value;
            rotation = current.unwrap_or(rotation);

            if let Some(outdated) = self.outdated_key(&rotation)? {
                return Ok(Some(outdated));
            }
            self.apply(api, &rotation).await?;
            self.applied.send_replace(rotation.step());
            *applied = Some((rotation.id, rotation.phase));
        }

        if self.replica.leadership().borrow().is_leader {
            self.advance().await?;
        }
        Ok(None)
    }

    async fn apply(&self, api: &Api, rotation: &Rotation) -> Result<()> {
        let credentials = &self.credentials;
        let directory = &credentials.directory;
        let phase = rotation.phase;
        if phase == Phase::Done {
            return Ok(NextKeys::remove_all(directory, rotation.id)?);
        }
        let next = NextKeys::load(directory, rotation.id)?;

        // Without its file, the root key derives from the peer CA.
        if next.peer_ca.is_some() || next.root_key.is_some() {
            let roots = root::add(directory, next.root_key.as_deref())?;
            self.keyring.set_roots(roots);
        }
        if let Some(ca) = &next.peer_ca {
            credentials.replace_peer_ca(&ca.files(phase, &credentials.peer_ca())?)?;
        }
        if let Some(key) = &next.service_account_key {
            let current = service_account_keys::read(directory)?;
            let text = NextKeys::service_account_file(key, phase, &current);
            directory.write(SERVICE_ACCOUNT_KEY, &text)?;
            api.set_service_account_keys(&text)?;
            credentials.announce_rotation();
        }
        if let Some(ca) = &next.cluster_ca {
            credentials.rotate_ca(&ca.files(phase, &credentials.ca())?)?;
        }

        let progress = Progress {
            step: rotation.step(),
            request_pem: String::new(),
        };
        let name = &credentials.identity.name;
        progress.report(&self.replica, name).await?;
        tracing::info!(
            step = rotation.step(),
            "applied a phase of the key rotation"
        );
        Ok(())
    }

    /// Compares this server's keys with those of the completed rotations.
    fn outdated_key(&self, rotation: &Rotation) -> Result<Option<Key>> {
        let directory = &self.credentials.directory;
        for (key, expected) in &rotation.fingerprints {
            if rotation.phase != Phase::Done && rotation.keys.contains(key) {
                continue;
            }
            let own = match key {
                Key::ClusterCa => key_fingerprint(self.credentials.ca().key_pem())?,
                Key::PeerCa => key_fingerprint(self.credentials.peer_ca().key_pem())?,
                Key::ServiceAccount => key_fingerprint(&service_account_keys::read(directory)?)?,
                Key::Root => root::name(&root::of(directory)?[0]),
            };
            if own != *expected {
                return Ok(Some(*key));
            }
        }
        Ok(None)
    }

    /// Returns true if this server has applied the step in its replica, so that nodes may learn its keys from it.
    pub fn is_current(&self) -> Result<bool, records::RecordError> {
        let rotation = Rotation::read(&self.replica, &self.cluster)?.value;
        let step = rotation.map(|rotation| rotation.step());
        Ok(step.unwrap_or_default() == *self.applied.borrow())
    }
}
