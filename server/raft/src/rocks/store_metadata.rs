//! Store metadata: the file `store.json` next to the database, which records the store's owner, its cluster version and
//! the last clean shutdown.
//!
//! The file is read before the database is opened. A store whose metadata does not match the server that opens it is
//! rejected with a specific error. Trireme's first release does not write the file. A store without the file is
//! therefore assumed to have the first release's cluster version, and to belong to the server that opens the store.
//!
//! A clean shutdown records the sizes of the database files. The sizes reveal whether a file was later truncated, for
//! example by an interrupted copy. RocksDB alone would mistake a truncated WAL for a WAL whose unsynced tail was lost
//! in a power failure.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use trireme_state::ClusterVersion;

use crate::rocks::Owner;

const NAME: &str = "store.json";
/// RocksDB's file that names the current manifest. Every open starts a new manifest.
const CURRENT: &str = "CURRENT";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreMetadata {
    /// The cluster version that a release must support to read the store.
    pub level: ClusterVersion,
    /// The ID of the cluster that the store belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The ID of the server that the store belongs to.
    pub server: u64,
    /// The release that last wrote this file. Informational only.
    #[serde(default)]
    pub program: String,
    /// The sizes of the database files when the store was last closed. It is present only after a clean shutdown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed: Option<ShutdownState>,
}

/// The name of the RocksDB manifest and the sizes of the database files at a clean shutdown. The next open compares
/// them with the actual files to detect truncation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownState {
    pub manifest: String,
    /// Sizes in bytes of the manifest and the WAL files. Other files need not be listed, because RocksDB checks them
    /// against the sizes in the manifest.
    pub files: BTreeMap<String, u64>,
}

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

impl StoreMetadata {
    pub fn new(owner: &Owner, level: ClusterVersion) -> StoreMetadata {
        StoreMetadata {
            level,
            cluster: owner.cluster.clone(),
            server: owner.server,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            closed: None,
        }
    }

    pub fn read(directory: &Path) -> io::Result<Option<StoreMetadata>> {
        let text = match std::fs::read(directory.join(NAME)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let metadata = serde_json::from_slice(&text);
        metadata.map(Some).map_err(|error| {
            invalid_data(format!(
                "failed to parse the store metadata in {NAME} ({error}): {RECOVERY_HINT}"
            ))
        })
    }

    /// Replaces the metadata file atomically and durably.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        trireme_atomic_file::replace(&directory.join(NAME), &text)
    }

    /// Checks that the store belongs to this owner, has a supported cluster version, and is unchanged since its clean
    /// shutdown.
    pub fn validate(&self, owner: &Owner, database: &Path) -> io::Result<()> {
        if self.level > owner.max_cluster_version {
            return Err(invalid_data(format!(
                "the store was written by a newer release (trireme {}, cluster version {}; this binary supports up \
                 to {}): start the release that the other servers run",
                self.program, self.level, owner.max_cluster_version
            )));
        }
        if let (Some(store_cluster), Some(server_cluster)) = (&self.cluster, &owner.cluster)
            && store_cluster != server_cluster
        {
            return Err(invalid_data(format!(
                "the store belongs to another cluster ({store_cluster}; this server belongs to {server_cluster})"
            )));
        }
        if self.server != owner.server {
            return Err(invalid_data(format!(
                "the store belongs to another server (id {}; this server is {})",
                self.server, owner.server
            )));
        }
        self.closed
            .as_ref()
            .filter(|_| !owner.accept_data_loss)
            .map_or(Ok(()), |closed| closed.compare(database))
    }
}

impl ShutdownState {
    /// Reads the current sizes of the manifest and the WAL files. They are final only once writes have stopped.
    pub fn measure(database: &Path) -> io::Result<ShutdownState> {
        let manifest = current_manifest(database)?;
        let mut files = BTreeMap::new();
        for entry in std::fs::read_dir(database)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && (name == manifest || name.ends_with(".log"))
            {
                files.insert(name, entry.metadata()?.len());
            }
        }
        Ok(ShutdownState { manifest, files })
    }

    fn compare(&self, database: &Path) -> io::Result<()> {
        if current_manifest(database)? != self.manifest {
            // A different manifest means that Trireme's first release opened the database after the recorded shutdown.
            // That release does not update this metadata, so the recorded sizes no longer apply.
            return Ok(());
        }
        for (name, expected) in &self.files {
            let actual = match std::fs::metadata(database.join(name)) {
                Ok(found) if found.len() == *expected => continue,
                Ok(found) => format!("has {} bytes", found.len()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
                Err(error) => return Err(error),
            };
            return Err(invalid_data(format!(
                "db/{name} {actual}, but had {expected} bytes when the store was closed: {RECOVERY_HINT}"
            )));
        }
        Ok(())
    }
}

/// Recovery instructions that are appended to every error about a damaged store.
pub const RECOVERY_HINT: &str = "the store is damaged; remove this server from the cluster (`trireme member remove`) and rejoin it with an \
     empty data directory; if no other server has an intact copy, restore a backup (`trireme backup restore`) or \
     see `trireme recover --help`";

/// Returns the name of the current manifest.
pub fn current_manifest(database: &Path) -> io::Result<String> {
    let text = match std::fs::read_to_string(database.join(CURRENT)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(invalid_data(format!(
                "db/{CURRENT} is missing: {RECOVERY_HINT}"
            )));
        }
        Err(error) => return Err(error),
    };
    match text.strip_suffix('\n') {
        Some(name) if name.starts_with("MANIFEST-") => Ok(name.to_owned()),
        _ => Err(invalid_data(format!(
            "db/{CURRENT} is truncated: {RECOVERY_HINT}"
        ))),
    }
}
