//! Storage engine interface of a replica.
//!
//! A replica calls the engine from async tasks, so no method may block on the disk for long. Reads and writes are
//! expected to be served from memory, and slow operations (sync, checkpoint, snapshot install) take a callback.
//! [`rocks`](crate::rocks) is the production engine. The simulator supplies its own engine, which decides which writes
//! survive a simulated crash.
//!
//! Crash semantics: of the writes that are not yet durable, a prefix in submission order survives, and the rest is
//! lost. Each batch is atomic. Log entries are submitted before the state changes that result from applying them, so
//! applied state is never on disk without its log entries. This holds even if the local disk was slow and the entries
//! were committed by other members alone.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use trireme_state::{ClusterVersion, View};

/// The column family that a key is stored in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Column {
    /// Log entries, keyed by big-endian log index.
    Log,
    /// Raft metadata: this server's vote, the last purged log ID, the last applied log ID, the membership
    /// and the term history.
    Meta,
    /// The keys and values of the replicated state machine, which result from applying the Raft log.
    State,
}

/// One change in a write batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets the value of a key.
    Put {
        /// The column of the key.
        column: Column,
        /// The key to set.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Deletes a key if it exists.
    Delete {
        /// The column of the key.
        column: Column,
        /// The key to delete.
        key: Bytes,
    },
    /// Deletes the keys from `start` (inclusive) to `end` (exclusive).
    DeleteRange {
        /// The column of the keys.
        column: Column,
        /// The first key of the range.
        start: Bytes,
        /// The first key after the range.
        end: Bytes,
    },
}

/// Completion callback. It is called once with the result, from any thread.
pub type Done<T = ()> = Box<dyn FnOnce(io::Result<T>) + Send>;

/// Starts an engine operation and waits for its completion callback.
pub(crate) async fn await_callback<T: Send + 'static>(
    start: impl FnOnce(Done<T>),
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    start(Box::new(move |result| {
        done.send(result).ok();
    }));
    result
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the storage engine was closed")))
}

/// An ordered key-value store with three [`Column`]s, which holds all data of a replica.
pub trait Engine: Send + Sync + 'static {
    /// Returns the value of a key.
    fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Bytes>>;

    /// Visits the keys from `start` (inclusive) to `end` (exclusive) in ascending order, until `visit` returns false.
    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()>;

    /// Returns the last key of the column and its value.
    fn last(&self, column: Column) -> io::Result<Option<(Bytes, Bytes)>>;

    /// Writes a batch atomically, ordered after all queued batches. The batch is readable as soon as this method
    /// returns, but is only guaranteed to be durable once a later `persist` call completes.
    fn write(&self, batch: Vec<Write>) -> io::Result<()>;

    /// Queues a batch of writes, ordered after all earlier batches. Calls `done` once the batch is durable and
    /// readable. Concurrent batches share one fsync (group commit).
    fn persist(&self, batch: Vec<Write>, done: Done);

    /// Calls `read` with a consistent, immutable view of the state column.
    fn with_state(&self, read: &mut dyn FnMut(&dyn View));

    /// Creates a checkpoint: a durable point-in-time copy of the `Meta` and `State` column families, which serves as a
    /// Raft snapshot. `current_checkpoint` returns it from then on.
    fn checkpoint(&self, done: Done<Arc<dyn Checkpoint>>);

    /// Returns the newest checkpoint, which survives restarts.
    fn current_checkpoint(&self) -> Option<Arc<dyn Checkpoint>>;

    /// Starts receiving a checkpoint from another replica.
    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>>;

    /// Installs a Raft snapshot. Replaces the `State` column family with the one in `checkpoint`, and applies the
    /// writes in `with` to the other column families, as one atomic and durable operation. `current_checkpoint` then
    /// returns `checkpoint`.
    fn install(&self, checkpoint: Arc<dyn Checkpoint>, with: Vec<Write>, done: Done);

    /// Durably and irreversibly marks the store as unreadable by releases that do not support the given cluster
    /// version.
    fn require_cluster_version(&self, version: ClusterVersion, done: Done);

    /// Closes the store cleanly; no writes may follow. When the store is next opened, either all data is intact, or
    /// opening reports that data is missing.
    fn close(&self, done: Done);

    /// Verifies the checksums of everything that the store has on disk. Damage is reported as a
    /// [`damaged`](crate::damage::damaged) error.
    fn scrub(&self, done: Done);

    /// Returns the cause of the damage if a read has found the store to be damaged.
    fn damage(&self) -> Option<String>;

    /// Returns the free disk space in bytes.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Returns the disk space that the `State` column family uses, including deleted data that is still on disk. Returns
    /// `None` if the engine does not manage its disk space. The replica then has no quota, reclaims no space, and
    /// rejects every write on a full disk.
    fn state_bytes(&self) -> Option<u64> {
        None
    }

    /// Removes deleted data from about `step_bytes` of a column's files, beginning at the key `start`. Calls `done` with
    /// the key at which to continue, or with `None` at the end of the column.
    fn compact(&self, _column: Column, _start: Bytes, _step_bytes: u64, done: Done<Option<Bytes>>) {
        done(Ok(None));
    }

    /// Changes the tuning of the engine's background work.
    fn tune(&self, _tuning: Tuning, done: Done) {
        done(Ok(()));
    }
}

