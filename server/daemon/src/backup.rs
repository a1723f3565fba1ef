//! Backups: the entire cluster state in one file.
//!
//! ```text
//! trireme backup 1
//! {"taken": "2026-01-31T12:00:00Z", "revision": 1234, …}   (one line of JSON: Header)
//! zstd stream of keys and values, each with a 4-byte length prefix; length FFFFFFFF ends it
//! SHA-256 of everything above
//! ```
//!
//! A backup contains no cluster credentials: restoring it creates a new cluster with its own CA and join token. The
//! backup does contain the encryption key for Secrets, unless the user chose to omit the key.

pub(crate) mod export;
mod file;
mod restore;
mod s3;
mod schedule;
mod stream;

pub use file::{Backup, Header};
pub use restore::{Restore, restore};
pub use s3::{Addressing, Bucket, BucketOptions, Encryption, S3Error, TransferOptions};
pub use schedule::Schedule;
pub(crate) use schedule::{BackupTime, Series};
pub(crate) use stream::{BackupStream, send};

use std::io::{self, Write};
use std::sync::Arc;

use jiff::Timestamp;
use trireme_raft::Replica;

use crate::security::secrets::root::Root;
use crate::security::secrets::{ENCRYPTION_CLUSTER_VERSION, Keyring};
use crate::storage::directory::Identity;

/// Provides the root key for the header of a backup. A rotation can change it at any time.
#[derive(Clone)]
pub(crate) struct KeySource {
    pub keyring: Arc<Keyring>,
    /// True if the header must only name the key.
    pub without_key: bool,
}

impl KeySource {
    fn root_of(&self, view: &dyn trireme_state::View) -> io::Result<Root> {
        let mut root = Root::of(&self.keyring.root_of(view).map_err(io::Error::other)?);
        if self.without_key {
            root.key.clear();
        }
        Ok(root)
    }
}

/// Writes a backup of the replica's applied state. If the caller has performed a read barrier first, the backup
/// includes all writes that were acknowledged before the barrier.
pub(crate) fn write(
    replica: &Replica,
    identity: &Identity,
    keys: &KeySource,
    scheduled_by: &str,
    out: &mut dyn Write,
) -> io::Result<Header> {
    let mut written = Err(io::Error::other(
        "failed to read the local replica's state for the backup",
    ));
    replica.with_state(&mut |view| {
        let root = keys.root_of(view);
        written = root.and_then(|root| write_view(view, identity, &root, scheduled_by, out));
    });
    written
}

/// Writes a backup of the state in `view`.
pub(crate) fn write_view(
    view: &dyn trireme_state::View,
    identity: &Identity,
    root: &Root,
    scheduled_by: &str,
    out: &mut dyn Write,
) -> io::Result<Header> {
    let meta = trireme_state::meta(view).map_err(io::Error::other)?;
    let header = Header {
        taken: Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        server: identity.name.clone(),
        revision: meta.revision,
        level: meta.cluster_version,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_cidr: identity.cluster_cidr.clone(),
        service_cidr: identity.service_cidr.clone(),
        cluster_domain: identity.cluster_domain.clone(),
        cluster_dns: identity.cluster_dns.clone(),
        ipv6: identity.ipv6.clone(),
        secrets: match meta.cluster_version < ENCRYPTION_CLUSTER_VERSION {
            true => Root::default(),
            false => root.clone(),
        },
        scheduled_by: scheduled_by.to_owned(),
    };

    let pairs = view.scan(&[], &[0xFF]);
    let pairs = pairs.map(|pair| pair.map_err(io::Error::other));
    file::write(&header, pairs, out)?;
    Ok(header)
}
