//! The writes to the rotation record: starting a rotation, advancing it, and finishing it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use jiff::Timestamp;
use tonic::Status;
use trireme_api::revocation::NODE_PROGRESS;
use trireme_identity::{CertificateAuthority, MAX_ACCESS_DELAY, subject_common_name};
use trireme_proto::raft::StageRequest;
use trireme_proto::v1::{RotationStatus, rotation_status};
use trireme_raft::{Member, Replica};

use super::next_keys::{NextCa, NextKeys, key_fingerprint};
use super::{Key, MEMBER_PROGRESS, Phase, Progress, RECORD, Rotation, Rotator};
use crate::security::access::records::{self, Record, RecordError};
use crate::security::access::{members, node_names};
use crate::security::bootstrap::GENERATED_CA_NAME;
use crate::security::secrets::root;
use crate::security::token::{self, TokenScope};
use crate::witness;

const CLUSTER_CAS: &str = "/credentials/cluster-cas/";
/// Time for pods to use tokens from the next service account key. A node renews them within 30 s, and client-go reads its
/// token file every minute.
const TOKEN_RENEWAL_SECONDS: i64 = 100;
/// Time after which no connection with a dropped credential remains.
const SETTLE_DELAY: Duration = MAX_ACCESS_DELAY.saturating_add(Duration::from_millis(500));

/// Records that the cluster uses a CA, so that no rotation returns to it.
pub async fn record_cluster_ca(replica: &Replica, ca: &CertificateAuthority) -> Result<()> {
    let key = format!("{CLUSTER_CAS}{}", key_fingerprint(ca.key_pem())?);
    Ok(records::ensure(replica, key, true).await?)
}

fn internal(error: anyhow::Error) -> Status {
    Status::internal(format!("{error:#}"))
}

impl Rotation {
    fn enter(&self, phase: Phase) -> Rotation {
        Rotation {
            phase,
            since: Timestamp::now().as_second(),
            ..self.clone()
        }
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.phase != Phase::Done
    }

    /// A witness has no other key than that of its peer certificate.
    fn concerns(&self, member: &Member) -> bool {
        !member.is_witness() || self.keys.contains(&Key::PeerCa)
    }

    fn concerns_nodes(&self) -> bool {
        self.keys.contains(&Key::ClusterCa) || self.keys.contains(&Key::ServiceAccount)
    }
}

impl Rotator {
    /// Reads the record after a read barrier.
    async fn current(&self) -> Result<Record<Rotation>, RecordError> {
        records::catch_up(&self.replica).await?;
        records::check_supported(&self.replica)?;
        Rotation::read(&self.replica, &self.cluster)
    }

    async fn write(&self, record: &Record<Rotation>, next: &Rotation) -> Result<(), RecordError> {
        records::commit(&self.replica, record.replacement(next)?).await?;
        tracing::info!(step = next.step(), "updated the key rotation");
        Ok(())
    }

    /// Starts a rotation of `keys`, or sends the keys of the one in progress to the servers again. If a removed server has
    /// those keys, a new rotation replaces that one, and drops its keys too.
    pub async fn start(
        &self,
        mut keys: BTreeSet<Key>,
        provided: Option<CertificateAuthority>,
        may_generate_ca: bool,
    ) -> Result<(), Status> {
        let _starting = self.starting.lock().await;
        let record = self.current().await?;
        let provided_key = provided.as_ref().map(|ca| key_fingerprint(ca.key_pem()));
        let provided_key = provided_key.transpose().map_err(internal)?;

        let current = record
            .value
            .as_ref()
            .filter(|rotation| rotation.is_in_progress());
        if let Some(exposed) = current.filter(|current| !self.removed_servers(current).is_empty()) {
            keys.extend(&exposed.keys);
        } else if let Some(current) = current {
            let has_same_ca = provided_key.is_none()
                || provided_key.as_ref() == current.fingerprints.get(&Key::ClusterCa);
            if !keys.is_subset(&current.keys) || !has_same_ca {
                return Err(Status::failed_precondition(
                    "a rotation of other keys is in progress; finish it first with `trireme certificates rotate --finish`",
                ));
            }
            let next = NextKeys::load(&self.credentials.directory, current.id);
            return self.stage(current.id, &next.map_err(internal)?).await;
        }

        keys.extend(self.abandoned_keys()?);
        if keys.contains(&Key::ClusterCa) && provided.is_none() && !may_generate_ca {
            self.check_ca_is_generated()?;
        }
        if let Some(key) = provided_key
            && Record::<bool>::read(&self.replica, format!("{CLUSTER_CAS}{key}"))?.revision > 0
        {
            return Err(Status::failed_precondition(
                "this cluster has used that CA's key before, so its earlier certificates would be valid again; create a \
                 CA with a new key",
            ));
        }
        let next = NextKeys::generate(&keys, provided, &self.credentials, &self.cluster);
        let next = next.map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
        self.begin(&record, &next).await
    }

