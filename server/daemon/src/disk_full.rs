//! Recognizes the errors with which a server stops because its disk is full.
//!
//! A replica stops writing before its store fills the disk. A write can still fail if another program fills the disk
//! faster than the replica measures it, or if the file system runs out of inodes. The store must then be opened again.

use std::io::ErrorKind;

use trireme_raft::OpenError;

/// Returns true if an error of [`run`](crate::run) ends as soon as the disk has free space.
pub fn is_disk_full(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let is_unopened = matches!(
            cause.downcast_ref(),
            Some(OpenError::Storage(error)) if error.kind() == ErrorKind::StorageFull
        );
        // RocksDB and openraft pass on only the text of `ENOSPC`.
        is_unopened || cause.to_string().contains("No space left on device")
    })
}
