//! Stores that were set aside instead of deleted, because they may be the only copy of some data.
//!
//! ```text
//! DIR/store/set-aside/NUMBER/    the store, and `record.json`, which says why it was set aside
//! DIR/set-aside/NUMBER/          the identity and the keys that are needed to export that store
//! ```
//!
//! The two parts are separate because `store/` can be a disk of its own. Moving a store within that disk needs no
//! space, and the key that decrypts its Secrets stays off that disk.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use trireme_raft::rocks::Lock;

use crate::security::secrets::root;
use crate::storage::contents::{
    NOT_IN_STORE, SET_ASIDE, contains_server, entries, has_store, size_of,
};
use crate::storage::directory::{Directory, IDENTITY, IDENTITY_COPY, SETTING_ASIDE};

const RECORD_FILE: &str = "record.json";
/// The entries of the data directory that stay when the server is set aside.
const NOT_IN_SERVER: [&str; 6] = [
    SET_ASIDE,
    SETTING_ASIDE,
    PARTIAL_MARKER,
    "store",
    "backups",
    "lost+found",
];
/// The temporary file of the marker `SETTING_ASIDE`, which can remain after a crash.
const PARTIAL_MARKER: &str = "setting-aside.new";
/// Maximum number of stores that automatic repairs leave behind. A failing disk can cause a repair every minute.
const MAX_DELETABLE_STORES: usize = 5;
/// Free space that a refill needs in addition to a snapshot and its imported copy.
const REFILL_RESERVE_BYTES: u64 = 128 << 20;

/// Why a store was set aside.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub time: String,
    pub cause: String,
    /// True if the store may be deleted to make room, because nothing suggests that it has data that the quorum lacks.
    pub is_deletable: bool,
    /// True if the store may have writes that the cluster lacks, and has not been exported yet.
    pub needs_export: bool,
}

/// A store that was set aside.
#[derive(Debug)]
pub struct SetAsideStore {
    pub number: u64,
    pub record: Record,
    /// The directory of the store.
    pub path: PathBuf,
    /// The directory with the identity and the keys of the store's server.
    pub(crate) keys: Directory,
}

impl SetAsideStore {
    fn at(directory: &Directory, number: u64) -> SetAsideStore {
        let path = directory.store().join(SET_ASIDE).join(number.to_string());
        let text = std::fs::read(path.join(RECORD_FILE)).unwrap_or_default();
        SetAsideStore {
            number,
            record: serde_json::from_slice(&text).unwrap_or_default(),
            path,
            keys: Directory::at(&directory.path(SET_ASIDE).join(number.to_string())),
        }
    }

    /// Returns the directory with the identity and the keys of the store's server.
    pub fn keys_path(&self) -> &Path {
        self.keys.root()
    }

    /// Returns the size of the database.
    pub fn size_bytes(&self) -> u64 {
        size_of(&self.path.join("db")).unwrap_or(0)
    }

    fn is_whole_server(&self) -> bool {
        self.keys.path("tls/peer-ca.pem").exists()
    }

    pub(crate) fn save_record(&self) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(&self.record)?;
        trireme_atomic_file::replace(&self.path.join(RECORD_FILE), &text)
    }
}

/// Returns the advice for a server that must become a new member.
pub(crate) fn rejoin_advice(directory: &Directory) -> String {
    let flags = match directory.is_witness() {
        true => "--witness, --join and a witness token",
        false => "--join and a token",
    };
    format!(
        "to rejoin, run `trireme store set-aside --data {}`, and start the server with {flags}",
        directory.root().display()
    )
}

/// Returns the stores that were set aside in the data directory `data`, oldest first.
pub fn list(data: &Path) -> Result<Vec<SetAsideStore>> {
    let directory = Directory::at(data);
    let numbers = numbers_in(&directory.store().join(SET_ASIDE))?.into_iter();
    Ok(numbers
        .map(|number| SetAsideStore::at(&directory, number))
        .collect())
}