    /// Keeps a rotation from replacing a company's CA by accident.
    fn check_ca_is_generated(&self) -> Result<(), Status> {
        let name = subject_common_name(self.credentials.ca().certificate_pem());
        match name.is_ok_and(|name| name.starts_with(GENERATED_CA_NAME)) {
            true => Ok(()),
            false => Err(Status::failed_precondition(
                "the cluster uses your own CA: pass the next one with --ca-certificate and --ca-key, or add --generate-ca",
            )),
        }
    }

    /// Returns the keys of the rotation that was in progress when a forced recovery replaced the cluster.
    fn abandoned_keys(&self) -> Result<BTreeSet<Key>, Status> {
        let stored = Record::<Rotation>::read(&self.replica, RECORD.to_owned())?.value;
        let replaced = self.credentials.directory.replaced_clusters();
        let replaced = replaced.map_err(|error| internal(error.into()))?;
        let abandoned =
            stored.filter(|old| old.is_in_progress() && replaced.contains(&old.cluster));
        Ok(abandoned.map(|old| old.keys).unwrap_or_default())
    }

    async fn begin(&self, record: &Record<Rotation>, next: &NextKeys) -> Result<(), Status> {
        let id = rand::random();
        let servers = self.server_names();
        self.stage(id, next).await?;

        let next_fingerprints = next.fingerprints().map_err(internal)?;
        let previous = record.value.clone().map(|previous| previous.fingerprints);
        let peer_ca_pem = next.peer_ca.as_ref().map(|ca| ca.bundle_pem.clone());
        let mut rotation = Rotation {
            id,
            cluster: self.cluster.clone(),
            keys: next_fingerprints.keys().copied().collect(),
            servers,
            phase: Phase::Accept,
            since: Timestamp::now().as_second(),
            fingerprints: previous.unwrap_or_default(),
            peer_ca_pem: peer_ca_pem.unwrap_or_default(),
            witness_certificates: BTreeMap::new(),
        };
        rotation.fingerprints.extend(next_fingerprints);
        Ok(self.write(record, &rotation).await?)
    }

    /// Saves the next keys on every server. They are sent to the members' addresses, and no caller can request them.
    async fn stage(&self, rotation: u64, next: &NextKeys) -> Result<(), Status> {
        let keys = serde_json::to_string(next).map_err(|error| internal(error.into()))?;
        let request = StageRequest { rotation, keys };
        let status = self.replica.status();
        let servers = status.api_servers().map(|(_, member)| member);
        let sending = servers.map(|member| async {
            let sent = self.peers.stage_keys(&member.api_address, request.clone());
            sent.await.map_err(|error| {
                Status::failed_precondition(format!(
                    "failed to send the next keys to server {} ({}): try again when it is ready, or remove it with \
                     `trireme member remove`",
                    member.name,
                    error.message()
                ))
            })
        });
        futures_util::future::try_join_all(sending).await?;
        Ok(())
    }

    /// Saves the next keys that a server has sent.
    pub fn save_staged(&self, request: &StageRequest) -> Result<(), Status> {
        let file = NextKeys::file(request.rotation);
        let saved = self.credentials.directory.write(&file, &request.keys);
        saved.map_err(|error| internal(error.into()))
    }

