//! The retry policy for the steps of the server lifecycle.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio_util::sync::CancellationToken;
use trireme_backoff::Backoff;

/// Backoff for retrying any of these steps: joining the cluster, being added to the Raft group, and the setup that a new
/// leader performs.
pub const LIFECYCLE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Sleeps for the next delay of `backoff`. Returns an error if the server is stopped first.
pub async fn sleep_with_backoff(backoff: &mut Backoff, shutdown: &CancellationToken) -> Result<()> {
    tokio::select! {
        () = tokio::time::sleep(backoff.next_delay()) => Ok(()),
        () = shutdown.cancelled() => bail!("the server was stopped before joining the cluster"),
    }
}