/// Returns a warning if a store that was set aside may have writes that the cluster lacks, or if a witness has the keys of
/// an earlier server.
pub(crate) fn warning(directory: &Directory) -> Option<String> {
    let stores = list(directory.root()).ok()?;
    let with_keys = stores
        .iter()
        .find(|store| store.keys.path(root::FILE).exists());
    if let Some(store) = with_keys.filter(|_| directory.is_witness()) {
        return Some(format!(
            "this witness has the keys of an earlier server: move {} and that server's backups off its machine",
            store.keys.root().display()
        ));
    }

    let store = stores.iter().find(|store| store.record.needs_export)?;
    Some(format!(
        "an earlier store may have writes that the cluster lacks: run `trireme store export --set-aside {} FILE` on \
         this server",
        store.number
    ))
}

/// Moves the current store aside, and leaves the rest of the data directory as it is. Returns `None` if the store has no
/// data.
pub(crate) fn move_store(directory: &Directory, record: Record) -> Result<Option<SetAsideStore>> {
    if !has_store(directory)? {
        return Ok(None);
    }
    let store = create(directory, next_number(directory)?, record)?;
    move_entries(&directory.store(), &NOT_IN_STORE, &store.path)?;
    Ok(Some(store))
}

/// Moves the store, the identity and the keys of a stopped server aside, so that a new server can use the data directory
/// `data`. Returns `None` if the directory contains nothing of a server. An interrupted move is completed.
pub fn move_server(data: &Path) -> Result<Option<SetAsideStore>> {
    let directory = Directory::at(data);
    let files = entries(data, &NOT_IN_SERVER)?;
    let has_files = files.iter().any(|path| size_of(path).unwrap_or(1) > 0);
    let marker = directory.read(SETTING_ASIDE)?;
    if !has_files && marker.is_none() && !has_store(&directory)? {
        return Ok(None);
    }
    // The files of a node have the same names, and its volumes must stay where they are.
    anyhow::ensure!(
        contains_server(data) || directory.path("tls/peer-ca.pem").exists(),
        "{} contains no server: set --data to a server's data directory",
        data.display()
    );

    let database = directory.store().join("db");
    let lock = database.exists().then(|| Lock::acquire(&database));
    let _lock = lock.transpose().context("stop the server first")?;
    let record = Record {
        cause: "`trireme store set-aside` was run".to_owned(),
        ..Record::default()
    };
    let number = match marker.and_then(|text| text.parse().ok()) {
        Some(number) => number,
        None => next_number(&directory)?,
    };
    let store = create(&directory, number, record)?;
    directory.write(SETTING_ASIDE, &number.to_string())?;
    move_entries(&directory.store(), &NOT_IN_STORE, &store.path)?;

    if directory.path("tls").exists() {
        move_entries(&directory.path("tls"), &[], &store.keys.path("tls"))?;
        std::fs::remove_dir(directory.path("tls"))?;
    }
    // The identity moves last, because earlier releases ignore the marker.
    let identity_last = [&NOT_IN_SERVER[..], &[IDENTITY, IDENTITY_COPY]].concat();
    move_entries(data, &identity_last, store.keys.root())?;
    move_entries(data, &NOT_IN_SERVER, store.keys.root())?;
    directory.remove(SETTING_ASIDE)?;
    Ok(Some(store))
}

/// Returns the newest server that was set aside with its keys, and that [`reinstate`] can therefore bring back.
pub(crate) fn newest_server(directory: &Directory) -> Result<Option<SetAsideStore>> {
    Ok(list(directory.root())?
        .into_iter()
        .rfind(SetAsideStore::is_whole_server))
}

