//! Recognizes the errors with which a server stops because its disk is full.
//!
//! A replica stops writing before its store fills the disk. A write can still fail if another program fills the disk
//! faster than the replica measures it, or if the file system runs out of inodes. The store must then be opened again.

use std::io::ErrorKind;

use trireme_raft::OpenError;
use trireme_raft::fault_point::FaultPoint;

/// The messages of `ENOSPC` and `EDQUOT`. RocksDB and openraft pass on only the text of an error.
const MESSAGES: [&str; 2] = ["No space left on device", "Disk quota exceeded"];

/// Returns true if [`run`](crate::run) failed for lack of disk space.
pub fn is_disk_full(error: &anyhow::Error) -> bool {
    if FaultPoint::ExitOnFullDisk.fires() {
        return false;
    }
    error.chain().any(|cause| {
        let lacks_space_to_open = matches!(
            cause.downcast_ref(),
            Some(OpenError::Storage(error)) if error.kind() == ErrorKind::StorageFull
        );
        let text = cause.to_string();
        lacks_space_to_open || MESSAGES.iter().any(|message| text.contains(message))
    })
}
