//! Disaster recovery: forces a new single-member cluster from one surviving server after a permanent loss of quorum.

use std::path::Path;

use anyhow::{Context, Result, bail};
use trireme_identity::{CertificateAuthority, Credential};
use trireme_raft::damage::damage_of;
use trireme_raft::force_new_cluster::{Survivor, force_new_cluster, inspect, restore_store};
use trireme_raft::rocks::Owner;

use crate::backup::export::ReadableStore;
use crate::cluster::startup::reject_interrupted_set_aside;
use crate::recovery::recovery_guard::{check_other_servers, save_former_servers};
use crate::replication::repair::{RepairRecord, known_members};
use crate::replication::replica::cluster;
use crate::replication::set_aside::{self, SetAsideStore};
use crate::security::access::revocation_list;
use crate::security::credentials::required;
use crate::security::secrets::root;
use crate::security::server_certificates::issue_server_certificates;
use crate::storage::contents::{SALVAGE_DIRECTORY, size_of};
use crate::storage::directory::{Directory, FENCED, Identity, NEW_CLUSTER_MARKER};

const DAMAGE_ADVICE: &str = "recover from another server, or keep the readable part of this store with `trireme recover \
    --force-new-cluster --accept-data-loss`";

/// The names that the new store has in [`SALVAGE_DIRECTORY`]: while it is written, when it is complete, and once the
/// original has been set aside.
const INCOMPLETE_STORE: &str = "incomplete";
const COMPLETE_STORE: &str = "complete";
const INSTALLING_STORE: &str = "installing";
/// The file in [`SALVAGE_DIRECTORY`] that lists what the new store lacks.
const LOSSES_FILE: &str = "losses";

/// The result of a recovery.
pub struct Recovered {
    pub identity: Identity,
    pub survivor: Survivor,
    /// Descriptions of what could not be read from a damaged store.
    pub losses: Vec<String>,
    /// The original store, if its readable part was copied into a new one.
    pub original: Option<SetAsideStore>,
}

fn open(data: &Path) -> Result<(Directory, Identity)> {
    let directory = Directory::at(data);
    reject_interrupted_set_aside(&directory)?;
    let Some(identity) = directory.identity_or_copy()? else {
        bail!(
            "{} contains no server: set --data to a server's data directory",
            data.display()
        );
    };
    if identity.is_witness() {
        bail!(
            "{} is a witness, which has no keys: recover from another server. `trireme store inspect` prints its \
             revision",
            identity.name
        );
    }
    Ok((directory, identity))
}

/// Returns the ID of the server's Raft cluster.
fn cluster_of(directory: &Directory) -> Result<String> {
    let ca_pem = directory.read("tls/peer-ca.pem")?;
    cluster(&ca_pem.context("tls/peer-ca.pem is missing from the data directory")?)
}

fn open_error(store: &Path, error: std::io::Error) -> anyhow::Error {
    let store = store.display();
    match damage_of(&error) {
        Some(_) => anyhow::anyhow!("failed to open {store}: {error}; {DAMAGE_ADVICE}"),
        None => anyhow::Error::new(error).context(format!("failed to open {store}")),
    }
}

/// Fails if the store is known to be damaged. Such a store can pass all checks although it has lost or changed data.
fn reject_damaged(directory: &Directory, identity: &Identity) -> Result<()> {
    match RepairRecord::read(directory)?.damage(identity) {
        Some(damage) => bail!("{}: the store is damaged; {DAMAGE_ADVICE}", damage.cause),
        None => Ok(()),
    }
}

/// Inspects the stopped server whose data directory is `data`, and returns the state that a recovery would keep. Does
/// not modify the directory.
pub fn survivor(data: &Path) -> Result<(Identity, Survivor)> {
    let (directory, identity) = open(data)?;
    reject_damaged(&directory, &identity)?;
    let owner = Owner {
        member: true,
        cluster: Some(cluster_of(&directory)?),
        ..Owner::new(identity.id)
    };
    let store = directory.store();
    let found = inspect(&store, &owner).map_err(|error| open_error(&store, error))?;
    Ok((identity, found))
}

/// Fails if a recovery of the server in the directory `data` would discard writes that running servers have.
pub async fn check_quorum_is_lost(data: &Path) -> Result<()> {
    let (directory, identity) = open(data)?;
    check_other_servers(&directory, &identity, &cluster_of(&directory)?).await
}

