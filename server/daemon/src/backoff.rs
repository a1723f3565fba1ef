//! Exponential backoff for the steps of the server lifecycle that are retried.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio_util::sync::CancellationToken;

/// Initial backoff for retrying any of these steps: joining the cluster, being added to the Raft group, and the setup
/// that a new leader performs.
pub const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Sleeps for `backoff` and then doubles it. Returns an error if the server is stopped first.
pub async fn sleep_with_backoff(
    backoff: &mut Duration,
    shutdown: &CancellationToken,
) -> Result<()> {
    let now = *backoff;
    *backoff = (now * 2).min(MAX_BACKOFF);
    tokio::select! {
        () = tokio::time::sleep(now) => Ok(()),
        () = shutdown.cancelled() => bail!("the server was stopped before joining the cluster"),
    }
}
