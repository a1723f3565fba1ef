//! Automatic repair of a damaged store: the steps that concern the data directory. [`trireme_raft::repair`] describes
//! the protocol.
//!
//! Two files outside the store support a repair. `members.json` lists the servers to ask for an intact copy.
//! `repair.json` names the server ID whose store is damaged. That record survives a restart, so a damaged store is never
//! opened again, even if it is half deleted or its damage cannot be detected locally.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_proto::v1::Server;
use trireme_raft::damage::is_io_error;
use trireme_raft::fault_point::FaultPoint;
use trireme_raft::repair::{Unrepairable, new_server_id, wait_for_intact_quorum};
use trireme_raft::{Member, Replica};

use crate::backoff::{INITIAL_BACKOFF, sleep_with_backoff};
use crate::directory::{Directory, Identity};
use crate::replica::PeerTransport;

const MEMBERS_FILE: &str = "members.json";
const RECORD_FILE: &str = "repair.json";
/// Interval at which a damaged server logs that it is still waiting for a quorum.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// How long a server whose disk has returned an I/O error waits for a quorum before it tries to open its store again.
const REOPEN_INTERVAL: Duration = Duration::from_secs(15);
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

/// The contents of `repair.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RepairRecord {
    /// The ID that this server had when its store was last found to be damaged.
    damaged_id: Option<u64>,
    /// The cause of that damage.
    pub cause: String,
    /// The number of times that this server's store has been found to be damaged.
    pub count: u64,
}

impl RepairRecord {
    pub fn read(directory: &Directory) -> Result<RepairRecord> {
        let Some(text) = directory.read(RECORD_FILE)? else {
            return Ok(RepairRecord::default());
        };
        let path = directory.path(RECORD_FILE);
        serde_json::from_str(&text).with_context(|| format!("failed to parse {}", path.display()))
    }

    fn write(&self, directory: &Directory) -> Result<()> {
        Ok(directory.write(RECORD_FILE, &serde_json::to_string_pretty(self)?)?)
    }

    /// Returns the cause of the damage if the server's current store is known to be damaged.
    pub fn damage(&self, identity: &Identity) -> Option<&str> {
        (self.damaged_id == Some(identity.id)).then_some(&self.cause)
    }

    /// Returns true if the server has replaced a damaged store and is not yet a voter again.
    pub fn is_refilling(&self, identity: &Identity) -> bool {
        self.damaged_id.is_some() && !identity.member
    }
}

fn record_damage(directory: &Directory, identity: &Identity, cause: &str) -> Result<()> {
    let record = RepairRecord::read(directory)?;
    if record.damage(identity).is_some() {
        return Ok(());
    }
    let record = RepairRecord {
        damaged_id: Some(identity.id),
        cause: cause.to_owned(),
        count: record.count + 1,
    };
    record.write(directory)
}

/// Forgets the damage and the other members, after disaster recovery has made this server the only member.
pub fn reset(directory: &Directory) -> Result<()> {
    directory.write(MEMBERS_FILE, "{}")?;
    forget_damage(directory)
}

fn forget_damage(directory: &Directory) -> Result<()> {
    let record = RepairRecord {
        damaged_id: None,
        ..RepairRecord::read(directory).unwrap_or_default()
    };
    record.write(directory)
}

/// An entry of `members.json`.
#[derive(Serialize, Deserialize)]
struct SavedMember {
    name: String,
    peer_address: String,
}

/// Returns the members that this server last knew of. A missing or unreadable file means that none are known.
fn known_members(directory: &Directory) -> BTreeMap<u64, Member> {
    let text = directory.read(MEMBERS_FILE).ok().flatten();
    let saved: Option<BTreeMap<u64, SavedMember>> =
        text.and_then(|text| serde_json::from_str(&text).ok());
    let member = |(id, SavedMember { name, peer_address })| {
        let api_address = String::new();
        (
            id,
            Member {
                name,
                peer_address,
                api_address,
            },
        )
    };
    saved.into_iter().flatten().map(member).collect()
}

