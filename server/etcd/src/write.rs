//! The write queue, which proposes the writes of all clients, several in each log entry.
//!
//! Every server pays for storing, replicating and tracking each entry, however small it is.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::timeout;
use trireme_proto_etcd as pb;
use trireme_raft::{Batcher, ProposeError, Replica};
use trireme_state::etcd::{self, Code, Error};
use trireme_state::{Command, Reply};
use trireme_sync::lock;

use crate::Result;
use crate::limits::{Limits, REQUEST_TIMEOUT};
use crate::message::RpcResponse;

/// The [write slots](crate::limits) of the writes that share an entry. Each slot can return a value of the maximum size,
/// and the reply must fit in one message between servers.
const MAX_ENTRY_SLOTS: usize = 40;
/// A follower forwards each entry on one of the 200 HTTP/2 streams that it shares with the cluster's own requests.
const MAX_ENTRIES_IN_FLIGHT: usize = 64;
/// The gRPC status code of a command that succeeded.
const CODE_OK: u64 = 0;

/// A write that waits to be proposed or applied.
struct PendingWrite {
    command: Bytes,
    /// True if the write must be rejected while the disk is full.
    needs_space: bool,
    /// A client that cancels its call must not get its slots back while the command is still in the log.
    slots: OwnedSemaphorePermit,
    responder: oneshot::Sender<Result<RpcResponse>>,
}

/// The queue between the calls, which submit writes, and the one task that proposes them.
pub struct WriteQueue {
    sender: mpsc::Sender<PendingWrite>,
    /// The receiving end, until [`WriteQueue::propose_all`] takes it.
    batcher: Mutex<Option<Batcher<PendingWrite>>>,
    writes_in_flight: AtomicUsize,
}

impl WriteQueue {
    /// Returns an empty queue.
    pub fn new() -> WriteQueue {
        let (sender, batcher) = Batcher::new();
        WriteQueue {
            sender,
            batcher: Mutex::new(Some(batcher)),
            writes_in_flight: AtomicUsize::new(0),
        }
    }

    /// Returns the number of writes that have been proposed and not yet applied.
    pub fn in_flight(&self) -> usize {
        self.writes_in_flight.load(Ordering::Relaxed)
    }

    /// Queues a command, and waits for its result. After [`Error::TIMEOUT`], the command may or may not be applied.
    pub async fn submit(
        &self,
        command: &pb::Command,
        slots: OwnedSemaphorePermit,
    ) -> Result<RpcResponse> {
        let (responder, response) = oneshot::channel();
        let write = PendingWrite {
            command: command.encode_to_vec().into(),
            needs_space: command
                .request
                .as_ref()
                .is_some_and(pb::Request::needs_space),
            slots,
            responder,
        };
        self.sender.try_send(write).map_err(|error| match error {
            TrySendError::Full(_) => Error::TOO_MANY_REQUESTS,
            TrySendError::Closed(_) => Error::STOPPED,
        })?;

        match timeout(REQUEST_TIMEOUT, response).await {
            Ok(Ok(result)) => result,
            // The write timed out, or was dropped at shutdown.
            Err(_) | Ok(Err(_)) => Err(Error::TIMEOUT),
        }
    }

    /// Proposes the queued writes. Dropping the future at shutdown fails queued and later writes immediately.
    pub async fn propose_all(&self, replica: &Replica, limits: &Limits) {
        let Some(batcher) = self.take_batcher() else {
            return;
        };
        let writes_in_flight = &self.writes_in_flight;

        let batches = stream::unfold(batcher, |mut batcher| async {
            let batch = batcher
                .next(|| writes_in_flight.load(Ordering::Relaxed))
                .await?;
            Some((stream::iter(into_entries(batch)), batcher))
        });
        let propose = |entry: Vec<PendingWrite>| async {
            let write_count = entry.len();
            writes_in_flight.fetch_add(write_count, Ordering::Relaxed);
            propose_entry(replica, limits, entry).await;
            writes_in_flight.fetch_sub(write_count, Ordering::Relaxed);
        };

        let entries = batches.boxed().flatten();
        entries
            .for_each_concurrent(MAX_ENTRIES_IN_FLIGHT, propose)
            .await;
    }

    fn take_batcher(&self) -> Option<Batcher<PendingWrite>> {
        lock(&self.batcher).take()
    }
}

