//! Who has a database open: one process at a time, and that once.
//!
//! RocksDB sees to it, too, but only when it opens, and what comes before must not touch what another uses. The lock is the
//! process's own on the file that RocksDB locks: it would be lost with any handle of that file. So this one is closed last,
//! and there are never two.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use rustix::fs::{FlockOperation, fcntl_lock};

use super::locked;

static OPEN: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

pub struct Lock {
    database: PathBuf,
    file: Option<File>,
}

impl Lock {
    /// Refused while anybody else has it.
    pub fn acquire(database: &Path) -> io::Result<Lock> {
        let database = database.canonicalize()?;
        let mut open = locked(&OPEN);
        if open.contains(&database) {
            return Err(io::Error::other(
                "the store is already open in this process",
            ));
        }
        let mut options = File::options();
        let file = options.create(true).truncate(false).write(true);
        let file = file.open(database.join("LOCK"))?;
        fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| {
            let message = "the store is locked by another process, possibly another server";
            io::Error::new(error.kind(), message)
        })?;
        open.insert(database.clone());
        Ok(Lock {
            database,
            file: Some(file),
        })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let mut open = locked(&OPEN);
        self.file.take();
        open.remove(&self.database);
    }
}