fn save_members(directory: &Directory, members: &BTreeMap<u64, Member>) -> Result<()> {
    let saved = members.iter().map(|(id, member)| {
        let name = member.name.clone();
        let peer_address = member.peer_address.clone();
        (*id, SavedMember { name, peer_address })
    });
    let text = serde_json::to_string_pretty(&saved.collect::<BTreeMap<_, _>>())?;
    Ok(directory.write(MEMBERS_FILE, &text)?)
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

/// Records damage that a running replica has found, and returns the error with which the server stops.
pub async fn stop_for_repair(
    directory: &Directory,
    identity: &Identity,
    members: &BTreeMap<u64, Member>,
    cause: String,
    shutdown: &CancellationToken,
) -> anyhow::Error {
    if !members.is_empty() && members.values().all(|member| member.name == identity.name) {
        // Leave no record. If the fault was transient, the only copy of the data must still open.
        return unrepairable(&cause, Unrepairable::NoIntactCopy);
    }
    // Do not exit without the record. The store may pass the checks at startup, and the server would then vote again.
    let mut backoff = INITIAL_BACKOFF;
    while let Err(error) = record_damage(directory, identity, &cause) {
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
    RestartToRepair(cause).into()
}

fn unrepairable(cause: &str, reason: Unrepairable) -> anyhow::Error {
    let next_step = match reason {
        Unrepairable::NoIntactCopy => NO_COPY_ADVICE,
        Unrepairable::Removed => "to rejoin, empty the data directory and start with --join",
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
    let member = |server: Server| {
        let Server {
            id,
            name,
            api_address,
            peer_address,
        } = server;
        (
            id,
            Member {
                name,
                peer_address,
                api_address,
            },
        )
    };
    Ok(servers.map(member).collect())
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
        known = query_members(identity, &transport.api_tls).await?;
    }
    let dial = transport.dial.clone();
    let timing = transport.timing.clone();
    let confirmed = wait_for_intact_quorum(identity.name.clone(), known, dial, timing).await;
    confirmed.map_err(|reason| unrepairable(cause, reason))
}

/// Waits until the other servers confirm that they have a quorum. Then deletes the damaged store and gives the server a
/// new ID, with which the server must join the cluster. If no other server has an intact copy, leaves the store unchanged.
///
/// If the damage is an I/O error and no quorum responds, returns without replacing the store, so that the caller tries
/// to open it again. An outage of shared storage can hit several servers at once, and leave their stores intact.
pub async fn replace_store(
    directory: &Directory,
    identity: &mut Identity,
    cause: &str,
    transport: &PeerTransport,
    shutdown: &CancellationToken,
) -> Result<()> {
    let may_be_intact = is_io_error(cause) && identity.member && !FaultPoint::NeverReopen.fires();
    let rejecting = transport.reject_peers().await?;
    let confirmed = {
        let mut confirming = pin!(confirm_quorum(directory, identity, cause, transport));
        let mut reminders = tokio::time::interval(REMINDER_INTERVAL);
        let mut reopening = pin!(tokio::time::sleep(REOPEN_INTERVAL));
        loop {
            tokio::select! {
                biased;
                confirmed = &mut confirming => break confirmed.map(Some),
                () = shutdown.cancelled() => bail!("{cause}: the store is damaged; stopped before it was repaired"),
                () = &mut reopening, if may_be_intact => break Ok(None),
                _ = reminders.tick() => tracing::error!(
                    cause,
                    "the store is damaged; waiting for the other servers to confirm that they have a quorum. If the \
                     quorum is lost permanently, run `trireme recover` on a server that is intact"
                ),
            }
        }
    };
    rejecting.stop().await;

    let Ok(Some(members)) = confirmed else {
        if may_be_intact {
            forget_damage(directory)?;
        }
        return confirmed.map(drop);
    };

    // The order of these steps makes a crash between any two of them safe. Until the new ID is saved, a restart finds
    // the damage record and repeats all of the steps.
    record_damage(directory, identity, cause)?;
    save_members(directory, &members)?;
    let store = directory.store();
    clear(&store).with_context(|| format!("failed to empty {}", store.display()))?;

    let old_id = std::mem::replace(&mut identity.id, new_server_id());
    identity.member = false;
    // With an empty store, the server that created the cluster would otherwise create another one.
    identity.bootstrap = false;
    let others = members
        .into_values()
        .filter(|member| member.name != identity.name);
    identity.others = others.map(|member| member.api_address).collect();
    directory.write_identity(identity)?;
    tracing::warn!(
        old_id,
        id = identity.id,
        "deleted the damaged store; refilling it from the other servers"
    );
    Ok(())
}

/// Durably deletes the contents of a directory. The directory itself stays, because it may be a mount point.
fn clear(directory: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true if entry.file_name() == "lost+found" => {}
            true => std::fs::remove_dir_all(entry.path())?,
            false => std::fs::remove_file(entry.path())?,
        }
    }
    std::fs::File::open(directory)?.sync_all()
}