    /// Performs the leader's next step, if all members have applied the current phase.
    pub(super) async fn advance(&self) -> Result<()> {
        let record = Rotation::read(&self.replica, &self.cluster)?;
        let Some(rotation) = record
            .value
            .as_ref()
            .filter(|rotation| rotation.is_in_progress())
        else {
            return Ok(());
        };
        if !self.pending_members(rotation)?.is_empty() {
            return Ok(());
        }

        match rotation.phase {
            // A leader whose clock was ahead has begun the phase. Its wait would last until that date.
            Phase::Issue
                if rotation.since > Timestamp::now().as_second() + TOKEN_RENEWAL_SECONDS =>
            {
                self.write(&record, &rotation.enter(Phase::Issue)).await?;
            }
            Phase::Accept => {
                // A join token names the cluster CA, and a server token would obtain any next key.
                let renames_ca = rotation.keys.contains(&Key::ClusterCa);
                self.revoke_tokens(renames_ca).await?;
                let mut next = rotation.enter(Phase::Issue);
                next.witness_certificates = self.sign_witness_requests(rotation)?;
                self.write(&record, &next).await?;
            }
            Phase::Issue if rotation.keys.contains(&Key::Root) => {
                let newest = root::of(&self.credentials.directory)?[0];
                self.keyring.switch_root(&newest).await?;
            }
            Phase::Drop => {
                if rotation.keys.contains(&Key::ServiceAccount) {
                    token::revoke_bootstrap_tokens(&self.client, &self.replica).await?;
                }
                // Until now, a previous credential could create tokens.
                tokio::time::sleep(SETTLE_DELAY).await;
                self.revoke_tokens(false).await?;
                self.write(&record, &rotation.enter(Phase::Done)).await?;
            }
            Phase::Issue | Phase::Done => {}
        }
        Ok(())
    }

    async fn revoke_tokens(&self, includes_node_tokens: bool) -> Result<()> {
        records::catch_up(&self.replica).await?;
        let is_selected = |scope| includes_node_tokens || scope != TokenScope::Nodes;
        token::revoke_by_scope(&self.client, &self.replica, is_selected).await
    }

    fn sign_witness_requests(&self, rotation: &Rotation) -> Result<BTreeMap<String, String>> {
        let mut certificates = BTreeMap::new();
        let next = NextKeys::load(&self.credentials.directory, rotation.id)?;
        let Some(ca) = next.peer_ca else {
            return Ok(certificates);
        };

        let progress = records::list::<Progress>(&self.replica, MEMBER_PROGRESS)?;
        let all = self.replica.status().members;
        for member in all.values().filter(|member| member.is_witness()) {
            let request = progress.get(&member.name);
            let request = request.context("a witness has not sent its request yet")?;
            let epoch = members::peer_epoch(&self.replica, &self.cluster, &member.name)?;
            let ca = ca.authority()?.with_epoch(epoch);
            let ca = ca.with_lifetime(witness::CERTIFICATE_LIFETIME);
            let signed = ca.sign(&request.request_pem, &witness::subject(member))?;
            certificates.insert(member.name.clone(), signed);
        }
        Ok(certificates)
    }

    /// Begins the phase `Drop`. Unless `now` is set, this fails while a node or a pod may need a previous key.
    pub async fn finish(&self, now: bool) -> Result<(), Status> {
        let record = self.current().await?;
        let Some(rotation) = record
            .value
            .as_ref()
            .filter(|rotation| rotation.is_in_progress())
        else {
            return self.adopt_unfinished(&record).await;
        };
        if rotation.phase == Phase::Drop {
            return Ok(());
        }

        let status = self.status_of(rotation)?;
        let is_issued = rotation.phase == Phase::Issue
            && status.pending_servers.is_empty()
            && status.pending_secrets == 0;
        let is_adopted = status.pending_nodes.is_empty() && status.pending_seconds == 0;
        if !is_issued || !(is_adopted || now) {
            return Err(Status::failed_precondition(
                "the previous keys are still needed; `trireme certificates rotate --status` shows by whom",
            ));
        }
        Ok(self.write(&record, &rotation.enter(Phase::Drop)).await?)
    }