/// Undoes [`move_server`] for the store `number`. A server that has used the directory since is set aside, and is
/// returned. An interrupted move is completed, and [`move_server`] reverses it.
pub fn reinstate(data: &Path, number: u64) -> Result<Option<SetAsideStore>> {
    let directory = Directory::at(data);
    let store = SetAsideStore::at(&directory, number);
    let is_interrupted = directory.read(SETTING_ASIDE)? == Some(number.to_string());
    anyhow::ensure!(
        is_interrupted || store.is_whole_server(),
        "{number} is no store that `trireme store set-aside` has moved together with its keys; see `trireme store list`"
    );
    let replaced = match is_interrupted {
        true => None,
        false => move_server(data)?,
    };

    directory.write(SETTING_ASIDE, &number.to_string())?;
    std::fs::create_dir_all(&store.path)?;
    move_entries(&store.path, &[RECORD_FILE], &directory.store())?;
    let keys = Directory::open(store.keys.root())?;
    // This creates `tls` with the right mode.
    Directory::open(data)?;
    move_entries(&keys.path("tls"), &[], &directory.path("tls"))?;
    // The identity moves last, because earlier releases ignore the marker.
    move_entries(keys.root(), &["tls", IDENTITY, IDENTITY_COPY], data)?;
    move_entries(keys.root(), &["tls"], data)?;
    directory.remove(SETTING_ASIDE)?;

    // Only the record and empty directories are left.
    std::fs::remove_dir_all(&store.path)?;
    std::fs::remove_dir_all(keys.root())?;
    Ok(replaced)
}

/// Deletes the oldest stores of automatic repairs, until there is enough space to refill a store of `store_bytes`.
pub(crate) fn make_room(directory: &Directory, store_bytes: u64) -> Result<()> {
    let required_bytes = 2 * store_bytes + REFILL_RESERVE_BYTES;
    let mut deletable = list(directory.root())?;
    deletable.retain(|store| store.record.is_deletable);

    let mut remaining = deletable.len();
    for store in deletable {
        let disk = rustix::fs::statvfs(directory.store())?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        if remaining <= MAX_DELETABLE_STORES && free_bytes >= required_bytes {
            break;
        }
        tracing::warn!(
            store.number,
            free_bytes,
            required_bytes,
            "deleting a damaged store that was set aside, to make room"
        );
        std::fs::remove_dir_all(&store.path)?;
        // The keys may be on a disk that has been replaced.
        let _ = std::fs::remove_dir_all(store.keys.root());
        remaining -= 1;
    }
    Ok(())
}

fn next_number(directory: &Directory) -> Result<u64> {
    let mut numbers = numbers_in(&directory.store().join(SET_ASIDE))?;
    numbers.extend(numbers_in(&directory.path(SET_ASIDE))?);
    Ok(numbers.into_iter().max().unwrap_or(0) + 1)
}

/// Creates the directories for a store, with its record and a copy of what an export needs.
fn create(directory: &Directory, number: u64, record: Record) -> Result<SetAsideStore> {
    let mut store = SetAsideStore::at(directory, number);
    store.record = Record {
        // A witness lacks the key that an export needs.
        needs_export: record.needs_export && !directory.is_witness(),
        time: Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        ..record
    };
    std::fs::create_dir_all(&store.path)?;
    store.save_record()?;

    // A damaged identity or key must not prevent the move.
    let keys = Directory::open(store.keys.root())?;
    if let Ok(Some(identity)) = directory.identity_or_copy() {
        keys.write_identity(&identity)?;
    }
    if let Ok(roots) = root::of(directory) {
        keys.write(root::FILE, &root::lines(&roots))?;
    }
    Ok(store)
}

/// Durably moves the entries of `from`, except those named in `kept`. The directory itself may be a mount point.
pub(crate) fn move_entries(from: &Path, kept: &[&str], to: &Path) -> Result<()> {
    let moving = || {
        for entry in entries(from, kept)? {
            std::fs::rename(&entry, to.join(entry.file_name().unwrap_or_default()))?;
        }
        for directory in [to, &to.join(".."), from] {
            std::fs::File::open(directory)?.sync_all()?;
        }
        io::Result::Ok(())
    };
    moving().with_context(|| format!("failed to move {} to {}", from.display(), to.display()))
}

