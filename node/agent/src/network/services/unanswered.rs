//! Deletes the conntrack entries of TCP connections that removed endpoints have never answered.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use trireme_network::conntrack::{self, Translation};

/// The time in which an endpoint that is shutting down can answer its last connections.
const HANDSHAKE_TIME: Duration = Duration::from_millis(500);
/// The pause after a scan of the conntrack table is this many times as long as the scan, up to `MAX_PAUSE`.
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Starts the task, which ends with the returned sender. Its queue holds the endpoints of one pause.
pub(super) fn start() -> mpsc::UnboundedSender<BTreeSet<Translation>> {
    let (sender, receiver) = mpsc::unbounded_channel();
    tokio::spawn(run(receiver));
    sender
}

async fn run(mut receiver: mpsc::UnboundedReceiver<BTreeSet<Translation>>) {
    while let Some(mut removed) = receiver.recv().await {
        while let Ok(more) = receiver.try_recv() {
            removed.extend(more);
        }
        if removed.is_empty() {
            continue;
        }
        sleep(HANDSHAKE_TIME).await;

        let start = Instant::now();
        let scan = tokio::task::spawn_blocking(move || conntrack::delete_unanswered_tcp(&removed));
        if let Ok(Err(error)) = scan.await {
            tracing::warn!(%error, "failed to delete stale TCP conntrack entries; some new connections may go to removed endpoints");
        }
        sleep(MAX_PAUSE.min(start.elapsed() * PAUSE_FACTOR)).await;
    }
}
