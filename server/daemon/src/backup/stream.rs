//! Streams a backup to a client.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trireme_proto::v1::BackupPart;
use trireme_raft::Replica;

use super::KeySource;
use crate::storage::directory::Identity;

const CHUNK_BYTES: usize = 64 << 10;
/// Number of backup chunks that are buffered until the downloading client reads them.
const BUFFERED_CHUNKS: usize = 8;
/// Timeout for the client to accept a chunk. The server holds a snapshot of the store while the client reads, and the
/// timeout prevents a stalled client from keeping that snapshot open indefinitely.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

pub type BackupStream = ReceiverStream<Result<BackupPart, Status>>;

/// Starts writing a backup and returns its chunks. The backup is aborted if the client does not read in time.
pub fn send(replica: Arc<Replica>, identity: Identity, keys: KeySource) -> BackupStream {
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        let mut out = ChunkWriter {
            runtime,
            sender,
            chunk: Vec::with_capacity(CHUNK_BYTES),
        };
        if let Err(error) = super::write(&replica, &identity, &keys, "", &mut out) {
            tracing::warn!(%error, "aborted a backup stream");
            out.sender
                .try_send(Err(Status::internal(error.to_string())))
                .ok();
        }
    });
    ReceiverStream::new(receiver)
}

struct ChunkWriter {
    runtime: Handle,
    sender: mpsc::Sender<Result<BackupPart, Status>>,
    chunk: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let accepted = (CHUNK_BYTES - self.chunk.len()).min(bytes.len());
        self.chunk.extend_from_slice(&bytes[..accepted]);
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(accepted)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let data = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
        let sending = self
            .sender
            .send_timeout(Ok(BackupPart { data: data.into() }), SEND_TIMEOUT);
        self.runtime.block_on(sending).map_err(|_| {
            io::Error::new(
                io::ErrorKind::BrokenPipe,
                "the client stopped reading the backup",
            )
        })
    }
}
