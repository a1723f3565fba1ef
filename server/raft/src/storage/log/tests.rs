//! Tests of the log store on a slow disk: in-memory buffering and backpressure on appends.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::OneshotReceiverOf;
use openraft::{EntryPayload, RaftLogReader};
use tempfile::TempDir;
use trireme_state::{ClusterVersion, View};

use crate::protocol::entry::{Entry, LogId, Proposal, Types};
use crate::storage::engine::{Checkpoint, Column, Done, Engine, IncomingCheckpoint, Write};
use crate::storage::log::LogStore;
use crate::storage::rocks::{Owner, RocksEngine};

/// A RocksDB engine whose `persist` calls complete only when the test releases them.
struct SlowEngine {
    disk: RocksEngine,
    waiting: Mutex<Vec<(Vec<Write>, Done)>>,
}

impl SlowEngine {
    /// Completes the oldest pending `persist` call, with the given error or successfully.
    fn complete_one(&self, error: Option<io::Error>) {
        let (batch, done) = self.waiting.lock().unwrap().remove(0);
        match error {
            Some(error) => done(Err(error)),
            None => {
                self.disk.write(batch).unwrap();
                done(Ok(()));
            }
        }
    }
}

impl Engine for SlowEngine {
    fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.disk.get(column, key)
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        self.disk.scan(column, start, end, visit)
    }

    fn last(&self, column: Column) -> io::Result<Option<(Bytes, Bytes)>> {
        self.disk.last(column)
    }

    fn write(&self, batch: Vec<Write>) -> io::Result<()> {
        self.disk.write(batch)
    }

    fn persist(&self, batch: Vec<Write>, done: Done) {
        self.waiting.lock().unwrap().push((batch, done));
    }

    fn with_state(&self, read: &mut dyn FnMut(&dyn View)) {
        self.disk.with_state(read);
    }

    fn checkpoint(&self, done: Done<Arc<dyn Checkpoint>>) {
        self.disk.checkpoint(done);
    }

    fn current_checkpoint(&self) -> Option<Arc<dyn Checkpoint>> {
        self.disk.current_checkpoint()
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        self.disk.receive()
    }

    fn install(&self, checkpoint: Arc<dyn Checkpoint>, with: Vec<Write>, done: Done) {
        self.disk.install(checkpoint, with, done);
    }

    fn require_cluster_version(&self, level: ClusterVersion, done: Done) {
        self.disk.require_cluster_version(level, done);
    }

    fn close(&self, done: Done) {
        self.disk.close(done);
    }

    fn scrub(&self, done: Done) {
        done(Ok(()));
    }

    fn damage(&self) -> Option<String> {
        None
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }
}

struct Fixture {
    _directory: TempDir,
    engine: Arc<SlowEngine>,
    log: LogStore,
}

fn fixture() -> Fixture {
    let directory = TempDir::new().unwrap();
    let engine = Arc::new(SlowEngine {
        disk: RocksEngine::open(directory.path(), &Owner::new(1)).unwrap(),
        waiting: Mutex::default(),
    });
    Fixture {
        _directory: directory,
        log: LogStore::open(engine.clone(), 1 << 30).unwrap(),
        engine,
    }
}

fn entry(index: u64, bytes: usize) -> Entry {
    Entry {
        log_id: LogId::new(
            openraft::vote::leader_id_std::CommittedLeaderId::new(1),
            index,
        ),
        payload: EntryPayload::Normal(Proposal(Bytes::from(vec![b'e'; bytes]))),
    }
}

/// Appends entries of 1 MiB each. The returned receiver resolves when they are durable.
async fn append(
    log: &mut LogStore,
    indexes: std::ops::Range<u64>,
) -> OneshotReceiverOf<Types, io::Result<()>> {
    let (notification, durable) = Types::oneshot();
    let entries: Vec<Entry> = indexes.map(|index| entry(index, 1 << 20)).collect();
    log.append(entries, IOFlushed::<Types>::signal(notification))
        .await
        .unwrap();
    durable
}

async fn indexes(log: &mut LogStore, end: u64) -> Vec<u64> {
    let entries = log.try_get_log_entries(0..end).await.unwrap();
    entries.iter().map(|entry| entry.log_id.index).collect()
}

#[tokio::test]
async fn entries_are_readable_before_they_are_written() {
    let Fixture {
        _directory,
        engine,
        mut log,
    } = fixture();
    // Append 20 entries of 1 MiB each. This exceeds the log cache's size limit, but the entries must stay readable from
    // the cache until they are written to disk.
    let durable = append(&mut log, 0..20).await;
    assert_eq!(engine.last(Column::Log).unwrap(), None);
    assert_eq!(indexes(&mut log, 20).await, (0..20).collect::<Vec<_>>());
    engine.complete_one(None);
    durable.await.unwrap().unwrap();
    assert_eq!(indexes(&mut log, 20).await, (0..20).collect::<Vec<_>>());
    assert!(engine.last(Column::Log).unwrap().is_some());
}

#[tokio::test]
async fn appending_waits_while_too_much_is_unwritten() {
    let Fixture {
        _directory,
        engine,
        mut log,
    } = fixture();
    let first = append(&mut log, 0..64).await;
    let mut other = log.clone();
    let second = tokio::spawn(async move { append(&mut other, 64..65).await.await });
    // Let the spawned task run until it blocks.
    tokio::task::yield_now().await;
    assert_eq!(engine.waiting.lock().unwrap().len(), 1);
    engine.complete_one(None);
    first.await.unwrap().unwrap();
    while engine.waiting.lock().unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    engine.complete_one(None);
    second.await.unwrap().unwrap().unwrap();
    assert_eq!(indexes(&mut log, 65).await.len(), 65);
}

#[tokio::test]
async fn failed_write_is_reported_and_releases_backpressure() {
    let Fixture {
        _directory,
        engine,
        mut log,
    } = fixture();
    let first = append(&mut log, 0..64).await;
    engine.complete_one(Some(io::Error::other("the disk is broken")));
    let error = first.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("the disk is broken"), "{error}");
    append(&mut log, 64..65).await;
}

/// A leader can apply entries that its followers have synced before the leader has written them itself. The engine must
/// write those queued entries before the resulting state changes. Otherwise a crash would leave the leader's state
/// ahead of its log.
#[test]
fn queued_writes_precede_unsynced_writes() {
    let directory = TempDir::new().unwrap();
    let engine = RocksEngine::open(directory.path(), &Owner::new(1)).unwrap();
    let put = |column, key: &Bytes| Write::Put {
        column,
        key: key.clone(),
        value: Bytes::new(),
    };
    let (notification, durable) = std::sync::mpsc::channel();
    for index in 0..1_000 {
        let key = crate::storage::log::key(index);
        let notification = notification.clone();
        let done = Box::new(move |result| notification.send(result).unwrap());
        engine.persist(vec![put(Column::Log, &key)], done);
        engine.write(vec![put(Column::State, &key)]).unwrap();
        let entry = engine.get(Column::Log, &key).unwrap();
        assert!(entry.is_some(), "entry {index} is not written");
    }
    for _ in 0..1_000 {
        durable.recv().unwrap().unwrap();
    }
}
