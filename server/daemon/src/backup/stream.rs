//! A backup on its way to a client.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trireme_proto::v1::BackupPart;
use trireme_raft::Replica;

use crate::directory::Identity;
use crate::secrets::root::Root;

const PART_BYTES: usize = 64 << 10;
/// Parts that wait for the client.
const PARTS_AHEAD: usize = 8;
/// The state as it was is kept while the client reads: not for one that has gone to sleep.
const PATIENCE: Duration = Duration::from_secs(60);

pub type Parts = ReceiverStream<Result<BackupPart, Status>>;

/// Begins to write the backup; what the client does not take in time breaks it off.
pub fn send(replica: Arc<Replica>, identity: Identity, root: Root) -> Parts {
    let (sender, receiver) = mpsc::channel(PARTS_AHEAD);
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        let mut out = Sending {
            runtime,
            sender,
            part: Vec::with_capacity(PART_BYTES),
        };
        if let Err(error) = super::write(&replica, &identity, &root, "", &mut out) {
            tracing::warn!(%error, "a backup was broken off");
            out.sender
                .try_send(Err(Status::internal(error.to_string())))
                .ok();
        }
    });
    ReceiverStream::new(receiver)
}

struct Sending {
    runtime: Handle,
    sender: mpsc::Sender<Result<BackupPart, Status>>,
    part: Vec<u8>,
}

impl Write for Sending {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = (PART_BYTES - self.part.len()).min(bytes.len());
        self.part.extend_from_slice(&bytes[..room]);
        if self.part.len() == PART_BYTES {
            self.flush()?;
        }
        Ok(room)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.part.is_empty() {
            return Ok(());
        }
        let data = std::mem::replace(&mut self.part, Vec::with_capacity(PART_BYTES));
        let sending = self
            .sender
            .send_timeout(Ok(BackupPart { data: data.into() }), PATIENCE);
        self.runtime
            .block_on(sending)
            .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client took no more of it"))
    }
}
