//! The lock with which an agent identifies itself to a standby process of release 0.3.0.
//!
//! That standby exits without a handover, and discards the checkpoints, if an agent locks the data directory without
//! this lock. Later standbys ignore the lock, so it is needed only for as long as nodes can be upgraded from 0.3.0.

use crate::network::checkpoint;
use std::fs::File;
use std::io;
use std::path::Path;

/// Declares that this process will take over from the standby process, for as long as the returned file is open. Must be
/// called before the data directory is locked.
pub fn claim_data_plane(data: &Path) -> io::Result<File> {
    let directory = File::open(checkpoint::directory(data)?)?;
    directory.lock_shared()?;
    Ok(directory)
}
