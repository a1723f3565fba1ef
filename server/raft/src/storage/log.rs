//! Storage of the Raft log and the vote.
//!
//! Recent entries are also cached in memory, decoded. Replication and apply read from the cache, so the disk is read
//! only for lagging followers. Appends do not wait for the disk, so an entry stays cached at least until it is durable.

mod size;
pub mod sync_latency;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::{Notify, oneshot};
use trireme_sync::lock;

use crate::fault_point::FaultPoint;
use crate::protocol::codec::{decode, encode};
use crate::protocol::entry::{Entry, LogId, Types, Vote};
use crate::storage::engine::{Column, Done, Engine, Write};
use crate::storage::log::size::LogSize;
use crate::storage::log::sync_latency::SyncLatency;

pub const VOTE: &[u8] = b"vote";
pub const PURGED: &[u8] = b"purged";

/// Size limit of the in-memory cache of recent Raft log entries, which is enough for a few seconds of writes. Entries
/// that are not durable yet stay cached even above this limit.
const MAX_CACHED_BYTES: usize = 4 << 20;
/// Limit on the number of cached entries. The byte limit alone is not enough, because it does not count the per-entry
/// overhead, which dominates for small entries.
const MAX_CACHED_ENTRIES: usize = 4096;
/// Limit on the bytes waiting to be written to disk. Above this limit, appends block, so that a slow disk cannot cause
/// unbounded memory use. The limit equals about one second of replication traffic on a very fast network.
const MAX_UNWRITTEN_BYTES: usize = 64 << 20;
/// Maximum size of the entries in one message to a follower, unless a single entry is larger.
const MAX_READ_BYTES: usize = 1 << 20;

/// The stored term and the end of the log.
#[derive(Clone, Copy)]
pub struct LogPosition {
    pub term: u64,
    pub last_index: u64,
}

/// Implements openraft's log storage on a storage engine.
#[derive(Clone)]
pub struct LogStore {
    engine: Arc<dyn Engine>,
    shared: Arc<Mutex<Shared>>,
    /// Approximate size limit of the retained log.
    limit_bytes: u64,
    /// Notified each time the Raft log has grown by a fixed fraction of `limit_bytes`, so that a background task can
    /// check whether to snapshot and purge the log.
    log_grown: Arc<Notify>,
    /// Notified when pending entries have been written to disk.
    written: Arc<Notify>,
    pub syncs: Arc<SyncLatency>,
}

#[derive(Default)]
struct Shared {
    vote: Option<Vote>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// In-memory cache of the newest Raft log entries. Their indexes are consecutive.
    recent: VecDeque<Entry>,
    recent_bytes: usize,
    unwritten_bytes: usize,
    log_size: LogSize,
}

fn size(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        _ => 0,
    }
}

pub fn key(index: u64) -> Bytes {
    Bytes::copy_from_slice(&index.to_be_bytes())
}

/// A key that sorts after every possible log index.
pub const END: [u8; 8] = [0xFF; 8];

impl Shared {
    /// Adds an appended entry to the in-memory cache. Returns true each time the log has grown by another fixed
    /// fraction of its size limit, in which case the limit should be checked.
    fn push(&mut self, entry: Entry) -> bool {
        let bytes = size(&entry) as u64;
        let grown = self.log_size.append(entry.log_id.index, bytes);
        self.last = Some(entry.log_id);
        self.recent_bytes += size(&entry);
        self.unwritten_bytes += size(&entry);
        self.recent.push_back(entry);
        grown
    }

    /// Evicts the oldest entries until the cache is within its limits. Only entries up to `written`, which are durable,
    /// can be evicted.
    fn evict(&mut self, written: LogId) {
        while (self.recent.len() > MAX_CACHED_ENTRIES
            || FaultPoint::EvictLogEntry.fires()
            || (self.recent_bytes > MAX_CACHED_BYTES && self.recent.len() > 1))
            && self
                .first_recent()
                .is_some_and(|first| first <= written.index)
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.recent.pop_front() {
            self.recent_bytes -= size(&entry);
        }
    }

    fn pop_back(&mut self) {
        if let Some(entry) = self.recent.pop_back() {
            self.recent_bytes -= size(&entry);
        }
    }

    fn first_recent(&self) -> Option<u64> {
        self.recent.front().map(|entry| entry.log_id.index)
    }

