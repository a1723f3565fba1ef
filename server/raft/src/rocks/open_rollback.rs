//! A way back from opening a database: RocksDB rewrites what it recovers, before anybody can tell whether it is all there.
//!
//! RocksDB changes no file but by writing another and deleting it, so links to all files are the database as it was.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Removed with all that begins like it when the store is opened again.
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
    /// From now on the database can be opened, and closed, and be as it is.
    pub fn prepare(directory: &Path, database: &Path) -> io::Result<OpenRollback> {
        let backup = directory.join(BACKUP_DIRECTORY);
        if backup.exists() {
            std::fs::remove_dir_all(&backup)?;
        }
        std::fs::create_dir(&backup)?;
        for name in names(database)? {
            let (from, to) = (database.join(&name), backup.join(&name));
            // There are file systems without links.
            std::fs::hard_link(&from, &to).or_else(|_| std::fs::copy(&from, &to).map(|_| ()))?;
        }
        Ok(OpenRollback {
            database: database.to_owned(),
            backup,
        })
    }

    /// It is good as it has become.
    pub fn commit(self) -> io::Result<()> {
        std::fs::remove_dir_all(&self.backup)
    }

    /// Makes the database what it was. It must be closed.
    pub fn roll_back(self) -> io::Result<()> {
        let before = names(&self.backup)?;
        // What names all others comes last: until then, the database is what it has become.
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
