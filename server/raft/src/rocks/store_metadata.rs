//! The label of a store, `store.json` beside the database: for whom it is, and whether it is whole.
//!
//! It is read before the database is touched, and what it does not allow is refused by name. The first release knows
//! nothing of labels: a store without one is of its level, and of the server that opens it.
//!
//! A store that was closed in order says how long its files were. What was cut short since, as by a copy that did not end,
//! is noticed even where RocksDB would take it for what a power cut leaves: an end of its log that had not been synced.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use trireme_state::ClusterVersion;

use crate::rocks::Owner;

const NAME: &str = "store.json";
/// No name that the first release would take for a directory of its own.
/// RocksDB's own: names the manifest, of which every opening begins a new one.
const CURRENT: &str = "CURRENT";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreMetadata {
    /// Who does not know this level cannot read the store.
    pub level: ClusterVersion,
    /// The cluster whose state it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The server whose votes it holds.
    pub server: u64,
    /// The program that wrote this last, for people.
    #[serde(default)]
    pub program: String,
    /// After an orderly end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed: Option<Closed>,
}

/// What an orderly end left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closed {
    pub manifest: String,
    /// Sizes in bytes of the manifest and the logs. The manifest holds those of all other files, and RocksDB compares them.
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
                "failed to parse the store metadata in {NAME} ({error}): {DAMAGED}"
            ))
        })
    }

    /// Replaces it whole and durably.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        trireme_atomic_file::replace(&directory.join(NAME), &text)
    }

    /// Whether this store is for this owner, and as it was when it was closed.
    pub fn validate(&self, owner: &Owner, database: &Path) -> io::Result<()> {
        if self.level > owner.max_cluster_version {
            return Err(invalid_data(format!(
                "the store was written by a newer release (trireme {}, cluster version {}; this binary supports up \
                 to {}): start the release that the other servers run",
                self.program, self.level, owner.max_cluster_version
            )));
        }
        if let (Some(theirs), Some(ours)) = (&self.cluster, &owner.cluster)
            && theirs != ours
        {
            return Err(invalid_data(format!(
                "the store belongs to another cluster ({theirs}; this server belongs to {ours})"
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

impl Closed {
    /// To be called when nothing is written to the database any more.
    pub fn measure(database: &Path) -> io::Result<Closed> {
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
        Ok(Closed { manifest, files })
    }

    fn compare(&self, database: &Path) -> io::Result<()> {
        if current_manifest(database)? != self.manifest {
            // The first release has opened it since, which keeps no label.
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
                "db/{name} {actual}, but had {expected} bytes when the store was closed: {DAMAGED}"
            )));
        }
        Ok(())
    }
}

/// What helps where a store is damaged.
pub const DAMAGED: &str = "the store is damaged; remove this server from the cluster (`trireme member remove`) and rejoin it with an \
     empty data directory; if no other server has an intact copy, restore a backup (`trireme backup restore`) or \
     see `trireme recover --help`";

/// Name of the manifest in use.
pub fn current_manifest(database: &Path) -> io::Result<String> {
    let text = match std::fs::read_to_string(database.join(CURRENT)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(invalid_data(format!("db/{CURRENT} is missing: {DAMAGED}")));
        }
        Err(error) => return Err(error),
    };
    match text.strip_suffix('\n') {
        Some(name) if name.starts_with("MANIFEST-") => Ok(name.to_owned()),
        _ => Err(invalid_data(format!(
            "db/{CURRENT} is truncated: {DAMAGED}"
        ))),
    }
}