/// Makes the stopped server in the directory `data` the only member of its cluster. Existing client credentials, node
/// credentials and tokens remain valid. The peer CA is replaced, so the lost servers can no longer exchange Raft
/// messages with the recovered server. If they return, they learn of the recovery from it and fence themselves.
///
/// A recovery that was interrupted can be repeated.
pub fn recover(data: &Path, accept_data_loss: bool) -> Result<Recovered> {
    let (directory, mut identity) = open(data)?;
    let ca = required(&directory, "ca")?;
    let ca = CertificateAuthority::from_pem(&ca.certificate_pem, &ca.key_pem)?;
    let old_cluster = cluster_of(&directory)?;
    let root_key = root::lines(&root::of(&directory)?);

    identity.member = true;
    identity.is_moving = false;
    let recovered = match accept_data_loss {
        true => recover_readable_part(&directory, &identity)?,
        false => recover_intact_store(&directory, &identity)?,
    };

    // Save the root key for Secret encryption to a file first. The key is derived from the Raft peer CA, which is about
    // to be replaced.
    directory.write(root::FILE, &root_key)?;
    directory.add_replaced_cluster(old_cluster)?;
    save_former_servers(&directory, &identity)?;
    identity.others.clear();

    let peer = CertificateAuthority::generate("trireme-peer-ca")?;
    let credential = Credential {
        certificate_pem: peer.certificate_pem().to_owned(),
        key_pem: peer.key_pem().to_owned(),
    };
    directory.remove(revocation_list::PEER_FILE)?;
    identity.peer_epoch = 0;
    directory.replace_credential("peer-ca", &credential)?;
    issue_server_certificates(&directory, &identity, &ca, &peer)?;
    directory.write_identity(&identity)?;
    crate::replication::repair::reset(&directory)?;
    directory.remove(NEW_CLUSTER_MARKER)?;
    directory.remove(FENCED)?;
    Ok(recovered)
}

fn recover_intact_store(directory: &Directory, identity: &Identity) -> Result<Recovered> {
    // The recovery clears the store's cluster ID, so check first that the keys are those of this store.
    survivor(directory.root())?;

    let store = directory.store();
    let owner = Owner {
        member: true,
        ..Owner::new(identity.id)
    };
    let survivor = force_new_cluster(&store, &owner, identity.as_member());
    Ok(Recovered {
        identity: identity.clone(),
        survivor: survivor.map_err(|error| open_error(&store, error))?,
        losses: Vec::new(),
        original: None,
    })
}

/// Copies the readable part of the store into a new store, and sets the original aside.
fn recover_readable_part(directory: &Directory, identity: &Identity) -> Result<Recovered> {
    let scratch = directory.store().join(SALVAGE_DIRECTORY);
    let mut losses = Vec::new();
    if scratch.join(COMPLETE_STORE).exists() || scratch.join(INSTALLING_STORE).exists() {
        // The store of an interrupted run is intact, so reading it again does not show what that run has lost.
        let earlier_losses = std::fs::read_to_string(scratch.join(LOSSES_FILE))?;
        losses.extend(earlier_losses.lines().map(str::to_owned));
        install_new_store(directory, &scratch)?;
    }
    if scratch.exists() {
        std::fs::remove_dir_all(&scratch)?;
    }

    let survivor =
        build_new_store(directory, identity, &scratch, &mut losses).inspect_err(|_| {
            let _ = std::fs::remove_dir_all(&scratch);
        })?;
    let original = install_new_store(directory, &scratch)?;
    std::fs::remove_dir_all(&scratch)?;
    Ok(Recovered {
        identity: identity.clone(),
        survivor,
        losses,
        original,
    })
}

/// Writes the readable part of the store to a new store in `scratch`, and adds what is unreadable to `losses`.
fn build_new_store(
    directory: &Directory,
    identity: &Identity,
    scratch: &Path,
    losses: &mut Vec<String>,
) -> Result<Survivor> {
    let readable = ReadableStore::open(directory.root(), None, scratch)?;
    readable.root_key()?;
    let report = readable.report()?;
    let new_store = scratch.join(INCOMPLETE_STORE);
    readable.read(|view| {
        let pairs = view.scan(&[], &[0xFF]);
        let mut pairs = pairs.map(|pair| pair.map_err(std::io::Error::other));
        let owner = Owner::new(identity.id);
        restore_store(&new_store, &owner, identity.as_member(), &mut pairs)
            .with_context(|| format!("failed to write {}", new_store.display()))
    })?;

    losses.extend(report.losses);
    trireme_atomic_file::replace(&scratch.join(LOSSES_FILE), losses.join("\n").as_bytes())?;
    std::fs::rename(new_store, scratch.join(COMPLETE_STORE))?;
    Ok(Survivor {
        revision: report.revision,
        unapplied: readable.unapplied(),
        members: known_members(directory),
    })
}

/// Replaces the current store by the new one in `scratch`, and returns the store that was set aside. It can be repeated
/// after an interruption.
fn install_new_store(directory: &Directory, scratch: &Path) -> Result<Option<SetAsideStore>> {
    let installing = scratch.join(INSTALLING_STORE);
    let mut original = None;
    if !installing.exists() {
        let record = set_aside::Record {
            cause: "`trireme recover --accept-data-loss` was run".to_owned(),
            ..set_aside::Record::default()
        };
        original = set_aside::move_store(directory, record)?;
        std::fs::rename(scratch.join(COMPLETE_STORE), &installing)?;
    }

    // A server that was started in between has left a database without data.
    let database = directory.store().join("db");
    if installing.join("db").exists() && size_of(&database).is_ok_and(|bytes| bytes == 0) {
        std::fs::remove_dir_all(database)?;
    }
    set_aside::move_entries(&installing, &[], &directory.store())?;
    Ok(original)
}
