//! The follower's side of a snapshot transfer.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Status, Streaming};
use trireme_proto::raft::{Payload, SnapshotChunk, SnapshotFile, SnapshotOffer, SnapshotProgress};
use trireme_sync::lock;

use super::WarningLimiter;
use crate::consensus::node::RaftNode;
use crate::fault_point::FaultPoint;
use crate::integrity::log_conflict::find_conflict;
use crate::integrity::quarantine::Quarantine;
use crate::protocol::message::{SnapshotHeader, internal, parse, payload};
use crate::storage::applied::Applied;
use crate::storage::disk_space::{DiskMonitor, FreeSpace, RESERVE_BYTES};
use crate::storage::engine::{Engine, IncomingCheckpoint};
use crate::storage::log::LogStore;
use crate::storage::snapshot::{Snapshot, snapshot};
use crate::storage::term_history::{TERM_HISTORY, TermHistory};

/// Interval between checks of whether the data of an interrupted transfer should be deleted.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct State {
    partial: Option<PartialSnapshot>,
    warnings: WarningLimiter,
}

/// A snapshot that has not been received completely.
struct PartialSnapshot {
    /// The ID that `PrepareSnapshot` returned, or 0 if the sender's release does not have that RPC.
    transfer: u64,
    /// The index of the snapshot's last entry.
    index: u64,
    incoming: Box<dyn IncomingCheckpoint>,
    /// The offered files by name, each with the number of bytes that have been received.
    files: BTreeMap<String, (SnapshotFile, u64)>,
    import_bytes: u64,
    last_progress: Instant,
}

impl PartialSnapshot {
    /// Returns how many bytes of an offered file have already been received.
    fn received(&self, offered: &SnapshotFile) -> u64 {
        match self.files.get(&offered.name) {
            Some((file, received)) if file == offered => *received,
            _ => 0,
        }
    }

    /// Switches to the files of `offer`. Deletes the received files that are not identical to an offered file.
    async fn adopt(&mut self, offer: &SnapshotOffer) -> io::Result<()> {
        let mut files = BTreeMap::new();
        for file in &offer.files {
            files.insert(file.name.clone(), (file.clone(), self.received(file)));
        }
        for (name, (old, _)) in std::mem::replace(&mut self.files, files) {
            if self.files.get(&name).is_none_or(|(new, _)| *new != old) {
                self.incoming.remove(&name).await?;
            }
        }
        self.import_bytes = offer.import_bytes;
        Ok(())
    }

    /// Checks that a chunk continues an offered file.
    fn check_chunk(&self, chunk: &SnapshotChunk) -> Result<(), Status> {
        let is_expected = self.files.get(&chunk.file).is_some_and(|(file, received)| {
            chunk.offset == *received && chunk.data.len() as u64 <= file.size - received
        });
        if is_expected || self.transfer == 0 {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "unexpected snapshot chunk at byte {} of {}",
            chunk.offset, chunk.file
        )))
    }

    async fn write(&mut self, chunk: SnapshotChunk) -> io::Result<()> {
        let length = chunk.data.len() as u64;
        let written = self.incoming.write(&chunk.file, chunk.offset, chunk.data);
        written.await?;
        match self.files.get_mut(&chunk.file) {
            Some((_, received)) => *received += length,
            // Without an offer, assume that all received data has to be imported.
            None => self.import_bytes += length,
        }
        self.last_progress = Instant::now();
        Ok(())
    }
}

/// Receives and installs snapshots, one at a time.
pub struct SnapshotReceiver {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    log: LogStore,
    applied: Arc<Applied>,
    space: Arc<DiskMonitor>,
    free_space: FreeSpace,
    quarantine: Arc<Quarantine>,
    tasks: TaskTracker,
    /// Locked by the request that is preparing, receiving or installing a snapshot.
    state: Arc<tokio::sync::Mutex<State>>,
    /// Cancelled by the next request, so that a stream on a broken connection does not keep `state` locked.
    superseded: Mutex<CancellationToken>,
    started: Notify,
}

