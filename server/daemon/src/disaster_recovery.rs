//! A cluster that has lost its majority for good, from one of its servers.

use std::path::Path;

use anyhow::{Context, Result, bail};
use trireme_identity::Authority;
use trireme_raft::alone::{Survivor, look, reclaim};
use trireme_raft::rocks::Owner;

use crate::bootstrap::{issue_own, write_authority};
use crate::credentials::required;
use crate::directory::{Directory, Identity};
use crate::replica::cluster;
use crate::secrets::root;

fn open(data: &Path) -> Result<(Directory, Identity)> {
    if !data.join("server.json").exists() {
        bail!(
            "{} holds no server: name its data directory with --data",
            data.display()
        );
    }
    let directory = Directory::open(data)?;
    let identity = directory.identity()?.context("no identity")?;
    Ok((directory, identity))
}

/// What the server in `data`, which is stopped, could go on with.
pub fn survivor(data: &Path) -> Result<(Identity, Survivor)> {
    let (directory, identity) = open(data)?;
    let authority = required(&directory, "peer-ca")?;
    let owner = Owner {
        member: true,
        cluster: Some(cluster(&authority.certificate_pem)?),
        ..Owner::new(identity.id)
    };
    let store = directory.store();
    let found = look(&store, &owner).with_context(|| format!("opening {}", store.display()))?;
    Ok((identity, found))
}

/// Makes the server in `data`, which is stopped, the only one of its cluster. Clients, nodes and tokens stay as they are; the
/// servers that were lost can no longer speak to it, nor it to them.
pub fn recover(data: &Path, accept_data_loss: bool) -> Result<(Identity, Survivor)> {
    let (directory, mut identity) = open(data)?;
    let store = directory.store();
    let owner = Owner {
        member: true,
        accept_data_loss,
        ..Owner::new(identity.id)
    };
    let member = identity.as_member();
    let found =
        reclaim(&store, &owner, member).with_context(|| format!("opening {}", store.display()))?;
    let authority = required(&directory, "ca")?;
    let authority = Authority::from_pem(&authority.certificate_pem, &authority.key_pem)?;
    // Its Secrets are still sealed by what came from the authority that goes now.
    let sealing = root::text(&root::of(&directory)?);
    directory.write(root::FILE, &sealing)?;
    let peer = Authority::generate("trireme-peer-ca")?;
    write_authority(&directory, "peer-ca", &peer)?;
    issue_own(&directory, &identity, &authority, &peer)?;
    identity.member = true;
    identity.others.clear();
    directory.write_identity(&identity)?;
    Ok((identity, found))
}
