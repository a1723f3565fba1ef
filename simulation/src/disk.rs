//! A simulated disk. Writes are volatile until they are synced, and a crash keeps only a prefix of the unsynced writes.
//! The disk can stall, slow down or fill up. On a full disk, a write that does not fit fails. The store on the disk can
//! also be [damaged](damage).
//!
//! The disk also maintains an incremental hash of the state machine's data (the `State` column). The hash is cheap
//! enough that the simulator can compare it between servers each time a batch of log entries has been applied.

mod checkpoint;
mod damage;

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::Notify;
use trireme_raft::engine::{Checkpoint, Column, Done, Engine, IncomingCheckpoint, Write};
use trireme_state::{ClusterVersion, Pairs, StateError, View};
use trireme_sync::lock;
use twox_hash::XxHash64;

use crate::determinism;
use checkpoint::{CheckpointReceiver, SimulatedCheckpoint};
pub use damage::Damage;
use damage::{Condition, sync_error};

/// The free space that a disk reports while no disk-full fault is active.
const FREE_BYTES: u64 = 1 << 40;
/// Space consumed by the files that a store creates when it opens.
const OPEN_BYTES: u64 = 64 << 10;

type KeyValueMap = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Default)]
struct Contents {
    log: KeyValueMap,
    meta: KeyValueMap,
    state: KeyValueMap,
    state_hash: u64,
}

fn pair_hash(key: &[u8], value: &[u8]) -> u64 {
    let mut hash = XxHash64::with_seed(key.len() as u64);
    hash.write(key);
    hash.write(value);
    hash.finish()
}

fn state_hash(state: &KeyValueMap) -> u64 {
    state
        .iter()
        .fold(0, |sum, (key, value)| sum ^ pair_hash(key, value))
}

impl Contents {
    fn column(&self, column: Column) -> &KeyValueMap {
        match column {
            Column::Log => &self.log,
            Column::Meta => &self.meta,
            Column::State => &self.state,
        }
    }

    fn put(&mut self, column: Column, key: Bytes, value: Bytes) {
        match column {
            Column::Log => self.log.insert(key, value),
            Column::Meta => self.meta.insert(key, value),
            Column::State => {
                self.state_hash ^= pair_hash(&key, &value);
                let old = self.state.insert(key.clone(), value);
                if let Some(old) = &old {
                    self.state_hash ^= pair_hash(&key, old);
                }
                old
            }
        };
    }

    fn delete(&mut self, column: Column, key: &[u8]) {
        match column {
            Column::Log => self.log.remove(key),
            Column::Meta => self.meta.remove(key),
            Column::State => {
                let old = self.state.remove(key);
                if let Some(old) = &old {
                    self.state_hash ^= pair_hash(key, old);
                }
                old
            }
        };
    }

    fn apply(&mut self, batch: &[Write]) {
        for write in batch {
            match write {
                Write::Put { column, key, value } => self.put(*column, key.clone(), value.clone()),
                Write::Delete { column, key } => self.delete(*column, key),
                Write::DeleteRange { column, start, end } => {
                    let deleted_keys: Vec<Bytes> = between(self.column(*column), start, end)
                        .map(|(key, _)| key.clone())
                        .collect();
                    for key in deleted_keys {
                        self.delete(*column, &key);
                    }
                }
            }
        }
    }
}

fn between<'a>(
    pairs: &'a KeyValueMap,
    start: &[u8],
    end: &[u8],
) -> Box<dyn Iterator<Item = (&'a Bytes, &'a Bytes)> + 'a> {
    if start >= end {
        return Box::new(std::iter::empty());
    }
    Box::new(pairs.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end))))
}

/// The properties of a disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskProfile {
    /// Bounds of the sync latency.
    pub sync_min_us: u64,
    pub sync_max_us: u64,
    /// True if the storage engine reports the size of the store, which enables the quota and space reclamation.
    pub reports_size: bool,
}

/// A simulated disk, which outlives the server's processes.
pub struct Disk {
    profile: DiskProfile,
    random: Mutex<ChaCha8Rng>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    current: Contents,
    durable: Contents,
    /// The write batches that have not been synced yet, oldest first. Applying them to `durable` gives `current`. A
    /// crash keeps only a prefix of them.
    unsynced: Vec<Vec<Write>>,
    /// Total number of batches that have been synced.
    synced: u64,
    checkpoint: Option<Arc<SimulatedCheckpoint>>,
    /// No sync completes before this simulated time.
    stalled_until_ns: u64,
    /// Until this simulated time, syncs take `slow_factor` times as long.
    slow_until_ns: u64,
    slow_factor: u32,
    /// Until this simulated time, the disk is nearly full and only `available_bytes` can be written.
    filled_until_ns: u64,
    available_bytes: u64,
    /// Number of writes that failed for lack of space.
    failed_writes: u64,
    installed: u64,
    /// The cluster version that a release must support to open the store on this disk, or 0 if any can.
    cluster_version: ClusterVersion,
    /// Number of snapshots that are being received from other servers.
    receiving: u64,
    /// Number of fully received snapshots that are being installed.
    installing: u64,
    condition: Condition,
}