    /// Starts a rotation to the current cluster CA if that still has predecessors, so that they can be dropped.
    async fn adopt_unfinished(&self, record: &Record<Rotation>) -> Result<(), Status> {
        if !self.abandoned_keys()?.is_empty() {
            return Err(Status::failed_precondition(
                "a forced recovery has abandoned the rotation; run `trireme certificates rotate` first",
            ));
        }
        let unfinished = NextCa::of_unfinished_rotation(&self.credentials.ca());
        let Some(ca) = unfinished.map_err(internal)? else {
            return Ok(());
        };
        let next = NextKeys {
            cluster_ca: Some(ca),
            ..NextKeys::default()
        };
        self.begin(record, &next).await
    }

    /// Prepares for a replacement of the cluster CA by the command of release 0.3.0, which bypasses the record.
    pub async fn forget_cluster_ca(&self) -> Result<(), Status> {
        if !records::is_supported(&self.replica) {
            return Ok(());
        }
        let record = self.current().await?;
        match record.value.clone() {
            Some(rotation) if rotation.phase != Phase::Done => Err(Status::failed_precondition(
                "a key rotation is in progress; finish it with `trireme certificates rotate --finish`",
            )),
            Some(mut rotation) => {
                rotation.fingerprints.remove(&Key::ClusterCa);
                Ok(self.write(&record, &rotation).await?)
            }
            None => Ok(()),
        }
    }

    pub async fn status(&self) -> Result<RotationStatus, Status> {
        match self.current().await?.value {
            Some(rotation) => self.status_of(&rotation),
            None => Ok(RotationStatus {
                abandoned_keys: self.abandoned_keys()?.iter().map(Key::to_string).collect(),
                ..RotationStatus::default()
            }),
        }
    }

    fn status_of(&self, rotation: &Rotation) -> Result<RotationStatus, Status> {
        let phase = match rotation.phase {
            Phase::Accept => rotation_status::Phase::Accept,
            Phase::Issue => rotation_status::Phase::Issue,
            Phase::Drop => rotation_status::Phase::Drop,
            Phase::Done => rotation_status::Phase::None,
        };
        let mut status = RotationStatus {
            phase: phase.into(),
            keys: rotation.keys.iter().map(Key::to_string).collect(),
            removed_servers: self.removed_servers(rotation),
            ..RotationStatus::default()
        };
        if rotation.phase != Phase::Done {
            status.pending_servers = self.pending_members(rotation)?;
        }
        if rotation.phase != Phase::Accept && rotation.concerns_nodes() {
            let progress = records::list::<String>(&self.replica, NODE_PROGRESS)?;
            let step = rotation.step();
            status.pending_nodes = node_names::all(&self.replica)?;
            let nodes = &mut status.pending_nodes;
            nodes.retain(|node| progress.get(node) != Some(&step));
        }

        let is_issuing = |key| rotation.phase == Phase::Issue && rotation.keys.contains(&key);
        if is_issuing(Key::ServiceAccount) {
            let remaining = rotation.since + TOKEN_RENEWAL_SECONDS - Timestamp::now().as_second();
            status.pending_seconds = remaining.clamp(0, TOKEN_RENEWAL_SECONDS).unsigned_abs();
        }
        if is_issuing(Key::Root) {
            let secrets = self.keyring.encryption_status()?;
            let is_switched = rotation.fingerprints.get(&Key::Root) == Some(&secrets.root);
            status.pending_secrets = match is_switched {
                true => secrets.outdated,
                false => secrets.secrets.max(1),
            };
        }
        Ok(status)
    }

    fn server_names(&self) -> BTreeSet<String> {
        let status = self.replica.status();
        let servers = status.api_servers();
        servers.map(|(_, member)| member.name.clone()).collect()
    }

    fn removed_servers(&self, rotation: &Rotation) -> Vec<String> {
        let current = self.server_names();
        rotation.servers.difference(&current).cloned().collect()
    }

    /// Returns the names of the members that have not applied the current phase.
    fn pending_members(&self, rotation: &Rotation) -> Result<Vec<String>, RecordError> {
        let progress = records::list::<Progress>(&self.replica, MEMBER_PROGRESS)?;
        let step = rotation.step();
        let has_applied = |name| progress.get(name).is_some_and(|done| done.step == step);
        let all = self.replica.status().members;
        let pending = all
            .values()
            .filter(|member| rotation.concerns(member) && !has_applied(&member.name));
        Ok(pending.map(|member| member.name.clone()).collect())
    }
}
