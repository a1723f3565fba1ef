//! Raft snapshot transfers (InstallSnapshot).
//!
//! 1. The leader offers the files of its checkpoint (`PrepareSnapshot`). The follower checks its free disk space, and
//!    responds with how much of each file it already has from an interrupted transfer.
//! 2. The leader starts to [retain](crate::storage::retention) the log entries that follow the snapshot, and
//!    [sends](send) the missing data (`InstallSnapshot`).
//! 3. The follower [receives](receive) the data, verifies all checksums and installs the snapshot. If the verification
//!    fails, the leader replaces its checkpoint.
//!
//! Release 0.1.0 and earlier have no `PrepareSnapshot`. A transfer to or from such a release consists of
//! `InstallSnapshot` alone, and cannot be resumed.

pub mod receive;
pub mod send;
pub mod supervisor;

use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between two warnings about a transfer that keeps failing.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the rate of a repeated warning.
#[derive(Default)]
struct WarningLimiter {
    last: Option<Instant>,
}

impl WarningLimiter {
    /// Returns true if the warning should be logged now.
    fn allow(&mut self) -> bool {
        let is_due = self.last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            self.last = Some(Instant::now());
        }
        is_due
    }
}
