//! Disaster recovery: forces a new single-member cluster from one surviving server after a permanent loss of quorum.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, bail};
use futures_util::future::join_all;
use trireme_identity::CertificateAuthority;
use trireme_raft::damage::damage_of;
use trireme_raft::force_new_cluster::{Survivor, force_new_cluster, inspect, restore_store};
use trireme_raft::rocks::Owner;

use crate::bootstrap::write_ca;
use crate::credentials::required;
use crate::directory::{Directory, FENCED, IDENTITY_COPY, Identity, NEW_CLUSTER_MARKER};
use crate::export::ReadableStore;
use crate::peers::Peers;
use crate::repair::{RepairRecord, known_members};
use crate::replica::cluster;
use crate::secrets::root;
use crate::server_certificates::issue_server_certificates;
use crate::set_aside::{self, SALVAGE_DIRECTORY, SetAsideStore};

const DAMAGE_ADVICE: &str = "recover from another server, or keep the readable part of this store with `trireme recover \
    --force-new-cluster --accept-data-loss`";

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
    let identity = match (directory.identity(), directory.identity_in(IDENTITY_COPY)) {
        (Ok(Some(identity)), _) | (_, Ok(Some(identity))) => identity,
        (Err(error), _) => return Err(error.into()),
        (Ok(None), _) => bail!(
            "{} contains no server: set --data to a server's data directory",
            data.display()
        ),
    };
    Ok((directory, identity))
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
    let ca = required(&directory, "peer-ca")?;
    let owner = Owner {
        member: true,
        cluster: Some(cluster(&ca.certificate_pem)?),
        ..Owner::new(identity.id)
    };
    let store = directory.store();
    let found = inspect(&store, &owner).map_err(|error| open_error(&store, error))?;
    Ok((identity, found))
}

/// Fails if the other servers have a quorum, because a recovery would fence them and discard their writes. The check does
/// not apply to a copy of a server that is still running, because the cluster never contacts that copy.
pub async fn check_quorum_is_lost(data: &Path) -> Result<()> {
    let (directory, identity) = open(data)?;
    let own_cluster = cluster(&required(&directory, "peer-ca")?.certificate_pem)?;
    let ca = required(&directory, "ca")?.certificate_pem;
    // The server's certificate may be damaged, which must not prevent a recovery.
    let tls = required(&directory, "server").and_then(|server| {
        let credential = (&*server.certificate_pem, &*server.key_pem);
        Ok(trireme_client::client_config(&ca, Some(credential))?)
    });
    let Ok(tls) = tls else { return Ok(()) };

    let members = known_members(&directory).into_values();
    let mut addresses: BTreeSet<String> = members.map(|member| member.api_address).collect();
    addresses.extend(identity.others.iter().cloned());
    addresses.insert(identity.api_address.clone());
    let peers = Peers::new(tls);
    let views = join_all(addresses.iter().map(|address| peers.view(address))).await;

    let mut with_quorum = None;
    for view in views.into_iter().flatten() {
        let name = view.server.unwrap_or_default().name;
        if name == identity.name {
            return Ok(());
        }
        if view.has_quorum && view.cluster == own_cluster {
            with_quorum = Some(name);
        }
    }
    match with_quorum {
        Some(name) => bail!(
            "server {name} has a quorum, so the cluster needs no recovery, and nothing was changed. To discard that \
             cluster's state in favour of this server's, stop the other servers first"
        ),
        None => Ok(()),
    }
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
    let old_cluster = cluster(&required(&directory, "peer-ca")?.certificate_pem)?;
    let root_key = root::text(&root::of(&directory)?);

    identity.member = true;
    identity.others.clear();
    let recovered = match accept_data_loss {
        true => recover_readable_part(&directory, &identity)?,
        false => recover_intact_store(&directory, &identity)?,
    };

    // Save the root key for Secret encryption to a file first. The key is derived from the Raft peer CA, which is about
    // to be replaced.
    directory.write(root::FILE, &root_key)?;
    directory.add_replaced_cluster(old_cluster)?;
    let peer = CertificateAuthority::generate("trireme-peer-ca")?;
    write_ca(&directory, "peer-ca", &peer)?;
    issue_server_certificates(&directory, &identity, &ca, &peer)?;
    directory.write_identity(&identity)?;
    crate::repair::reset(&directory)?;
    directory.remove(NEW_CLUSTER_MARKER)?;
    directory.remove(FENCED)?;
    Ok(recovered)
}

fn recover_intact_store(directory: &Directory, identity: &Identity) -> Result<Recovered> {
    reject_damaged(directory, identity)?;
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
    if scratch.exists() {
        std::fs::remove_dir_all(&scratch)?;
    }
    let recovered = replace_with_readable_part(directory, identity, &scratch);
    // The server also removes this directory when it starts.
    let _ = std::fs::remove_dir_all(&scratch);
    recovered
}

fn replace_with_readable_part(
    directory: &Directory,
    identity: &Identity,
    scratch: &Path,
) -> Result<Recovered> {
    let readable = ReadableStore::open(directory.root(), None, scratch)?;
    let report = readable.report()?;
    let new_store = scratch.join("store");
    readable.read(|view| {
        let pairs = view.scan(&[], &[0xFF]);
        let mut pairs = pairs.map(|pair| pair.map_err(std::io::Error::other));
        let owner = Owner::new(identity.id);
        restore_store(&new_store, &owner, identity.as_member(), &mut pairs)
            .with_context(|| format!("failed to write {}", new_store.display()))
    })?;

    let record = set_aside::Record {
        cause: "`trireme recover --accept-data-loss` was run".to_owned(),
        ..set_aside::Record::default()
    };
    let original = set_aside::move_store(directory, record)?;
    set_aside::move_entries(&new_store, &[], &directory.store())?;
    Ok(Recovered {
        identity: identity.clone(),
        survivor: Survivor {
            revision: report.revision,
            unapplied: readable.unapplied(),
            members: known_members(directory),
        },
        losses: report.losses,
        original,
    })
}
