//! The WAL writer thread and the checkpoint thread, which block on the disk so that async tasks do not have to.

use std::io;
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::thread::JoinHandle;

use bytes::Bytes;
use trireme_sync::lock;

use super::{COUNTER_KEY, Inner};
use crate::storage::engine::{Column, Done, Write};

/// The group commit writer. It writes everything that is queued as one batch with one fsync, and then runs the
/// callbacks.
///
/// The queue has no size limit of its own. Its caller, the log store, limits the number of pending bytes.
pub(super) struct Writer {
    inner: Arc<Inner>,
    queue: Arc<Queue>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Queue {
    pending: Mutex<Pending>,
    arrived: Condvar,
    /// This lock is held from when writes are dequeued until they have been written, so that they reach the database in
    /// queue order.
    write_order: Mutex<()>,
}

#[derive(Default)]
struct Pending {
    /// The writes that are queued for the next group commit. Both the writer thread and `Writer::write`, which does not
    /// sync, take writes from this list. Some callbacks in `done` may therefore belong to writes that have already left
    /// the list and only await the sync.
    writes: Vec<Write>,
    /// Set if a `Writer::write` call took the queued writes but failed to write them. The writer thread then passes
    /// this error to the callbacks of those writes.
    failed: Option<io::Error>,
    /// The exclusive end key of the latest queued Raft log purge. Once the purge is durable, the writer thread deletes
    /// the SST files that contain only earlier keys.
    purged: Option<Bytes>,
    done: Vec<Done>,
    closed: bool,
}

impl Pending {
    fn take(&mut self) -> Pending {
        let closed = self.closed;
        std::mem::replace(
            self,
            Pending {
                closed,
                ..Pending::default()
            },
        )
    }
}

impl Writer {
    pub(super) fn start(inner: Arc<Inner>) -> io::Result<Writer> {
        let queue = Arc::new(Queue::default());
        let shared = queue.clone();
        let writing = inner.clone();
        let counter = inner.stored_sync_counter()?;
        let thread = std::thread::Builder::new()
            .name("log-writer".into())
            .spawn(move || write_until_closed(&shared, &writing, counter))?;
        Ok(Writer {
            inner,
            queue,
            thread: Some(thread),
        })
    }

    pub(super) fn enqueue(&self, batch: Vec<Write>, done: Done) {
        let purged = batch.iter().rev().find_map(|write| match write {
            Write::DeleteRange {
                column: Column::Log,
                end,
                ..
            } => Some(end.clone()),
            _ => None,
        });
        {
            let mut pending = lock(&self.queue.pending);
            pending.writes.extend(batch);
            pending.purged = purged.or(pending.purged.take());
            pending.done.push(done);
        }
        self.queue.arrived.notify_one();
    }

    /// Writes everything queued and then this batch, without syncing.
    pub(super) fn write(&self, batch: Vec<Write>) -> io::Result<()> {
        let _order_guard = lock(&self.queue.write_order);
        let mut writes = std::mem::take(&mut lock(&self.queue.pending).writes);
        let queued = !writes.is_empty();
        writes.extend(batch);
        let written = self.inner.write(writes);
        if let Err(error) = &written
            && queued
        {
            lock(&self.queue.pending).failed = Some(clone_error(error));
        }
        written
    }
}

/// Copies an error so that it can be passed to another waiter.
fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// The main loop of the WAL writer thread: writes all queued batches together and syncs once (group commit), until the
/// queue is closed. `counter` is the number of the last group commit, which is recorded to detect data loss; see
/// [`sync_marker`](super::sync_marker).
fn write_until_closed(queue: &Queue, inner: &Inner, mut counter: u64) {
    loop {
        {
            let mut pending = lock(&queue.pending);
            while pending.done.is_empty() {
                if pending.closed {
                    return;
                }
                pending = queue
                    .arrived
                    .wait(pending)
                    .unwrap_or_else(|p| p.into_inner());
            }
        }

        let order_guard = lock(&queue.write_order);
        let Pending {
            mut writes,
            failed,
            purged,
            done,
            ..
        } = lock(&queue.pending).take();
        counter += 1;
        writes.push(Write::Put {
            column: Column::Meta,
            key: Bytes::from_static(COUNTER_KEY),
            value: Bytes::copy_from_slice(&counter.to_be_bytes()),
        });

        let written = match failed {
            Some(error) => Err(error),
            None => inner.write(writes),
        };
        drop(order_guard);

        // Sync separately instead of using a synced write, which would make concurrent writes by the state machine wait
        // for the disk too.
        let result = written.and_then(|()| inner.sync_commit(counter));
        for done in done {
            done(result.as_ref().map_err(clone_error).copied());
        }

        // Delete files only once the purge is durable. Otherwise, entries that the store still refers to could be
        // missing after a crash.
        if let Some(end) = purged.filter(|_| result.is_ok())
            && let Err(error) = inner.delete_purged_files(&end)
        {
            tracing::warn!(%error, "failed to delete the files of the purged Raft log");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        lock(&self.queue.pending).closed = true;
        self.queue.arrived.notify_one();
        join(self.thread.take());
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// Background thread that runs slow disk operations, one at a time.
pub(super) struct Worker {
    jobs: Option<mpsc::Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    pub(super) fn start(name: &str) -> io::Result<Worker> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let thread = std::thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                for job in queue {
                    job();
                }
            })?;
        Ok(Worker {
            jobs: Some(jobs),
            thread: Some(thread),
        })
    }

    pub(super) fn run(&self, job: Job) {
        // Ignore a send error, which should not occur because the thread outlives the sender. If a job is dropped
        // anyway, its callback is dropped too, and the caller sees a closed channel.
        if let Some(jobs) = &self.jobs {
            jobs.send(job).ok();
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.jobs.take();
        join(self.thread.take());
    }
}

/// Joins a thread, unless it is the current thread. A thread would try to join itself if a callback running on that
/// thread drops the last reference to the thread's owner.
fn join(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread
        && thread.thread().id() != std::thread::current().id()
    {
        thread.join().ok();
    }
}
