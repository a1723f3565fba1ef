//! Automatic repair of a damaged store: the records in the data directory. [`crate::replication::store_replacement`]
//! acts on them, and [`trireme_raft::repair`] describes the protocol.
//!
//! Two files outside the store support a repair. `members.json` lists the servers to ask for an intact copy.
//! `repair.json` names the server ID whose store is damaged. That record survives a restart, so a damaged store is never
//! opened again, even if it is half moved or its damage cannot be detected locally.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use trireme_raft::repair::Unrepairable;
use trireme_raft::{Failure, Member, Replica};

use crate::replication::set_aside;
use crate::runtime::retry::{LIFECYCLE_BACKOFF, sleep_with_backoff};
use crate::storage::directory::{Directory, DirectoryError, Identity};
use crate::storage::remount::Remounted;

pub const MEMBERS_FILE: &str = "members.json";
const RECORD_FILE: &str = "repair.json";
pub const NO_COPY_ADVICE: &str = "restore a backup with `trireme backup restore`, or keep the readable part of this store with \
    `trireme recover --force-new-cluster --accept-data-loss`";

/// The error with which a server stops after finding damage while running. Starting the server again repairs its store.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}: the store is damaged; the server must restart to refill its store from the other servers"
)]
pub struct RestartToRepair(String);

/// Damage that the checks at startup may be unable to find.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Damage {
    pub cause: String,
    /// True if the store may have acknowledged writes that the other servers lack.
    #[serde(default)]
    pub has_unique_writes: bool,
}

/// The contents of `repair.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RepairRecord {
    /// The ID that this server had when its store was last found to be damaged.
    damaged_id: Option<u64>,
    #[serde(flatten)]
    last_damage: Damage,
    /// The number of times that this server's store has been found to be damaged.
    pub count: u64,
    /// True if the file is itself damaged, so that it is unknown whether the store is.
    #[serde(skip)]
    pub is_unreadable: bool,
}

impl RepairRecord {
    pub fn read(directory: &Directory) -> Result<RepairRecord> {
        let parsed = match directory.read(RECORD_FILE) {
            Ok(None) => return Ok(RepairRecord::default()),
            Ok(Some(text)) => serde_json::from_str(&text).ok(),
            Err(error) if error.is_invalid_content() => None,
            Err(error) => return Err(error.into()),
        };
        Ok(parsed.unwrap_or_else(|| RepairRecord {
            is_unreadable: true,
            ..RepairRecord::default()
        }))
    }

    fn write(&self, directory: &Directory) -> Result<()> {
        Ok(directory.write_json(RECORD_FILE, self)?)
    }

    /// Returns the damage if the server's current store must be assumed to be damaged.
    pub fn damage(&self, identity: &Identity) -> Option<Damage> {
        if self.is_unreadable {
            return Some(Damage {
                cause: format!("{RECORD_FILE} is unreadable, and may have recorded damage"),
                has_unique_writes: false,
            });
        }
        (self.damaged_id == Some(identity.id)).then(|| self.last_damage.clone())
    }

    /// Returns true if the server has replaced a damaged store and is not yet a voter again.
    pub fn is_refilling(&self, identity: &Identity) -> bool {
        self.damaged_id.is_some() && !identity.member
    }
}

pub fn record_damage(directory: &Directory, identity: &Identity, damage: &Damage) -> Result<()> {
    let record = RepairRecord::read(directory)?;
    if record.damaged_id == Some(identity.id) {
        return Ok(());
    }
    let record = RepairRecord {
        damaged_id: Some(identity.id),
        last_damage: damage.clone(),
        count: record.count + 1,
        is_unreadable: false,
    };
    record.write(directory)
}

/// Records that a data directory that has just been mounted is outdated, if the `running` server has taken its place in
/// the same cluster. Several such directories could otherwise form a quorum, and undo all writes since they were in use.
pub fn record_outdated_mount(data: &Path, running: &Identity, cluster: &str) -> Result<()> {
    let mounted = Directory::at(data);
    let Some((identity, ca_pem)) = mounted.identity()?.zip(mounted.read("tls/peer-ca.pem")?) else {
        return Ok(());
    };
    let has_replaced = running.member && identity.id != running.id;
    if !has_replaced || crate::replication::replica::cluster(&ca_pem)? != cluster {
        return Ok(());
    }

    let damage = Damage {
        cause: "this disk is older than the data that it was mounted over; to use that data, unmount it".to_owned(),
        has_unique_writes: false,
    };
    record_damage(&mounted, &identity, &damage)
}