    /// Returns the cached entries from `start` (inclusive) to `end` (exclusive).
    fn recent(&self, start: u64, end: u64) -> impl Iterator<Item = &Entry> {
        let first = self.first_recent().unwrap_or(u64::MAX);
        let skip = usize::try_from(start.saturating_sub(first)).unwrap_or(usize::MAX);
        self.recent
            .iter()
            .skip(skip)
            .take_while(move |entry| entry.log_id.index < end)
    }
}

impl LogStore {
    /// Opens the log. When the log exceeds `limit_bytes`, the oldest entries should be purged as soon as a snapshot
    /// covers them.
    pub fn open(engine: Arc<dyn Engine>, limit_bytes: u64) -> io::Result<LogStore> {
        let read = |key| engine.get(Column::Meta, key);
        let mut shared = Shared {
            vote: read(VOTE)?.map(|bytes| decode(&bytes)).transpose()?,
            purged: read(PURGED)?.map(|bytes| decode(&bytes)).transpose()?,
            log_size: LogSize::new(limit_bytes),
            ..Shared::default()
        };
        let purged = shared.purged.map_or(0, |id| id.index + 1);
        engine.scan(Column::Log, &key(purged), &END, &mut |key, value| {
            if let Ok(index) = key.try_into().map(u64::from_be_bytes) {
                shared.log_size.append(index, value.len() as u64);
            }
            true
        })?;
        let last = engine.last(Column::Log)?;
        let last = last.map(|(_, bytes)| decode::<Entry>(&bytes)).transpose()?;
        // The last log ID is the greater of the last stored entry and the recorded ID of the last purged entry. After a
        // crash, that record may be on disk although the deletion of the entries was lost. The entries may also be
        // deleted although the record was lost.
        shared.last = last.map(|entry| entry.log_id).max(shared.purged);
        Ok(LogStore {
            engine,
            shared: Arc::new(Mutex::new(shared)),
            limit_bytes,
            log_grown: Arc::default(),
            written: Arc::default(),
            syncs: Arc::default(),
        })
    }

    /// Waits until the Raft log has grown by another fixed fraction of its size limit, so that the caller can check
    /// whether to snapshot and purge it.
    pub async fn log_grown(&self) {
        self.log_grown.notified().await;
    }

    /// Returns two values. The first is the total number of bytes ever appended to the log. The second is the index up
    /// to which the log must be purged to fit its size limit, or `None` if it already fits.
    pub fn size_and_purge_index(&self) -> (u64, Option<u64>) {
        let shared = lock(&self.shared);
        (
            shared.log_size.appended(),
            shared.log_size.excess(self.limit_bytes),
        )
    }

    /// Returns the index up to which the log must be purged to fit in `limit` bytes, or `None` if it already fits.
    pub fn excess(&self, limit: u64) -> Option<u64> {
        lock(&self.shared).log_size.excess(limit)
    }

    /// Returns the term of the stored vote and the index of the last entry.
    pub fn position(&self) -> LogPosition {
        let shared = lock(&self.shared);
        LogPosition {
            term: shared.vote.map_or(0, |vote| vote.leader_id.term),
            last_index: shared.last.map_or(0, |last| last.index),
        }
    }

    /// Returns the total number of bytes ever appended to the log.
    pub fn appended_bytes(&self) -> u64 {
        lock(&self.shared).log_size.appended()
    }