impl Inner {
    /// Makes the oldest `count` unsynced batches durable.
    fn sync(&mut self, count: usize) {
        for batch in self.unsynced.drain(..count) {
            self.durable.apply(&batch);
        }
        self.synced += count as u64;
    }

    fn free_bytes(&self) -> u64 {
        if determinism::elapsed_ns() < self.filled_until_ns {
            self.available_bytes
        } else {
            FREE_BYTES
        }
    }

    /// Deducts `bytes` from the free space while a disk-full fault is active, and fails with `ENOSPC` if they do not
    /// fit. Always succeeds when no such fault is active.
    fn allocate(&mut self, bytes: u64) -> io::Result<()> {
        if determinism::elapsed_ns() >= self.filled_until_ns {
            return Ok(());
        }
        match self.available_bytes.checked_sub(bytes) {
            Some(left) => {
                self.available_bytes = left;
                Ok(())
            }
            None => {
                self.failed_writes += 1;
                Err(io::Error::from_raw_os_error(libc::ENOSPC))
            }
        }
    }
}

fn bytes_of(batch: &[Write]) -> u64 {
    let bytes = batch.iter().map(|write| match write {
        Write::Put { key, value, .. } => key.len() + value.len(),
        Write::Delete { key, .. } => key.len(),
        Write::DeleteRange { start, end, .. } => start.len() + end.len(),
    });
    bytes.sum::<usize>() as u64
}

fn bytes_in(pairs: &KeyValueMap) -> u64 {
    let bytes = pairs.iter().map(|(key, value)| key.len() + value.len());
    bytes.sum::<usize>() as u64
}

/// The result of a crash: how many unsynced batches survived, and how many were lost.
#[derive(Default)]
pub struct CrashOutcome {
    pub surviving: usize,
    pub lost: usize,
}

