//! Quarantine: stops a running replica as soon as its store is known to be damaged, and schedules the scrubs that look
//! for damage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::node::RaftNode;
use crate::storage::applied::Applied;
use crate::storage::disk_space::DiskMonitor;
use crate::storage::engine::{Engine, await_callback};
use crate::types::damage::{Failure, damage_of};
use crate::types::measurements::Recorder;

/// The pause after a scrub is at least this multiple of the scrub's duration. Scrubbing a large store therefore keeps
/// the disk busy for only a small share of the time.
const SCRUB_PAUSE_FACTOR: u32 = 20;
/// Interval between checks of whether a read has found damage. Such a read also makes all later writes fail, so this
/// interval matters only for a replica that has nothing to write.
const DAMAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The header with which the leader's `Quarantine` RPC says that the store may have writes that the quorum lacks.
pub const UNIQUE_WRITES_HEADER: &str = "trireme-unique-writes";

/// Takes this replica out of service when its store is damaged.
pub struct Quarantine {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    applied: Arc<Applied>,
    space: Arc<DiskMonitor>,
    measurements: Arc<Recorder>,
    /// The reason why this replica has been quarantined, if it has.
    reason: watch::Sender<Option<String>>,
    has_unique_writes: AtomicBool,
}

impl Quarantine {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        applied: &Arc<Applied>,
        space: &Arc<DiskMonitor>,
        measurements: &Arc<Recorder>,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            applied: applied.clone(),
            space: space.clone(),
            measurements: measurements.clone(),
            reason: watch::Sender::default(),
            has_unique_writes: AtomicBool::new(false),
        }
    }

    /// Takes this replica out of service because its store is damaged. The first reason is kept.
    pub fn activate(&self, reason: String) {
        self.reason.send_if_modified(|damage| {
            let is_first = damage.is_none();
            damage.get_or_insert(reason);
            is_first
        });
    }

    /// Takes this replica out of service because it may have committed writes that the leader lacks.
    pub fn activate_with_unique_writes(&self, reason: String) {
        self.has_unique_writes.store(true, Ordering::Release);
        self.activate(reason);
    }

    /// Returns true if this replica was quarantined because it may have committed writes that the leader lacks.
    pub fn has_unique_writes(&self) -> bool {
        self.has_unique_writes.load(Ordering::Acquire)
    }

    /// Returns true once this replica has been quarantined.
    pub fn is_active(&self) -> bool {
        self.reason.borrow().is_some()
    }

    /// Returns the reason why the store is damaged, if it is.
    pub fn damage(&self) -> Option<String> {
        let reported = self.reason.borrow().clone();
        reported.or_else(|| self.engine.damage())
    }

    /// Scrubs the store periodically, and stops the replica when the store is found to be damaged.
    pub async fn stop_when_damaged(self: Arc<Self>) {
        let detecting = async {
            let mut damage = self.reason.subscribe();
            while self.damage().is_none() {
                let _ = tokio::time::timeout(DAMAGE_POLL_INTERVAL, damage.changed()).await;
            }
        };
        tokio::select! {
            () = self.node.stop.cancelled() => return,
            () = self.scrub_until_damaged() => {}
            () = detecting => {}
        }

        self.node.stop.cancel();
        self.applied.close();
        // An error means that Raft has already stopped.
        let _ = self.node.raft.shutdown().await;
    }

    async fn scrub_until_damaged(&self) {
        let interval = Duration::from_millis(self.node.timing.scrub_ms);
        let mut pause = interval;
        loop {
            tokio::time::sleep(pause).await;
            // A scrub flushes the write buffers, which needs disk space.
            if self.space.low() {
                continue;
            }
            let start = Instant::now();
            match await_callback(|done| self.engine.scrub(done)).await {
                Ok(()) => self.measurements.current().scrubs += 1,
                Err(error) => match damage_of(&error) {
                    Some(cause) => return self.activate(cause),
                    None => tracing::warn!(%error, "failed to scrub the store"),
                },
            }
            pause = interval.max(SCRUB_PAUSE_FACTOR * start.elapsed());
        }
    }

    /// Waits until the replica has stopped working, and returns the reason.
    pub async fn failed(&self) -> Failure {
        // The full metrics contain the failure reason, but change with every heartbeat, so watching them would cause
        // constant wakeups. Watch the server metrics instead: they rarely change, and their channel is closed when Raft
        // stops.
        let mut server_metrics = self.node.raft.server_metrics();
        let stopped = async {
            while server_metrics.changed().await.is_ok() {
                server_metrics.borrow_and_update();
            }
        };
        // Raft cannot stop while it is waiting for a disk that hangs, so also watch for the damage itself.
        let mut damage = self.reason.subscribe();
        tokio::select! {
            () = stopped => {}
            _ = damage.wait_for(Option::is_some) => {}
        }

        match (
            self.damage(),
            &self.node.raft.metrics().borrow_watched().running_state,
        ) {
            (Some(cause), _) => Failure::Damaged(cause),
            (None, Err(fatal)) => Failure::Stopped(fatal.to_string()),
            (None, Ok(())) => Failure::Stopped("stopped".into()),
        }
    }
}