/// How an engine's background work trades disk space and memory against disk writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tuning {
    /// Little temporary disk space, at the cost of more disk writes.
    ConserveSpace,
    /// The default, which suits a small store.
    Normal,
    /// Fewer disk writes, at the cost of more memory.
    LargeStore,
    /// Also fewer compactions, at the cost of more temporary disk space.
    LargeStoreWithHeadroom,
    /// Even fewer disk writes, at the cost of even more memory. It also suits a burst of writes to a small store.
    VeryLargeStore,
}

/// The result of an operation on a checkpoint's files. Waiting for it does not block the calling thread.
pub type DiskOperation<T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send>>;

/// A file of a [`Checkpoint`].
#[derive(Clone, Debug)]
pub struct CheckpointFile {
    /// The name of the file, without a directory.
    pub name: String,
    /// The size of the file in bytes.
    pub size: u64,
    /// Files with the same name, size and version have the same content, even in checkpoints of different servers.
    pub version: u64,
}

/// A durable, immutable copy of the store, which is sent to other replicas as a Raft snapshot. The methods that do not
/// return a [`DiskOperation`] are served from memory.
pub trait Checkpoint: Send + Sync + 'static {
    /// Returns the value of a key in the checkpoint's meta column.
    fn meta(&self, key: &[u8]) -> io::Result<Option<Bytes>>;

    /// Returns the files, in the order in which to send them.
    fn files(&self) -> io::Result<Vec<CheckpointFile>>;

    /// Returns the disk space that [`Engine::install`] needs in addition to the checkpoint's files.
    fn import_bytes(&self) -> io::Result<u64>;

    /// Reads at most `limit` bytes of a file. Returns an empty buffer at the end of the file.
    fn read(&self, file: &str, offset: u64, limit: usize) -> DiskOperation<Bytes>;

    /// Reads all files and verifies their checksums.
    fn verify(&self) -> DiskOperation<()>;

    /// Lets the engine that created the checkpoint downcast it to its own type.
    fn as_any(&self) -> &dyn Any;
}

/// A checkpoint that is being received. Operations take effect in the order of the calls, even if their results are not
/// awaited. Dropping it before `finish` removes the partial data.
pub trait IncomingCheckpoint: Send {
    /// Writes `data` to a file at `offset`, and creates the file if necessary.
    fn write(&mut self, file: &str, offset: u64, data: Bytes) -> DiskOperation<()>;

    /// Removes a file if it exists.
    fn remove(&mut self, file: &str) -> DiskOperation<()>;

    /// Syncs and verifies the checkpoint after all files have been written. Returns an error of the kind
    /// [`InvalidData`](io::ErrorKind::InvalidData) if it is incomplete or damaged.
    fn finish(self: Box<Self>) -> DiskOperation<Arc<dyn Checkpoint>>;
}
