//! Exclusive lock on a database: only one process may have the database open, and that process may open it only once at
//! a time.
//!
//! RocksDB has its own lock, but takes it only when it opens the database. The checks that run before the database is
//! opened also need a lock, because they must not touch files that another process is using. This module takes a POSIX
//! record lock on the same `LOCK` file that RocksDB uses. Closing any descriptor of that file releases the lock. This
//! module therefore closes its descriptor last, and never opens a second descriptor in the same process.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use rustix::fs::{FlockOperation, fcntl_lock};
use trireme_sync::lock;

static OPEN: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// The lock on a database directory. Dropping it releases the lock.
pub struct Lock {
    database: PathBuf,
    file: Option<File>,
}

impl Lock {
    /// Acquires the lock. Fails if this or another process holds it.
    pub fn acquire(database: &Path) -> io::Result<Lock> {
        let database = database.canonicalize()?;
        let mut open = lock(&OPEN);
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
        let mut open = lock(&OPEN);
        self.file.take();
        open.remove(&self.database);
    }
}
