//! Store damage: the error that distinguishes lost or corrupt data from other storage failures.
//!
//! A server whose store is damaged may have forgotten a vote or an acknowledged entry, so it must never take part in
//! Raft under its ID again. [`repair`](crate::repair) describes how such a server rejoins the cluster.

use std::io;

/// The error number of an I/O error, which is how Linux reports an unreadable sector.
const EIO: i32 = rustix::io::Errno::IO.raw_os_error();

#[derive(Debug, thiserror::Error)]
#[error("{0}: the store is damaged")]
struct Damage(String);

/// Builds the error that reports a damaged store.
pub fn damaged(cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, Damage(cause.to_string()))
}

/// Returns the cause of the damage if the error reports a damaged or unreadable store.
pub fn damage_of(error: &io::Error) -> Option<String> {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Damage(cause)) => Some(cause.clone()),
        None => (error.raw_os_error() == Some(EIO)).then(|| error.to_string()),
    }
}

/// Returns true if the text of an error reports `EIO`. Unlike other damage, that error can end by itself, for example
/// when a network disk is reconnected.
pub fn is_io_error(text: &str) -> bool {
    text.contains("Input/output error")
}

/// The reason why a running replica stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The store is corrupt, has lost acknowledged entries, or differs from the stores of a quorum. The store may still
    /// open, so the caller must remember this failure and must not restart the replica on that store.
    #[error("{0}: the store is damaged")]
    Damaged(String),
    /// Any other failure, such as a failed write. The replica can be restarted on the same store.
    #[error("{0}")]
    Stopped(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_corruption_and_unreadable_sectors_are_damage() {
        assert_eq!(damage_of(&damaged("bad")).as_deref(), Some("bad"));
        assert!(damage_of(&io::Error::from_raw_os_error(EIO)).is_some());
        for kind in [
            io::ErrorKind::InvalidData,
            io::ErrorKind::StorageFull,
            io::ErrorKind::PermissionDenied,
        ] {
            assert_eq!(damage_of(&io::Error::new(kind, "other")), None);
        }
    }
}
