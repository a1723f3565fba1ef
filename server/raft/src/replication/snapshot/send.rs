//! The leader's side of a snapshot transfer.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use trireme_backoff::exponential;
use trireme_proto::raft::{SnapshotChunk, SnapshotFile, SnapshotOffer, SnapshotProgress};

use super::WarningLimiter;
use crate::protocol::codec::encode;
use crate::protocol::entry::{Types, Vote};
use crate::protocol::message::{SnapshotHeader, parse};
use crate::replication::rpc_error::{RpcError, rpc_error};
use crate::storage::applied::Applied;
use crate::storage::engine::{Checkpoint, Engine};
use crate::storage::retention::Retention;
use crate::storage::snapshot::Snapshot;
use crate::transport::link::Link;
use crate::types::release::Release;

/// Size of a chunk of a snapshot file.
const CHUNK_BYTES: usize = 256 << 10;
/// Number of snapshot chunks that are read ahead of the connection.
const CHUNKS_AHEAD: usize = 4;
/// Pause after a failure that an immediate retry would only repeat, such as a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum pause after repeatedly finding the checkpoint damaged. Each such attempt can cost a whole transfer.
const MAX_DAMAGE_PAUSE: Duration = Duration::from_secs(60);

/// The parts of a replica that sending a snapshot needs.
#[derive(Clone)]
pub struct SnapshotSource {
    pub engine: Arc<dyn Engine>,
    pub applied: Arc<Applied>,
    pub retention: Arc<Retention>,
    pub release: Release,
}

/// Sends a snapshot to one follower. openraft calls [`send`](Self::send) with the current snapshot until it succeeds.
pub struct SnapshotSender {
    source: SnapshotSource,
    server: u64,
    /// The checkpoint that this server has verified on behalf of a follower that does not verify snapshots.
    verified: Option<Weak<dyn Checkpoint>>,
    /// Number of checkpoints that were found to be damaged.
    damaged_checkpoints: u32,
    warnings: WarningLimiter,
}

enum SendError {
    /// The checkpoint is unreadable or has failed verification.
    Damaged(String),
    /// A newer checkpoint has replaced the checkpoint.
    Outdated,
    Rpc(Status),
}

impl From<io::Error> for SendError {
    fn from(error: io::Error) -> SendError {
        SendError::Damaged(error.to_string())
    }
}

impl SnapshotSender {
    pub fn new(source: SnapshotSource, server: u64) -> SnapshotSender {
        SnapshotSender {
            source,
            server,
            verified: None,
            damaged_checkpoints: 0,
            warnings: WarningLimiter::default(),
        }
    }

