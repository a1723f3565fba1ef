//! Automatic repair of a damaged store: the steps that concern the data directory. [`trireme_raft::repair`] describes
//! the protocol.
//!
//! Two files outside the store support a repair. `members.json` lists the servers to ask for an intact copy.
//! `repair.json` names the server ID whose store is damaged. That record survives a restart, so a damaged store is never
//! opened again, even if it is half moved or its damage cannot be detected locally.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_raft::damage::is_io_error;
use trireme_raft::fault_point::FaultPoint;
use trireme_raft::repair::{Unrepairable, new_server_id, wait_for_intact_quorum};
use trireme_raft::{Failure, Member, Replica};

use crate::backoff::{INITIAL_BACKOFF, sleep_with_backoff};
use crate::contents::has_store;
use crate::directory::{Directory, DirectoryError, Identity, device_and_inode};
use crate::member_record::from_proto;
use crate::remount::Remounted;
use crate::replica::PeerTransport;
use crate::set_aside;

const MEMBERS_FILE: &str = "members.json";
const RECORD_FILE: &str = "repair.json";
/// Interval at which a damaged server logs that it is still waiting for a quorum.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// How long a server whose disk has returned an I/O error waits for a quorum before it tries to open its store again.
const REOPEN_INTERVAL: Duration = Duration::from_secs(15);
/// How long a member with an empty store waits for its disk to be mounted, before it refills the store.
const MOUNT_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Interval at which a waiting server checks whether a disk has been mounted.
const MOUNT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between requests for the member list, if the server has not saved one.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
const NO_COPY_ADVICE: &str = "restore a backup with `trireme backup restore`, or keep the readable part of this store with \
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
    is_unreadable: bool,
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