impl Disk {
    pub fn new(seed: u64, profile: DiskProfile) -> Arc<Disk> {
        Arc::new(Disk {
            profile,
            random: Mutex::new(ChaCha8Rng::seed_from_u64(seed)),
            inner: Mutex::default(),
        })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Simulates a crash of the server, which keeps a random prefix of the unsynced batches.
    pub fn crash(&self) -> CrashOutcome {
        let mut inner = self.inner();
        let mut random = lock(&self.random);
        let unsynced = inner.unsynced.len();
        let surviving = match random.random_range(0..3) {
            0 => 0,
            1 => unsynced,
            _ => random.random_range(0..=unsynced),
        };
        let lost = inner.unsynced.split_off(surviving).len();
        inner.sync(surviving);
        inner.synced += lost as u64;
        inner.current = inner.durable.clone();
        inner.receiving = 0;
        inner.installing = 0;
        CrashOutcome { surviving, lost }
    }

    pub fn stall(&self, until_ns: u64) {
        let mut inner = self.inner();
        inner.stalled_until_ns = inner.stalled_until_ns.max(until_ns);
    }

    /// Makes syncs take `factor` times as long until the given time.
    pub fn slow(&self, until_ns: u64, factor: u32) {
        let mut inner = self.inner();
        inner.slow_until_ns = until_ns;
        inner.slow_factor = factor;
    }

    /// Fills the disk until the given time, leaving `available_bytes` free.
    pub fn fill(&self, until_ns: u64, available_bytes: u64) {
        let mut inner = self.inner();
        inner.filled_until_ns = until_ns;
        inner.available_bytes = available_bytes;
    }

    /// Ends any stall, slowdown or lack of space.
    pub fn heal(&self) {
        let mut inner = self.inner();
        inner.stalled_until_ns = 0;
        inner.slow_until_ns = 0;
        inner.filled_until_ns = 0;
    }

    /// Returns the number of writes that failed for lack of space.
    pub fn failed_writes(&self) -> u64 {
        self.inner().failed_writes
    }

    /// Returns true while a snapshot is being received.
    pub fn is_receiving(&self) -> bool {
        self.inner().receiving > 0
    }

    /// Returns true while a snapshot is being installed.
    pub fn is_installing(&self) -> bool {
        self.inner().installing > 0
    }

    /// Returns the number of snapshots that have been installed on this disk.
    pub fn installed(&self) -> u64 {
        self.inner().installed
    }

    /// Returns the hash of the state machine's data on this disk, including unsynced writes. The simulator compares it
    /// between servers to detect divergence.
    pub fn state_hash(&self) -> u64 {
        self.inner().current.state_hash
    }

    /// Returns the size of the state machine's data on this disk.
    pub fn state_bytes(&self) -> u64 {
        bytes_in(&self.inner().current.state)
    }

    /// Calls `read` with the state machine's data on this disk. The check at the end of a simulation uses this to read
    /// the data without going through a server.
    pub fn with_state<R>(&self, read: impl FnOnce(&dyn View) -> R) -> R {
        read(&StateView(&self.inner().current.state))
    }

    fn latency(&self) -> Duration {
        let bounds_us = self.profile.sync_min_us..=self.profile.sync_max_us;
        let latency = Duration::from_micros(lock(&self.random).random_range(bounds_us));
        let inner = self.inner();
        if determinism::elapsed_ns() < inner.slow_until_ns {
            latency * inner.slow_factor
        } else {
            latency
        }
    }

    /// Waits for the duration of one sync, including any stall.
    async fn wait_for_sync(&self) {
        tokio::time::sleep(self.latency()).await;
        loop {
            let stalled_until_ns = self.inner().stalled_until_ns;
            let left = stalled_until_ns.saturating_sub(determinism::elapsed_ns());
            if left == 0 {
                return;
            }
            // Sleep in short steps, because [`Disk::heal`] can end a stall early.
            tokio::time::sleep(Duration::from_nanos(left.min(20_000_000))).await;
        }
    }

    fn write(&self, batch: Vec<Write>) -> io::Result<()> {
        let inner = &mut *self.inner();
        inner.check_writable(&mut *lock(&self.random))?;
        inner.allocate(bytes_of(&batch))?;
        inner.current.apply(&batch);
        inner.unsynced.push(batch);
        Ok(())
    }

    fn written(&self) -> u64 {
        let inner = self.inner();
        inner.synced + inner.unsynced.len() as u64
    }

    /// Completes a sync of the first `batches` batches ever written, which makes them durable. Returns false if the
    /// sync fails.
    fn complete_sync(&self, batches: u64) -> bool {
        let inner = &mut *self.inner();
        if inner.condition.sync_fails() {
            return false;
        }
        if !inner.condition.skips_syncs {
            inner.sync(batches.saturating_sub(inner.synced) as usize);
        }
        true
    }
}

#[derive(Debug, thiserror::Error)]
pub enum EngineOpenError {
    /// The store cannot be opened, because it requires the given cluster version and the server's release does not
    /// support that version.
    #[error("the store requires cluster version {0}")]
    Newer(ClusterVersion),
    #[error(transparent)]
    Disk(#[from] io::Error),
}

/// The storage engine of one server process on a simulated disk. It runs on that process's runtime.
pub struct SimulatedEngine {
    disk: Arc<Disk>,
    queue: Arc<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: Mutex<Pending>,
    wake: Notify,
}

#[derive(Default)]
struct Pending {
    /// The writes that are queued for the next sync. Both the writer task and the engine's `write` method, which does
    /// not sync, take writes from this list. Some callbacks in `done` may therefore belong to writes that have already
    /// left the list and only await the sync.
    writes: Vec<Write>,
    /// Set if a call to the engine's `write` method took the queued writes but failed to write them. The writer task
    /// then passes this error to the callbacks of those writes.
    failed: Option<io::Error>,
    done: Vec<Done>,
}

impl SimulatedEngine {
    /// Opens the storage engine on a simulated disk. It must be called on the simulated server's async runtime, because
    /// it spawns the writer task there. Like RocksDB, the engine first syncs any writes that the previous server
    /// process left unsynced.
    pub fn open(
        disk: Arc<Disk>,
        version: ClusterVersion,
    ) -> Result<SimulatedEngine, EngineOpenError> {
        {
            let inner = &mut *disk.inner();
            if inner.cluster_version > version {
                return Err(EngineOpenError::Newer(inner.cluster_version));
            }
            inner.recover()?;
            inner.allocate(OPEN_BYTES)?;
            inner.sync(inner.unsynced.len());
        }
        let queue = Arc::new(Queue::default());
        tokio::spawn(run_writer(disk.clone(), queue.clone()));
        Ok(SimulatedEngine { disk, queue })
    }
}

/// Runs the group commit loop. Each sync covers the batches that were queued when the sync started. Batches that are
/// queued later are not written until the next sync.
async fn run_writer(disk: Arc<Disk>, queue: Arc<Queue>) {
    loop {
        let Pending {
            writes,
            failed,
            done,
        } = std::mem::take(&mut *lock(&queue.waiting));
        if done.is_empty() {
            queue.wake.notified().await;
            continue;
        }
        let written = match failed {
            Some(error) => Err(error),
            None if writes.is_empty() => Ok(()),
            None => disk.write(writes),
        };
        if let Err(full) = written {
            for done in done {
                done(Err(io::Error::new(full.kind(), full.to_string())));
            }
            continue;
        }
        let written = disk.written();
        disk.wait_for_sync().await;
        let is_synced = disk.complete_sync(written);
        for done in done {
            done(is_synced.then_some(()).ok_or_else(sync_error));
        }
    }
}

impl Engine for SimulatedEngine {
    fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.disk.inner().current.column(column).get(key).cloned())
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let inner = self.disk.inner();
        for (key, value) in between(inner.current.column(column), start, end) {
            if !visit(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, column: Column) -> io::Result<Option<(Bytes, Bytes)>> {
        let inner = self.disk.inner();
        let last = inner.current.column(column).last_key_value();
        Ok(last.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn write(&self, batch: Vec<Write>) -> io::Result<()> {
        let mut waiting = lock(&self.queue.waiting);
        let mut writes = std::mem::take(&mut waiting.writes);
        let queued = !writes.is_empty();
        writes.extend(batch);
        let written = self.disk.write(writes);
        if let Err(error) = &written
            && queued
        {
            waiting.failed = Some(io::Error::new(error.kind(), error.to_string()));
        }
        written
    }

    fn persist(&self, batch: Vec<Write>, done: Done) {
        {
            let mut waiting = lock(&self.queue.waiting);
            waiting.writes.extend(batch);
            waiting.done.push(done);
        }
        self.queue.wake.notify_one();
    }

    fn with_state(&self, read: &mut dyn FnMut(&dyn View)) {
        self.disk.with_state(read);
    }

    fn checkpoint(&self, done: Done<Arc<dyn Checkpoint>>) {
        let (copy, allocation) = {
            let inner = &mut *self.disk.inner();
            let meta = inner.current.meta.clone();
            let state = inner.current.state.clone();
            inner.condition.flush();
            let allocation = inner.allocate(bytes_in(&state));
            (Arc::new(SimulatedCheckpoint::new(meta, state)), allocation)
        };
        if let Err(error) = allocation {
            return done(Err(error));
        }
        let disk = self.disk.clone();
        tokio::spawn(async move {
            disk.wait_for_sync().await;
            disk.inner().checkpoint = Some(copy.clone());
            // The checkpoint is already durable. Wait before running the callback, so that a crash can happen after the
            // checkpoint is stored but before the callback runs.
            disk.wait_for_sync().await;
            done(Ok(copy));
        });
    }

    fn current_checkpoint(&self) -> Option<Arc<dyn Checkpoint>> {
        let current = self.disk.inner().checkpoint.clone();
        current.map(|copy| copy as Arc<dyn Checkpoint>)
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        Ok(Box::new(CheckpointReceiver::new(self.disk.clone())))
    }

    fn install(&self, checkpoint: Arc<dyn Checkpoint>, with: Vec<Write>, done: Done) {
        let own = checkpoint.as_any().downcast_ref::<SimulatedCheckpoint>();
        let Some(copy) = own.cloned() else {
            let message = "cannot install a checkpoint of another storage engine";
            return done(Err(io::Error::other(message)));
        };

        let disk = self.disk.clone();
        disk.inner().installing += 1;
        tokio::spawn(async move {
            disk.wait_for_sync().await;
            {
                let inner = &mut *disk.inner();
                inner.current.state_hash = state_hash(&copy.state);
                inner.current.state = copy.state.clone();
                inner.current.apply(&with);
                inner.durable = inner.current.clone();
                inner.synced += inner.unsynced.len() as u64;
                inner.unsynced.clear();
                inner.checkpoint = Some(Arc::new(copy));
                inner.condition.replace_state();
                inner.installed += 1;
            }
            disk.wait_for_sync().await;
            disk.inner().installing -= 1;
            done(Ok(()));
        });
    }

    fn require_cluster_version(&self, version: ClusterVersion, done: Done) {
        let disk = self.disk.clone();
        tokio::spawn(async move {
            disk.wait_for_sync().await;
            {
                let inner = &mut *disk.inner();
                inner.cluster_version = inner.cluster_version.max(version);
            }
            done(Ok(()));
        });
    }

    fn close(&self, done: Done) {
        done(Ok(()));
    }

    fn scrub(&self, done: Done) {
        let verified = {
            let condition = &mut self.disk.inner().condition;
            condition.flush();
            condition.verify_tables()
        };
        done(verified);
    }

    fn damage(&self) -> Option<String> {
        self.disk.inner().condition.found.clone()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.inner().free_bytes())
    }

    fn state_bytes(&self) -> Option<u64> {
        let reports_size = self.disk.profile.reports_size;
        reports_size.then(|| self.disk.state_bytes())
    }
}

struct StateView<'a>(&'a KeyValueMap);

impl View for StateView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Pairs<'a> {
        Box::new(between(self.0, start, end).map(|(key, value)| Ok((key.clone(), value.clone()))))
    }
}