/// Forgets the damage and the other members, after disaster recovery has made this server the only member.
pub fn reset(directory: &Directory) -> Result<()> {
    directory.write(MEMBERS_FILE, "{}")?;
    forget_damage(directory)
}

pub fn forget_damage(directory: &Directory) -> Result<()> {
    let record = RepairRecord {
        damaged_id: None,
        is_unreadable: false,
        ..RepairRecord::read(directory).unwrap_or_default()
    };
    record.write(directory)
}

/// An entry of `members.json`.
#[derive(Serialize, Deserialize)]
struct SavedMember {
    name: String,
    peer_address: String,
    /// Empty in the files of release 0.2.0.
    #[serde(default)]
    api_address: String,
}

/// Returns the members that this server last knew of. A missing or unreadable file means that none are known.
pub fn known_members(directory: &Directory) -> BTreeMap<u64, Member> {
    let text = directory.read(MEMBERS_FILE).ok().flatten();
    let saved: Option<BTreeMap<u64, SavedMember>> =
        text.and_then(|text| serde_json::from_str(&text).ok());
    let members = saved.into_iter().flatten().map(|(id, saved)| {
        let member = Member {
            name: saved.name,
            peer_address: saved.peer_address,
            api_address: saved.api_address,
        };
        (id, member)
    });
    members.collect()
}

pub fn save_members(
    directory: &Directory,
    members: &BTreeMap<u64, Member>,
) -> Result<(), DirectoryError> {
    let saved = members.iter().map(|(id, member)| {
        let saved = SavedMember {
            name: member.name.clone(),
            peer_address: member.peer_address.clone(),
            api_address: member.api_address.clone(),
        };
        (*id, saved)
    });
    directory.write_json(MEMBERS_FILE, &saved.collect::<BTreeMap<_, _>>())
}

/// Keeps `members.json` equal to the Raft membership until the replica stops.
pub async fn save_membership_changes(directory: Directory, replica: Arc<Replica>) {
    let mut known = BTreeMap::new();
    while let Some(members) = replica.members_changed(&known).await {
        known = members.clone();
        let directory = directory.clone();
        let saving = tokio::task::spawn_blocking(move || save_members(&directory, &members));
        if let Ok(Err(error)) = saving.await {
            tracing::warn!(%error, "failed to save the member list, which an automatic repair needs");
        }
    }
}

/// Returns the error with which the server exits after its replica has stopped.
pub async fn store_error(
    directory: &Directory,
    identity: &Identity,
    replica: &Replica,
    failure: Failure,
    shutdown: &CancellationToken,
) -> anyhow::Error {
    match failure {
        Failure::Damaged(cause) => {
            let members = replica.status().members;
            let damage = Damage {
                cause,
                has_unique_writes: replica.has_unique_writes(),
            };
            stop_for_repair(directory, identity, &members, damage, shutdown).await
        }
        Failure::Stopped(reason) => anyhow::anyhow!("the store has failed: {reason}"),
    }
}

/// Records damage that a running replica has found, and returns the error with which the server stops.
pub async fn stop_for_repair(
    directory: &Directory,
    identity: &Identity,
    members: &BTreeMap<u64, Member>,
    damage: Damage,
    shutdown: &CancellationToken,
) -> anyhow::Error {
    let cause = &damage.cause;
    if !members.is_empty() && members.values().all(|member| member.name == identity.name) {
        // Leave no record. If the fault was transient, the only copy of the data must still open.
        return unrepairable(directory, cause, Unrepairable::NoIntactCopy);
    }
    // Do not exit without the record. The store may pass the checks at startup, and the server would then vote again.
    let mut backoff = LIFECYCLE_BACKOFF;
    while let Err(error) = record_damage(directory, identity, &damage) {
        if directory.is_hidden() {
            return Remounted(directory.root().to_owned()).into();
        }
        tracing::error!(%error, cause, "failed to record that the store is damaged; retrying");
        if sleep_with_backoff(&mut backoff, shutdown).await.is_err() {
            return error.context(format!("{cause}: the store is damaged"));
        }
    }
    if !members.is_empty()
        && let Err(error) = save_members(directory, members)
    {
        tracing::warn!(%error, "failed to save the member list");
    }
    RestartToRepair(damage.cause).into()
}

pub fn unrepairable(directory: &Directory, cause: &str, reason: Unrepairable) -> anyhow::Error {
    let next_step = match reason {
        Unrepairable::NoIntactCopy => NO_COPY_ADVICE.to_owned(),
        Unrepairable::Removed => set_aside::rejoin_advice(directory),
    };
    anyhow::anyhow!("{cause}: the store is damaged, and {reason}; {next_step}")
}