    /// Returns the approximate size limit of the retained log.
    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// Returns the ID of the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        lock(&self.shared).purged
    }

    /// Reads the entries from `start` (inclusive) to `end` (exclusive), stopping once they reach `limit` bytes. Returns
    /// at least one entry if the range has any.
    pub fn read(&self, start: u64, end: u64, limit: usize) -> io::Result<Vec<Entry>> {
        let mut found: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        let mut at = start;
        while at < end && bytes < limit {
            let disk_end = {
                let shared = lock(&self.shared);
                let first = shared.first_recent().unwrap_or(u64::MAX);
                if at >= first {
                    for entry in shared.recent(at, end) {
                        if bytes >= limit {
                            break;
                        }
                        bytes += size(entry);
                        found.push(entry.clone());
                    }
                    break;
                }
                // Read from disk up to the first cached entry. More entries may be evicted from the cache after the
                // lock is released. This is safe, because evicted entries can still be read from disk.
                first.min(end)
            };

            let mut decode_error = None;
            self.engine.scan(
                Column::Log,
                &key(at),
                &key(disk_end),
                &mut |_, value| match decode::<Entry>(value) {
                    Ok(entry) => {
                        bytes += size(&entry);
                        found.push(entry);
                        bytes < limit
                    }
                    Err(error) => {
                        decode_error = Some(error);
                        false
                    }
                },
            )?;
            if let Some(error) = decode_error {
                return Err(error.into());
            }
            at = disk_end;
        }
        Ok(found)
    }

    /// Queues a batch of writes, and measures the time until it is durable.
    fn submit(&self, batch: Vec<Write>, done: Done) {
        let pending = self.syncs.begin();
        let measured = move |result| {
            drop(pending);
            done(result);
        };
        self.engine.persist(batch, Box::new(measured));
    }

    /// Queues an empty write, to measure the fsync latency of an idle disk.
    pub fn probe_disk(&self) {
        // Ignore the result, because a disk failure stops the replica at its next append.
        self.submit(Vec::new(), Box::new(drop));
    }

    /// Writes a batch after all queued writes, and waits until it is durable.
    async fn persist(&self, batch: Vec<Write>) -> io::Result<()> {
        let (done, persisted) = oneshot::channel();
        self.submit(
            batch,
            Box::new(move |result| {
                done.send(result).ok();
            }),
        );
        persisted
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the storage engine was closed")))
    }

    /// Applies backpressure: waits while too many bytes are pending to be written.
    async fn wait_for_capacity(&self) {
        loop {
            let written = self.written.notified();
            if lock(&self.shared).unwritten_bytes < MAX_UNWRITTEN_BYTES {
                return;
            }
            written.await;
        }
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start, end, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        if FaultPoint::ShortLogRead.fires() {
            return self.read(start, end, 1);
        }
        self.read(start, end, MAX_READ_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(lock(&self.shared).vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let shared = lock(&self.shared);
        Ok(LogState {
            last_purged_log_id: shared.purged,
            last_log_id: shared.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let value = encode(vote);
        let key = Bytes::from_static(VOTE);
        self.persist(vec![Write::Put {
            column: Column::Meta,
            key,
            value,
        }])
        .await?;
        lock(&self.shared).vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut batch = Vec::with_capacity(entries.len());
        for entry in &entries {
            let key = key(entry.log_id.index);
            let value = encode(entry);
            batch.push(Write::Put {
                column: Column::Log,
                key,
                value,
            });
        }

        self.wait_for_capacity().await;
        let bytes: usize = entries.iter().map(size).sum();
        let last = entries.last().map(|entry| entry.log_id);
        {
            let mut shared = lock(&self.shared);
            let mut grown = false;
            for entry in entries {
                grown |= shared.push(entry);
            }
            if grown {
                self.log_grown.notify_one();
            }
        }

        let shared = self.shared.clone();
        let written = self.written.clone();
        let done = move |result: io::Result<()>| {
            {
                let mut shared = lock(&shared);
                shared.unwritten_bytes -= bytes;
                if let (Ok(()), Some(last)) = (&result, last) {
                    shared.evict(last);
                }
            }
            written.notify_one();
            callback.io_completed(result);
        };
        self.submit(batch, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let Some(last) = lock(&self.shared).last.filter(|last| last.index >= from) else {
            return Ok(());
        };
        let delete = |index| Write::Delete {
            column: Column::Log,
            key: key(index),
        };
        // Wait until the deletion is durable, so that a replacement entry is never applied while the conflicting entry
        // that it replaces is still on disk.
        self.persist((from..=last.index).map(delete).collect())
            .await?;
        let mut shared = lock(&self.shared);
        while shared
            .recent
            .back()
            .is_some_and(|entry| entry.log_id.index >= from)
        {
            shared.pop_back();
        }
        shared.log_size.truncate(from);
        shared.last = last_log_id.max(shared.purged);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let value = encode(&log_id);
        let batch = vec![
            Write::Put {
                column: Column::Meta,
                key: Bytes::from_static(PURGED),
                value,
            },
            Write::DeleteRange {
                column: Column::Log,
                start: key(0),
                end: key(log_id.index + 1),
            },
        ];

        // There is no need to wait for the purge to become durable. Entries that reappear after a crash are purged
        // again, and a disk failure stops the replica at its next append.
        self.submit(
            batch,
            Box::new(|result| {
                if let Err(error) = result {
                    tracing::error!(%error, "failed to purge the Raft log");
                }
            }),
        );

        let mut shared = lock(&self.shared);
        shared.log_size.purge(log_id.index);
        shared.purged = shared.purged.max(Some(log_id));
        shared.last = shared.last.max(Some(log_id));
        while shared
            .first_recent()
            .is_some_and(|first| first <= log_id.index)
        {
            shared.pop_front();
        }
        Ok(())
    }
}
