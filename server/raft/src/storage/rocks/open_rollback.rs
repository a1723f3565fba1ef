//! Rollback of a failed database open. RocksDB rewrites its files during recovery, before the store's integrity can be
//! checked.
//!
//! RocksDB never modifies an existing file; it writes a new file and deletes the old file. Hard links to all files
//! therefore preserve the previous state of the database.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// The directory that holds hard links to the database files while the database is being opened, so that a failed open
/// can be rolled back. Like every directory with the prefix `making-`, it is removed when the store is next opened.
const BACKUP_DIRECTORY: &str = "making-way-back";

pub struct OpenRollback {
    database: PathBuf,
    backup: PathBuf,
}

fn names(directory: &Path) -> io::Result<BTreeSet<std::ffi::OsString>> {
    let entries = std::fs::read_dir(directory)?;
    entries.map(|entry| Ok(entry?.file_name())).collect()
}

impl OpenRollback {
    /// Saves hard links to the database's current files, before RocksDB opens the database and rewrites them. If the
    /// integrity check then fails, `roll_back` restores these files.
    pub fn prepare(directory: &Path, database: &Path) -> io::Result<OpenRollback> {
        let backup = directory.join(BACKUP_DIRECTORY);
        if backup.exists() {
            std::fs::remove_dir_all(&backup)?;
        }
        std::fs::create_dir(&backup)?;
        for name in names(database)? {
            let from = database.join(&name);
            let to = backup.join(&name);
            // Fall back to copying on file systems without hard links.
            std::fs::hard_link(&from, &to).or_else(|_| std::fs::copy(&from, &to).map(|_| ()))?;
        }
        Ok(OpenRollback {
            database: database.to_owned(),
            backup,
        })
    }

    /// Keeps the changes that opening the database has made, and removes the hard links that were saved for a rollback.
    pub fn commit(self) -> io::Result<()> {
        std::fs::remove_dir_all(&self.backup)
    }

    /// Undoes the changes that opening the database has made, by restoring the files that `prepare` saved. The database
    /// must be closed.
    pub fn roll_back(self) -> io::Result<()> {
        let before = names(&self.backup)?;
        // Restore `CURRENT` last. That file determines which other files RocksDB uses, so the database stays consistent
        // in its new state until `CURRENT` is replaced.
        let current = |name: &&std::ffi::OsString| name.as_encoded_bytes() == b"CURRENT";
        let (last, first): (Vec<_>, Vec<_>) = before.iter().partition(current);
        for name in first.into_iter().chain(last) {
            std::fs::rename(self.backup.join(name), self.database.join(name))?;
        }
        for name in names(&self.database)?.difference(&before) {
            std::fs::remove_file(self.database.join(name))?;
        }
        File::open(&self.database)?.sync_all()?;
        std::fs::remove_dir_all(&self.backup)
    }
}
