//! Proposes the writes of all clients, several in each log entry.
//!
//! Every server pays for storing, replicating and tracking each entry, however small it is.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use trireme_proto_etcd as pb;
use trireme_raft::{Batcher, ProposeError};
use trireme_state::etcd::{Code, Error};
use trireme_state::{Command, Reply};

use crate::limits::REQUEST_TIMEOUT;
use crate::server::Answer;
use crate::{Result, Server};

/// The [write slots](crate::limits) of the writes that share an entry. Each slot can return a value of the maximum size,
/// and the reply must fit in one message between servers.
const MAX_ENTRY_SLOTS: usize = 40;
/// A follower forwards each entry on one of the 200 HTTP/2 streams that it shares with the cluster's own requests.
const MAX_ENTRIES_IN_FLIGHT: usize = 64;

struct Write {
    command: Bytes,
    needs_space: bool,
    /// A client that cancels its call must not get its slots back while the command is still in the log.
    slots: OwnedSemaphorePermit,
    responder: oneshot::Sender<Result<Answer>>,
}

pub struct WriteQueue {
    sender: mpsc::Sender<Write>,
    batches: Mutex<Option<Batcher<Write>>>,
}

impl WriteQueue {
    pub fn new() -> WriteQueue {
        let (sender, batches) = Batcher::new();
        WriteQueue {
            sender,
            batches: Mutex::new(Some(batches)),
        }
    }

    /// Takes the receiving end. Dropping it at shutdown fails queued and later writes immediately.
    fn take_batches(&self) -> Option<Batcher<Write>> {
        self.batches
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    pub async fn submit(
        &self,
        command: pb::Command,
        slots: OwnedSemaphorePermit,
    ) -> Result<Answer> {
        let (responder, outcome) = oneshot::channel();
        let write = Write {
            command: command.encode_to_vec().into(),
            needs_space: command.request.is_some_and(|it| it.needs_space()),
            slots,
            responder,
        };
        self.sender.try_send(write).map_err(|error| match error {
            TrySendError::Full(_) => Error::TOO_MANY_REQUESTS,
            TrySendError::Closed(_) => Error::STOPPED,
        })?;
        let outcome = tokio::time::timeout(REQUEST_TIMEOUT, outcome).await;
        outcome
            .or(Err(Error::TIMEOUT))?
            .unwrap_or(Err(Error::TIMEOUT))
    }
}

/// Divides concurrent writes into entries. A full disk rejects a whole entry, so writes that need no space get their own.
fn into_entries(mut writes: Vec<Write>) -> Vec<Vec<Write>> {
    // A client's next write, such as the removal of a lock key, must not overtake the one that it has cancelled.
    writes.retain(|it| !it.responder.is_closed());
    writes.sort_by_key(|it| it.needs_space);
    let mut entries = Vec::<Vec<Write>>::new();
    let mut slots = 0;
    for write in writes {
        slots += write.slots.num_permits();
        match entries.last_mut() {
            Some(last) if slots <= MAX_ENTRY_SLOTS && last[0].needs_space == write.needs_space => {
                last.push(write)
            }
            _ => {
                slots = write.slots.num_permits();
                entries.push(vec![write]);
            }
        }
    }
    entries
}

impl Server {
    pub(crate) async fn propose_writes(&self) {
        let Some(batches) = self.writes.take_batches() else {
            return;
        };
        let in_flight = &AtomicUsize::new(0);
        let batches = stream::unfold(batches, |mut batches| async {
            let batch = batches.next(|| in_flight.load(Ordering::Relaxed)).await?;
            Some((stream::iter(into_entries(batch)), batches))
        });
        let propose = |entry: Vec<Write>| async {
            let count = entry.len();
            in_flight.fetch_add(count, Ordering::Relaxed);
            self.propose(entry).await;
            in_flight.fetch_sub(count, Ordering::Relaxed);
        };
        batches
            .boxed()
            .flatten()
            .for_each_concurrent(MAX_ENTRIES_IN_FLIGHT, propose)
            .await;
    }

    async fn propose(&self, entry: Vec<Write>) {
        let commands = entry.iter().map(|it| it.command.clone()).collect();
        let (replies, error) = match self.replica.propose(Command::Etcd(commands)).await {
            Ok(Reply::Etcd(replies)) => (replies, Error::TIMEOUT),
            Err(ProposeError::NoLeader(_)) => (Vec::new(), Error::NO_LEADER),
            Err(ProposeError::DiskFull(_)) => (Vec::new(), Error::NO_SPACE),
            Err(ProposeError::ClusterVersion { .. }) => (Vec::new(), Error::NOT_FINALIZED),
            Err(ProposeError::Stopped(_)) => (Vec::new(), Error::STOPPED),
            _ => (Vec::new(), Error::TIMEOUT),
        };
        replies.iter().for_each(|it| self.limits.charge(it.cost));
        let mut replies = replies.into_iter();
        for write in entry {
            let outcome = match replies.next() {
                Some(reply) if reply.code == 0 => Ok(Answer {
                    revision: reply.revision as i64,
                    body: reply.body,
                }),
                Some(reply) => Err(Error::new(
                    Code(reply.code),
                    String::from_utf8_lossy(&reply.body),
                )),
                None => Err(error.clone()),
            };
            // The client may have cancelled its call.
            write.responder.send(outcome).ok();
        }
    }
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
        let slots = Arc::new(Semaphore::new(1));
        let submit = || {
            queue
                .submit(
                    pb::Command::default(),
                    slots.clone().try_acquire_owned().unwrap(),
                )
                .map(Result::err)
        };
        let mut queued = Box::pin(submit());
        assert_eq!((&mut queued).now_or_never(), None);
        drop(queue.take_batches());
        assert_eq!(queued.now_or_never(), Some(Some(Error::TIMEOUT)));
        assert_eq!(submit().now_or_never(), Some(Some(Error::STOPPED)));
    }

    #[test]
    fn entries_respect_the_slot_limit_and_separate_deletes() {
        let semaphore = Arc::new(Semaphore::new(1000));
        let writes = [
            (1, true),
            (2, false),
            (39, true),
            (1, true),
            (3, false),
            (512, true),
            (1, true),
            (7, true),
        ];
        let (writes, mut clients): (_, Vec<_>) = writes
            .into_iter()
            .map(|(slots, needs_space)| {
                let (responder, client) = oneshot::channel();
                let slots = semaphore.clone().try_acquire_many_owned(slots).unwrap();
                (
                    Write {
                        command: Bytes::new(),
                        needs_space,
                        slots,
                        responder,
                    },
                    client,
                )
            })
            .unzip();

        // The last client cancels its call.
        clients.pop();
        let slots = |entry: &Vec<Write>| entry.iter().map(|it| it.slots.num_permits()).collect();
        let entries: Vec<Vec<_>> = into_entries(writes).iter().map(slots).collect();
        assert_eq!(entries, [&[2, 3][..], &[1, 39], &[1], &[512], &[1]]);
    }
}