impl SnapshotReceiver {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        log: &LogStore,
        applied: &Arc<Applied>,
        space: &Arc<DiskMonitor>,
        free_space: &FreeSpace,
        quarantine: &Arc<Quarantine>,
        tasks: &TaskTracker,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            log: log.clone(),
            applied: applied.clone(),
            space: space.clone(),
            free_space: free_space.clone(),
            quarantine: quarantine.clone(),
            tasks: tasks.clone(),
            state: Arc::default(),
            superseded: Mutex::default(),
            started: Notify::new(),
        }
    }

    /// Handles `PrepareSnapshot`.
    pub async fn prepare(&self, offer: SnapshotOffer) -> Result<SnapshotProgress, Status> {
        let header = parse_header(offer.header.clone())?;
        // A deposed leader must not interrupt the transfer from the current leader.
        if header.vote.leader_id.term < self.log.position().term {
            return Err(Status::aborted("the snapshot is from an earlier term"));
        }

        let (mut state, _) = self.take_over().await;
        let transfer = rand::random::<u64>() | 1;
        if self.installed_snapshot(&header).is_some() {
            return Ok(SnapshotProgress {
                transfer,
                installed: true,
                ..SnapshotProgress::default()
            });
        }

        // Take the partial snapshot out of the state, so that it is deleted if it cannot be updated completely.
        let mut partial = match state.partial.take() {
            Some(partial)
                if partial.transfer != 0 && !FaultPoint::DiscardPartialSnapshot.fires() =>
            {
                partial
            }
            _ => self.begin_snapshot(&header)?,
        };
        partial.adopt(&offer).await.map_err(internal)?;
        partial.transfer = transfer;
        partial.index = last_index(&header);
        let received: Vec<u64> = offer
            .files
            .iter()
            .map(|file| partial.received(file))
            .collect();
        state.partial = Some(partial);

        let sizes = offer.files.iter().map(|file| file.size);
        let total_bytes = sizes.fold(0, u64::saturating_add);
        let received_bytes: u64 = received.iter().sum();
        let missing_bytes = total_bytes.saturating_sub(received_bytes);
        let required = missing_bytes.saturating_add(offer.import_bytes);
        self.check_space(required, &mut state.warnings)?;
        tracing::info!(
            index = last_index(&header),
            total_mib = total_bytes >> 20,
            received_mib = received_bytes >> 20,
            "receiving a Raft snapshot"
        );
        Ok(SnapshotProgress {
            transfer,
            installed: false,
            received,
        })
    }

    fn begin_snapshot(&self, header: &SnapshotHeader) -> Result<PartialSnapshot, Status> {
        Ok(PartialSnapshot {
            transfer: 0,
            index: last_index(header),
            incoming: self.engine.receive().map_err(internal)?,
            files: BTreeMap::new(),
            import_bytes: 0,
            last_progress: Instant::now(),
        })
    }

    /// Returns this server's current snapshot if it ends at the same entry as the announced snapshot. That is the case
    /// if the connection broke while the snapshot was being installed.
    fn installed_snapshot(&self, header: &SnapshotHeader) -> Option<Snapshot> {
        let current = snapshot(self.engine.current_checkpoint()?).ok()?;
        (current.meta.last_log_id == header.meta.last_log_id).then_some(current)
    }

    /// Handles `InstallSnapshot`. `first` is the first message of the stream, and `chunks` is the rest.
    pub async fn receive(
        self: &Arc<Self>,
        first: SnapshotChunk,
        mut chunks: Streaming<SnapshotChunk>,
    ) -> Result<Payload, Status> {
        let header = parse_header(first.header)?;
        let (mut state, is_superseded) = self.take_over().await;
        if first.transfer == 0 {
            state.partial = Some(self.begin_snapshot(&header)?);
        } else if let Some(installed) = self.installed_snapshot(&header) {
            // openraft only checks the vote and responds, because the snapshot contains nothing new.
            let response = self.node.raft.install_full_snapshot(header.vote, installed);
            return Ok(payload(&response.await.map_err(internal)?));
        }

        let incoming = tokio::select! {
            biased;
            () = is_superseded.cancelled() => return Err(superseded()),
            received = self.receive_files(&mut state, first.transfer, &mut chunks) => received?,
        };

        // Verify and install in a separate task, so that a broken connection does not discard the work.
        let receiver = self.clone();
        let installing = self.tasks.spawn(async move {
            let _state = state;
            tokio::select! {
                biased;
                () = receiver.node.stop.cancelled() => Err(Status::unavailable("the server is stopping")),
                response = receiver.verify_and_install(header, incoming) => response,
            }
        });
        installing.await.map_err(internal)?
    }

    /// Writes the chunks to disk and returns the complete checkpoint. If the stream fails, the data stays in `state`.
    async fn receive_files(
        &self,
        state: &mut State,
        transfer: u64,
        chunks: &mut Streaming<SnapshotChunk>,
    ) -> Result<Box<dyn IncomingCheckpoint>, Status> {
        let partial = state.partial.as_mut();
        let partial = partial.filter(|partial| partial.transfer == transfer);
        let partial = partial.ok_or_else(superseded)?;
        loop {
            if self.space.low() {
                let required = partial.import_bytes;
                self.check_space(required, &mut state.warnings)?;
            }
            let chunk = chunks.message().await?.ok_or_else(truncated)?;
            if chunk.last {
                break;
            }
            partial.check_chunk(&chunk)?;
            if let Err(error) = partial.write(chunk).await {
                state.partial = None;
                if state.warnings.allow() {
                    tracing::error!(%error, "failed to write a Raft snapshot");
                }
                return Err(internal(format!("failed to write the snapshot: {error}")));
            }
        }

        let mut files = partial.files.values();
        if files.any(|(file, received)| *received < file.size) {
            return Err(truncated());
        }

        // Check the space again, because a failed import would stop the replica.
        let required = partial.import_bytes;
        self.check_space(required, &mut state.warnings)?;
        let complete = state.partial.take().ok_or_else(superseded)?;
        Ok(complete.incoming)
    }

    async fn verify_and_install(
        &self,
        header: SnapshotHeader,
        incoming: Box<dyn IncomingCheckpoint>,
    ) -> Result<Payload, Status> {
        let damaged = |cause: String| {
            tracing::warn!(cause, "rejecting a damaged Raft snapshot");
            Status::data_loss(cause)
        };
        let received = incoming.finish().await.and_then(snapshot);
        let received = received.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => damaged(error.to_string()),
            _ => internal(format!("failed to write the snapshot: {error}")),
        })?;

        // Check that the received snapshot has the last log ID that the leader announced in the header. If the
        // snapshot's files were truncated on the leader's disk, it still opens but contains an earlier state. That
        // state must not be installed under the later log ID.
        if received.meta.last_log_id != header.meta.last_log_id {
            let cause = "the received snapshot's last log ID differs from the one that the leader announced";
            return Err(damaged(cause.to_owned()));
        }

        self.check_against_applied_log(&header, &received)?;
        let response = self.node.raft.install_full_snapshot(header.vote, received);
        Ok(payload(&response.await.map_err(internal)?))
    }

    /// Stops this replica if it has applied entries that the snapshot lacks. Installing it would destroy those writes.
    fn check_against_applied_log(
        &self,
        header: &SnapshotHeader,
        received: &Snapshot,
    ) -> Result<(), Status> {
        let history = received.snapshot.meta(TERM_HISTORY);
        let history = history.and_then(TermHistory::decode).map_err(internal)?;
        let entries = history.entries().iter().copied();
        let entries = entries.chain(received.meta.last_log_id);
        let Some(conflict) = find_conflict(&self.node, None, &header.vote, entries) else {
            return Ok(());
        };

        self.quarantine
            .activate_with_unique_writes(conflict.clone());
        Err(Status::failed_precondition(conflict))
    }

    /// Aborts the stream that is being received, if any, and locks the state. An installation is awaited, not aborted.
    /// The returned token is cancelled when the next request arrives.
    async fn take_over(&self) -> (OwnedMutexGuard<State>, CancellationToken) {
        let token = CancellationToken::new();
        {
            let mut current = lock(&self.superseded);
            std::mem::replace(&mut *current, token.clone()).cancel();
        }
        let state = self.state.clone().lock_owned().await;
        self.started.notify_one();
        (state, token)
    }

    /// Rejects the transfer unless `bytes` can be written without using the reserved disk space.
    fn check_space(&self, bytes: u64, warnings: &mut WarningLimiter) -> Result<(), Status> {
        let free = (self.free_space)().map_err(internal)?;
        let required = bytes.saturating_add(RESERVE_BYTES);
        if free >= required {
            return Ok(());
        }
        let reason = format!(
            "disk full: installing the snapshot requires {} MiB of free disk space, but {} MiB is free; free up disk \
             space on the receiving server",
            required.div_ceil(1 << 20),
            free >> 20
        );
        if warnings.allow() {
            tracing::error!(reason, "rejecting a Raft snapshot");
        }
        Err(Status::resource_exhausted(reason))
    }

    /// Deletes the data of an interrupted transfer once it cannot be resumed, is no longer needed, has not been resumed
    /// for too long, or occupies a disk that is almost full.
    pub(super) async fn expire_partial_snapshots(&self) {
        let idle_timeout = Duration::from_millis(self.node.timing.snapshot_idle_ms);
        loop {
            self.started.notified().await;
            loop {
                tokio::time::sleep(EXPIRY_POLL_INTERVAL).await;
                let Ok(mut state) = self.state.try_lock() else {
                    continue;
                };
                state.partial.take_if(|partial| {
                    partial.transfer == 0
                        || partial.index <= self.applied.progress().index
                        || partial.last_progress.elapsed() >= idle_timeout
                        || self.space.low()
                });
                if state.partial.is_none() {
                    break;
                }
            }
        }
    }
}

fn parse_header(data: Bytes) -> Result<SnapshotHeader, Status> {
    parse(&Payload {
        data,
        ..Payload::default()
    })
}

pub fn truncated() -> Status {
    Status::invalid_argument("the snapshot stream ended prematurely")
}

fn superseded() -> Status {
    Status::aborted("another snapshot transfer has replaced this one")
}

fn last_index(header: &SnapshotHeader) -> u64 {
    header.meta.last_log_id.map_or(0, |id| id.index)
}