/// Divides concurrent writes into log entries. A full disk rejects a whole entry, so writes that need no space get their own.
fn into_entries(mut writes: Vec<PendingWrite>) -> Vec<Vec<PendingWrite>> {
    // A client's next write, such as the removal of a lock key, must not overtake the one that it has cancelled.
    writes.retain(|write| !write.responder.is_closed());
    writes.sort_by_key(|write| write.needs_space);

    let mut entries: Vec<Vec<PendingWrite>> = Vec::new();
    let mut entry_slots = 0;
    for write in writes {
        let write_slots = write.slots.num_permits();
        let fits = entry_slots + write_slots <= MAX_ENTRY_SLOTS;
        match entries.last_mut() {
            Some(entry) if fits && entry[0].needs_space == write.needs_space => {
                entry.push(write);
                entry_slots += write_slots;
            }
            _ => {
                entries.push(vec![write]);
                entry_slots = write_slots;
            }
        }
    }
    entries
}

/// Proposes writes as one log entry, and sends each client its result.
async fn propose_entry(replica: &Replica, limits: &Limits, writes: Vec<PendingWrite>) {
    let commands = writes.iter().map(|write| write.command.clone()).collect();
    let replies = match replica.propose(Command::Etcd(commands)).await {
        Ok(Reply::Etcd(replies)) => replies,
        Ok(_) => return fail_all(writes, Error::TIMEOUT),
        Err(error) => return fail_all(writes, client_error(error)),
    };

    for reply in &replies {
        limits.charge_write(reply.cost);
    }

    let mut replies = replies.into_iter();
    for write in writes {
        let result = replies.next().map_or(Err(Error::TIMEOUT), into_result);
        write.respond(result);
    }
}

fn fail_all(writes: Vec<PendingWrite>, error: Error) {
    for write in writes {
        write.respond(Err(error.clone()));
    }
}

impl PendingWrite {
    /// Sends the result to the client, unless it has cancelled its call, and releases the slots.
    fn respond(self, result: Result<RpcResponse>) {
        self.responder.send(result).ok();
    }
}

/// Converts a failed proposal to the error that clients receive. [`Error::TIMEOUT`] stands for an unknown outcome.
pub fn client_error(error: ProposeError) -> Error {
    match error {
        ProposeError::NoLeader(_) => Error::NO_LEADER,
        ProposeError::DiskFull(_) => Error::NO_SPACE,
        ProposeError::ClusterVersion { .. } => Error::NOT_FINALIZED,
        ProposeError::Stopped(_) => Error::STOPPED,
        _ => Error::TIMEOUT,
    }
}

/// Converts the reply of the state machine to the response or the error that the client receives.
pub fn into_result(reply: etcd::Reply) -> Result<RpcResponse> {
    if reply.code != CODE_OK {
        let message = String::from_utf8_lossy(&reply.body);
        return Err(Error::new(Code(reply.code), message));
    }
    Ok(RpcResponse::encoded(reply.revision as i64, reply.body))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn writes_fail_immediately_at_shutdown() {
        let queue = WriteQueue::new();
        let semaphore = Arc::new(Semaphore::new(1));
        let command = pb::Command::default();
        let submit = || {
            let slots = semaphore.clone().try_acquire_owned().unwrap();
            queue.submit(&command, slots).map(Result::err)
        };
        let mut queued = Box::pin(submit());
        assert_eq!((&mut queued).now_or_never(), None);

        drop(queue.take_batcher());
        assert_eq!(queued.now_or_never(), Some(Some(Error::TIMEOUT)));
        assert_eq!(submit().now_or_never(), Some(Some(Error::STOPPED)));
    }

    #[test]
    fn entries_respect_the_slot_limit_and_separate_deletes() {
        let semaphore = Arc::new(Semaphore::new(1000));
        let mut writes = Vec::new();
        let mut clients = Vec::new();
        for (slot_count, needs_space) in [
            (1, true),
            (2, false),
            (39, true),
            (1, true),
            (3, false),
            (512, true),
            (1, true),
            (7, true),
        ] {
            let (responder, client) = oneshot::channel();
            clients.push(client);
            writes.push(PendingWrite {
                command: Bytes::new(),
                needs_space,
                slots: semaphore
                    .clone()
                    .try_acquire_many_owned(slot_count)
                    .unwrap(),
                responder,
            });
        }

        // The last client cancels its call.
        clients.pop();

        let slot_counts: Vec<Vec<usize>> = into_entries(writes)
            .iter()
            .map(|entry| {
                entry
                    .iter()
                    .map(|write| write.slots.num_permits())
                    .collect()
            })
            .collect();
        assert_eq!(slot_counts, [&[2, 3][..], &[1, 39], &[1], &[512], &[1]]);
    }
}