/// Returns the sorted numbers that name the entries of a directory.
fn numbers_in(directory: &Path) -> Result<Vec<u64>> {
    let paths = entries(directory, &[]);
    let paths = paths.with_context(|| format!("failed to read {}", directory.display()))?;
    let names = paths.iter().filter_map(|path| path.file_name());
    let mut numbers: Vec<u64> = names
        .filter_map(OsStr::to_str)
        .filter_map(|name| name.parse().ok())
        .collect();
    numbers.sort_unstable();
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::directory::tests::FIRST_RELEASE;

    fn fill_store(directory: &Directory, content: &str) {
        std::fs::create_dir_all(directory.store().join("db")).unwrap();
        directory.write("store/db/CURRENT", content).unwrap();
    }

    fn numbers(directory: &Directory) -> Vec<u64> {
        let stores = list(directory.root()).unwrap();
        stores.iter().map(|store| store.number).collect()
    }

    #[test]
    fn only_the_oldest_deletable_stores_are_deleted() {
        let data = tempfile::tempdir().unwrap();
        let directory = Directory::open(data.path()).unwrap();
        for number in 1..=8 {
            fill_store(&directory, "data");
            let record = Record {
                is_deletable: number != 2,
                ..Record::default()
            };
            move_store(&directory, record).unwrap().unwrap();
            assert!(!has_store(&directory).unwrap());
        }

        make_room(&directory, 0).unwrap();
        assert_eq!(numbers(&directory), [2, 4, 5, 6, 7, 8]);
        make_room(&directory, u64::MAX / 4).unwrap();
        assert_eq!(numbers(&directory), [2]);
    }

    #[test]
    fn an_interrupted_move_is_completed_under_the_same_number() {
        let data = tempfile::tempdir().unwrap();
        let directory = Directory::open(data.path()).unwrap();
        fill_store(&directory, "data");
        directory.write(IDENTITY, FIRST_RELEASE).unwrap();
        directory.write("tls/ca-key.pem", "key").unwrap();
        move_store(&directory, Record::default()).unwrap();
        directory.write(SETTING_ASIDE, "1").unwrap();

        let store = move_server(data.path()).unwrap().unwrap();
        assert_eq!(numbers(&directory), [1]);
        assert!(store.size_bytes() > 0 && store.keys.path("tls/ca-key.pem").exists());
        assert!(!contains_server(data.path()));
    }

    #[test]
    fn reinstating_swaps_the_servers_and_loses_neither() {
        let data = tempfile::tempdir().unwrap();
        let directory = Directory::open(data.path()).unwrap();
        let create_server = |content: &str| {
            let directory = Directory::open(data.path()).unwrap();
            fill_store(&directory, content);
            directory.write(IDENTITY, FIRST_RELEASE).unwrap();
            directory.write("tls/peer-ca.pem", content).unwrap();
        };
        let assert_server = |content: &str| {
            for file in ["store/db/CURRENT", "tls/peer-ca.pem"] {
                assert_eq!(directory.read(file).unwrap().as_deref(), Some(content));
            }
            assert!(directory.path(IDENTITY).exists() && !directory.path(SETTING_ASIDE).exists());
        };
        create_server("survivor");
        move_server(data.path()).unwrap();
        create_server("empty");

        assert!(reinstate(data.path(), 7).is_err());
        assert_eq!(reinstate(data.path(), 1).unwrap().unwrap().number, 2);
        assert_server("survivor");
        assert_eq!(numbers(&directory), [2]);

        // An interrupted move has left the marker, and has moved only the store.
        let store = move_server(data.path()).unwrap().unwrap();
        directory.write(SETTING_ASIDE, "3").unwrap();
        std::fs::rename(store.path.join("db"), directory.store().join("db")).unwrap();
        assert!(reinstate(data.path(), 3).unwrap().is_none());
        assert_server("survivor");
        reinstate(data.path(), 2).unwrap();
        assert_server("empty");
    }

    #[test]
    fn a_server_that_is_set_aside_keeps_every_file_and_frees_the_directory() {
        let data = tempfile::tempdir().unwrap();
        let directory = Directory::open(data.path()).unwrap();
        fill_store(&directory, "data");
        directory.write(IDENTITY, FIRST_RELEASE).unwrap();
        directory.write("tls/ca-key.pem", "key").unwrap();

        let store = move_server(data.path()).unwrap().unwrap();
        let read = |path: PathBuf| std::fs::read_to_string(path).unwrap();
        assert_eq!(read(store.path.join("db/CURRENT")), "data");
        assert_eq!(read(store.keys.path("tls/ca-key.pem")), "key");
        assert_eq!(read(store.keys.path(IDENTITY)), FIRST_RELEASE);
        assert!(!contains_server(data.path()));
        assert!(move_server(data.path()).unwrap().is_none());
    }
}
