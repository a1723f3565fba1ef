//! Disaster recovery: forces a new single-member cluster from one surviving server after a permanent loss of quorum.

use std::path::Path;

use anyhow::{Context, Result, bail};
use trireme_identity::CertificateAuthority;
use trireme_raft::force_new_cluster::{Survivor, force_new_cluster, inspect};
use trireme_raft::rocks::Owner;

use crate::bootstrap::write_ca;
use crate::credentials::required;
use crate::directory::{Directory, Identity};
use crate::repair::RepairRecord;
use crate::replica::cluster;
use crate::secrets::root;
use crate::server_certificates::issue_server_certificates;

fn open(data: &Path) -> Result<(Directory, Identity)> {
    if !data.join("server.json").exists() {
        bail!(
            "{} contains no server: set --data to a server's data directory",
            data.display()
        );
    }
    let directory = Directory::open(data)?;
    let identity = directory
        .identity()?
        .context("server.json is missing from the data directory")?;
    Ok((directory, identity))
}

/// Fails if the store is known to be damaged. Such a store can pass all checks although it has lost or changed data.
fn reject_damaged(directory: &Directory, identity: &Identity) -> Result<()> {
    match RepairRecord::read(directory)?.damage(identity) {
        Some(cause) => bail!(
            "{cause}: the store is damaged; recover from another server, or keep this copy anyway with `trireme recover \
             --force-new-cluster --accept-data-loss`"
        ),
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
    let found =
        inspect(&store, &owner).with_context(|| format!("failed to open {}", store.display()))?;
    Ok((identity, found))
}

/// Makes the stopped server in the directory `data` the only member of its cluster. Existing client credentials, node
/// credentials and tokens remain valid. The peer CA is replaced, so the lost servers can no longer exchange Raft
/// messages with the recovered server.
pub fn recover(data: &Path, accept_data_loss: bool) -> Result<(Identity, Survivor)> {
    let (directory, mut identity) = open(data)?;
    if !accept_data_loss {
        reject_damaged(&directory, &identity)?;
    }
    let store = directory.store();
    let owner = Owner {
        member: true,
        accept_data_loss,
        ..Owner::new(identity.id)
    };
    let member = identity.as_member();
    let found = force_new_cluster(&store, &owner, member)
        .with_context(|| format!("failed to open {}", store.display()))?;
    let ca = required(&directory, "ca")?;
    let ca = CertificateAuthority::from_pem(&ca.certificate_pem, &ca.key_pem)?;
    // Save the root key for Secret encryption to a file first. The key is derived from the Raft peer CA, which is about
    // to be replaced.
    let root_key = root::text(&root::of(&directory)?);
    directory.write(root::FILE, &root_key)?;
    let peer = CertificateAuthority::generate("trireme-peer-ca")?;
    write_ca(&directory, "peer-ca", &peer)?;
    issue_server_certificates(&directory, &identity, &ca, &peer)?;
    identity.member = true;
    identity.others.clear();
    directory.write_identity(&identity)?;
    crate::repair::reset(&directory)?;
    Ok((identity, found))
}