    /// Makes one attempt to send the snapshot, and prepares the next attempt if it fails.
    pub async fn send(
        &mut self,
        link: &Arc<Link>,
        vote: Vote,
        snapshot: &Snapshot,
    ) -> Result<SnapshotResponse<Types>, RpcError> {
        let retry = |reason| RPCError::Network(NetworkError::from_string(reason));
        match self.transfer(link, vote, snapshot).await {
            Ok(response) => Ok(response),
            Err(SendError::Outdated) => Err(retry("a newer snapshot exists")),
            Err(SendError::Damaged(cause)) => {
                self.replace_damaged(snapshot, &cause).await;
                Err(retry("the snapshot is damaged"))
            }
            Err(SendError::Rpc(status)) => {
                // A status that has a source error comes from the connection, and not from the follower.
                let is_from_follower = std::error::Error::source(&status).is_none();
                if is_from_follower
                    && matches!(status.code(), Code::ResourceExhausted | Code::Internal)
                {
                    self.source.retention.release(self.server);
                    if self.warnings.allow() {
                        tracing::warn!(
                            server = self.server,
                            reason = status.message(),
                            "a server cannot receive the Raft snapshot that it needs; retrying"
                        );
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(rpc_error(status))
            }
        }
    }

    async fn replace_damaged(&mut self, snapshot: &Snapshot, cause: &str) {
        let SnapshotSource {
            engine, retention, ..
        } = &self.source;
        tracing::warn!(
            server = self.server,
            cause,
            "discarding a damaged Raft snapshot and building a new one"
        );
        if self.damaged_checkpoints > 0 {
            // Checkpoints share their SST files with the store, so repeated damage suggests that the store is damaged.
            retention.request_scrub();
            let pause = exponential(RETRY_PAUSE, MAX_DAMAGE_PAUSE, self.damaged_checkpoints);
            tokio::time::sleep(pause).await;
        }
        self.damaged_checkpoints += 1;
        if let Err(error) = retention.rebuild(snapshot, &**engine).await {
            tracing::warn!(%error, "failed to build a new Raft snapshot");
        }
    }

    async fn transfer(
        &mut self,
        link: &Arc<Link>,
        vote: Vote,
        snapshot: &Snapshot,
    ) -> Result<SnapshotResponse<Types>, SendError> {
        let checkpoint = &snapshot.snapshot;
        let meta = snapshot.meta.clone();
        let files = checkpoint.files()?.into_iter().map(|file| SnapshotFile {
            name: file.name,
            size: file.size,
            version: file.version,
        });
        let offer = SnapshotOffer {
            header: encode(&SnapshotHeader { vote, meta }),
            // Tell the receiver which cluster version it must support to install the snapshot. Use the version of this
            // server's applied state, which is at least the snapshot's version.
            level: self.source.applied.progress().cluster_version,
            files: files.collect(),
            import_bytes: checkpoint.import_bytes()?,
        };
        let progress = self.prepare(link, &offer).await?;
        let total_bytes: u64 = offer.files.iter().map(|file| file.size).sum();
        let SnapshotSource {
            engine, retention, ..
        } = &self.source;
        let running = retention.retain(self.server, snapshot, total_bytes, &**engine);
        let _running = running.await.ok_or(SendError::Outdated)?;
        // A release without `PrepareSnapshot` does not verify what it receives, and stops if it imports a damaged file.
        let weak = Arc::downgrade(checkpoint);
        if progress.is_none()
            && !self
                .verified
                .as_ref()
                .is_some_and(|verified| verified.ptr_eq(&weak))
        {
            checkpoint.verify().await?;
            self.verified = Some(weak);
        }

        let (chunks, stream) = mpsc::channel(CHUNKS_AHEAD);
        let mut client = link.client();
        let sending = send_chunks(&**checkpoint, offer, progress.unwrap_or_default(), chunks);
        let response = tokio::select! {
            biased;
            Err(error) = sending => return Err(error.into()),
            response = client.install_snapshot(ReceiverStream::new(stream)) => response,
        };
        match response {
            Ok(response) => parse(response.get_ref()).map_err(SendError::Rpc),
            Err(status) if status.code() == Code::DataLoss => {
                Err(SendError::Damaged(status.message().to_owned()))
            }
            Err(status) => Err(SendError::Rpc(status)),
        }
    }

    /// Offers the snapshot to the follower. Returns `None` if either server's release has no `PrepareSnapshot`.
    async fn prepare(
        &self,
        link: &Arc<Link>,
        offer: &SnapshotOffer,
    ) -> Result<Option<SnapshotProgress>, SendError> {
        if self.source.release == Release::First {
            return Ok(None);
        }
        match link.client().prepare_snapshot(offer.clone()).await {
            Ok(progress) => Ok(Some(progress.into_inner())),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(SendError::Rpc(status)),
        }
    }
}

/// Sends the data that the follower does not have yet. Fails only if the checkpoint cannot be read. If the stream
/// closes early, the result of the RPC contains the reason.
async fn send_chunks(
    checkpoint: &dyn Checkpoint,
    offer: SnapshotOffer,
    progress: SnapshotProgress,
    chunks: mpsc::Sender<SnapshotChunk>,
) -> io::Result<()> {
    let first = SnapshotChunk {
        header: offer.header,
        level: offer.level,
        transfer: progress.transfer,
        ..SnapshotChunk::default()
    };
    if chunks.send(first).await.is_err() {
        return Ok(());
    }

    let files = match progress.installed {
        true => Vec::new(),
        false => offer.files,
    };
    for (position, file) in files.into_iter().enumerate() {
        let mut offset = progress.received.get(position).copied().unwrap_or(0);
        // An empty file is sent as one empty chunk, so that the follower creates it.
        let mut is_sent = file.size > 0 && offset >= file.size;
        while !is_sent {
            let limit = file.size.saturating_sub(offset).min(CHUNK_BYTES as u64) as usize;
            let failed = |error: io::Error| {
                let message = format!("failed to read {}: {error}", file.name);
                io::Error::new(error.kind(), message)
            };
            let data = checkpoint.read(&file.name, offset, limit).await;
            let data = data.map_err(failed)?;
            if data.is_empty() && limit > 0 {
                return Err(failed(io::ErrorKind::UnexpectedEof.into()));
            }
            let chunk = SnapshotChunk {
                file: file.name.clone(),
                offset,
                data,
                ..SnapshotChunk::default()
            };
            offset += chunk.data.len() as u64;
            is_sent = offset >= file.size;
            if chunks.send(chunk).await.is_err() {
                return Ok(());
            }
        }
    }

    let last = SnapshotChunk {
        last: true,
        ..SnapshotChunk::default()
    };
    chunks.send(last).await.ok();
    Ok(())
}
