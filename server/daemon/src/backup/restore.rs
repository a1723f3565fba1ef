//! Restores a backup as the first server of a new cluster.

mod staging;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use trireme_identity::KeyMaterial;
use trireme_raft::force_new_cluster::restore_store;
use trireme_raft::rocks::Owner;
use trireme_state::MAX_CLUSTER_VERSION;

use super::file::{Backup, Header};
use crate::security::bootstrap::bootstrap;
use crate::security::secrets::root;
use crate::storage::directory::{Directory, Identity};
use staging::Staging;

#[derive(Clone, Debug)]
pub struct Restore {
    pub file: PathBuf,
    /// Data directory of the new server; must not contain the files of a server.
    pub data: PathBuf,
    pub name: String,
    pub address: IpAddr,
    pub api_port: u16,
    pub peer_port: u16,
    /// File with the encryption key for Secrets, if the backup does not contain it.
    pub secrets_key: Option<PathBuf>,
}

/// Fills a data directory from a backup, for the first server of a new cluster. An interrupted restore leaves no
/// `server.json`, and can be repeated.
pub fn restore(options: &Restore) -> Result<Header> {
    let Restore { file, data, .. } = options;
    let file_name = file.display();
    let backup = Backup::open(file).with_context(|| format!("failed to read {file_name}"))?;
    let header = backup.header.clone();
    if header.level > MAX_CLUSTER_VERSION {
        bail!(
            "{file_name} was written by a newer release (trireme {}, cluster version {}; this release supports up \
             to cluster version {MAX_CLUSTER_VERSION}): restore it with that release",
            header.program,
            header.level
        );
    }

    let key_text = options.secrets_key.as_ref().map(|path| {
        let text = std::fs::read_to_string(path);
        text.with_context(|| format!("failed to read {}", path.display()))
    });
    let key_text = key_text.transpose()?;
    let key = header.secrets.find(key_text.as_deref());
    let key = key.with_context(|| file_name.to_string())?;

    let staging = Staging::create(data)?;
    let result = write_files(options, backup, key, &staging).and_then(|()| staging.commit());
    if result.is_err() {
        staging.discard();
    }
    result.map(|()| header)
}

fn write_files(
    options: &Restore,
    backup: Backup,
    secrets_key: Option<KeyMaterial>,
    staging: &Staging,
) -> Result<()> {
    let identity = Identity {
        id: 1,
        name: options.name.clone(),
        api_address: SocketAddr::new(options.address, options.api_port).to_string(),
        peer_address: SocketAddr::new(options.address, options.peer_port).to_string(),
        cluster_cidr: backup.header.cluster_cidr.clone(),
        service_cidr: backup.header.service_cidr.clone(),
        cluster_domain: backup.header.cluster_domain.clone(),
        cluster_dns: backup.header.cluster_dns.clone(),
        bootstrap: true,
        member: true,
        others: Vec::new(),
        restored: true,
        restored_revision: backup.header.revision,
        ipv6: backup.header.ipv6.clone(),
        is_moving: false,
        key_digest: String::new(),
        peer_epoch: 0,
    };

    let member = identity.as_member();
    let directory = Directory::open(&staging.root())?;
    let mut pairs = backup.pairs()?;
    restore_store(
        &staging.store(),
        &Owner::new(identity.id),
        member,
        &mut pairs,
    )
    .with_context(|| format!("failed to write {}", staging.store().display()))?;
    if let Some(key) = secrets_key {
        directory.write(root::FILE, &root::text(&key))?;
    }
    bootstrap(&directory, &identity)?;
    Ok(())
}