fn record_damage(directory: &Directory, identity: &Identity, damage: &Damage) -> Result<()> {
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
    if !has_replaced || crate::replica::cluster(&ca_pem)? != cluster {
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

fn forget_damage(directory: &Directory) -> Result<()> {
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
    let mut backoff = INITIAL_BACKOFF;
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

fn unrepairable(directory: &Directory, cause: &str, reason: Unrepairable) -> anyhow::Error {
    let next_step = match reason {
        Unrepairable::NoIntactCopy => NO_COPY_ADVICE.to_owned(),
        Unrepairable::Removed => set_aside::rejoin_advice(directory),
    };
    anyhow::anyhow!("{cause}: the store is damaged, and {reason}; {next_step}")
}

/// Returns the members that the first responding server of `identity.others` reports.
async fn query_members(
    identity: &Identity,
    tls: &rustls::ClientConfig,
) -> Result<BTreeMap<u64, Member>> {
    let config = ClientConfig::new(identity.others.clone(), tls.clone(), "trireme-server");
    let client = Client::new(config)?;
    let status = loop {
        match client.cluster_status().await {
            Ok(status) => break status,
            Err(_) => tokio::time::sleep(QUERY_INTERVAL).await,
        }
    };
    let servers = status
        .servers
        .into_iter()
        .filter_map(|reported| reported.server);
    Ok(servers.map(from_proto).collect())
}

/// Waits until the other servers confirm that they have a quorum, and returns the membership.
async fn confirm_quorum(
    directory: &Directory,
    identity: &Identity,
    cause: &str,
    transport: &PeerTransport,
) -> Result<BTreeMap<u64, Member>> {
    let mut known = known_members(directory);
    if known.is_empty() {
        // Release 0.1.0 writes no member list.
        ensure!(
            !identity.others.is_empty(),
            "{cause}: the store is damaged, and {MEMBERS_FILE} lists no servers. If the cluster has other servers, start \
             this server with --join HOST:PORT instead of --bootstrap to repair it. Otherwise, {NO_COPY_ADVICE}"
        );
        let Some(tls) = &transport.api_tls else {
            bail!(
                "{cause}: the store is damaged, and {MEMBERS_FILE} lists no servers; {}",
                set_aside::rejoin_advice(directory)
            );
        };
        known = query_members(identity, tls).await?;
    }
    let dial = transport.dial.clone();
    let timing = transport.timing.clone();
    let confirmed = wait_for_intact_quorum(identity.name.clone(), known, dial, timing).await;
    confirmed.map_err(|reason| unrepairable(directory, cause, reason))
}

/// The disk that is mounted at the store's path, and whether it has a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreMount {
    device_and_inode: Option<(u64, u64)>,
    has_database: bool,
}

impl StoreMount {
    pub fn of(directory: &Directory) -> StoreMount {
        let store = directory.store();
        StoreMount {
            device_and_inode: device_and_inode(&store),
            has_database: store.join("db/CURRENT").exists(),
        }
    }
}

/// How a starting server has learned that its store is damaged.
pub enum Finding {
    Recorded(Damage),
    /// The store failed to open while `mount` was in place.
    FailedOpen {
        cause: String,
        mount: StoreMount,
    },
}

/// Waits until the other servers confirm that they have a quorum. Then sets the damaged store aside and gives the server
/// a new ID, with which the server must join the cluster. If no other server has an intact copy, leaves the store
/// unchanged.
///
/// Returns without replacing the store if the cause may have gone away, so that the caller tries to open it again. That is
/// the case if another disk has been mounted. It is also the case after an I/O error if no quorum responds, because an
/// outage of shared storage can hit several servers at once, and leave their stores intact.
pub async fn replace_store(
    directory: &Directory,
    identity: &mut Identity,
    finding: Finding,
    transport: &PeerTransport,
    shutdown: &CancellationToken,
) -> Result<()> {
    let (damage, mount) = match finding {
        Finding::Recorded(damage) => (damage, None),
        Finding::FailedOpen { cause, mount } => {
            let damage = Damage {
                cause,
                has_unique_writes: false,
            };
            (damage, Some(mount))
        }
    };
    let cause = &damage.cause;
    let is_record_unreadable = RepairRecord::read(directory)?.is_unreadable;
    let is_uncertain = is_io_error(cause) || is_record_unreadable;
    let may_be_intact = is_uncertain && identity.member && !FaultPoint::NeverReopen.fires();
    let is_remounted =
        || directory.is_hidden() || mount.is_some_and(|mount| mount != StoreMount::of(directory));
    let mount_delay = match has_store(directory) {
        Ok(false) if mount.is_some() => MOUNT_GRACE_PERIOD,
        _ => Duration::ZERO,
    };

    let rejecting = transport.reject_peers().await?;
    let confirmed = {
        let mut confirming = pin!(async {
            tokio::time::sleep(mount_delay).await;
            confirm_quorum(directory, identity, cause, transport).await
        });
        let mut reminders = tokio::time::interval(REMINDER_INTERVAL);
        let mut mount_checks = tokio::time::interval(MOUNT_POLL_INTERVAL);
        let mut reopening = pin!(tokio::time::sleep(REOPEN_INTERVAL));
        loop {
            tokio::select! {
                biased;
                confirmed = &mut confirming => break confirmed.map(Some),
                () = shutdown.cancelled() => bail!("{cause}: the store is damaged; stopped before it was repaired"),
                () = &mut reopening, if may_be_intact => break Ok(None),
                _ = mount_checks.tick() => if is_remounted() {
                    break Ok(None);
                },
                _ = reminders.tick() => tracing::error!(
                    cause,
                    "the store is damaged; waiting for the other servers to confirm that they have a quorum. If the \
                     quorum is lost permanently, run `trireme recover` on a server that is intact. If that has been \
                     done, run `trireme store set-aside` here and join again"
                ),
            }
        }
    };
    rejecting.stop().await;

    if directory.is_hidden() {
        return Err(Remounted(directory.root().to_owned()).into());
    }
    if is_remounted() {
        return Ok(());
    }
    let Ok(Some(members)) = confirmed else {
        if may_be_intact {
            forget_damage(directory)?;
        }
        if may_be_intact && is_record_unreadable {
            return Ok(());
        }
        return confirmed.map(drop);
    };
    start_refill(directory, identity, damage, members)
}

/// Sets the store aside and takes a new ID. The order of the steps makes a crash between any two of them safe: until the
/// new ID is saved, a restart finds the damage record and repeats all of them.
fn start_refill(
    directory: &Directory,
    identity: &mut Identity,
    damage: Damage,
    members: BTreeMap<u64, Member>,
) -> Result<()> {
    record_damage(directory, identity, &damage)?;
    save_members(directory, &members)?;
    let record = set_aside::Record {
        cause: damage.cause,
        is_deletable: !damage.has_unique_writes,
        needs_export: damage.has_unique_writes,
        ..set_aside::Record::default()
    };
    if let Some(store) = set_aside::move_store(directory, record)? {
        tracing::warn!(path = %store.path.display(), "set the damaged store aside");
        set_aside::make_room(directory, store.size_bytes())?;
    }

    let old_id = std::mem::replace(&mut identity.id, new_server_id());
    identity.member = false;
    // With an empty store, the server that created the cluster would otherwise create another one.
    identity.bootstrap = false;
    let others = members
        .into_values()
        .filter(|member| member.name != identity.name && !member.is_witness());
    identity.others = others.map(|member| member.api_address).collect();
    directory.write_identity(identity)?;
    tracing::warn!(
        old_id,
        id = identity.id,
        "refilling the store from the other servers"
    );
    Ok(())
}
