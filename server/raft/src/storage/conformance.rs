//! Runs openraft's storage test suite against the RocksDB log store and state machine.

use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use trireme_state::MAX_CLUSTER_VERSION;

use crate::protocol::entry::Types;
use crate::storage::engine::Engine;
use crate::storage::log::LogStore;
use crate::storage::rocks::{Owner, RocksEngine};
use crate::storage::state_machine::StateMachine;

/// The suite sleeps for a second whenever it waits for a write. It runs on a paused clock, on which each such sleep lasts
/// until the engine has completed several flushes.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);

/// Flushes the engine periodically. A paused clock does not advance while a blocking task runs.
async fn keep_flushing(engine: Weak<dyn Engine>) {
    loop {
        tokio::time::sleep(FLUSH_INTERVAL).await;
        let Some(engine) = engine.upgrade() else {
            return;
        };
        let (sender, flushed) = mpsc::channel();
        engine.persist(
            Vec::new(),
            Box::new(move |result| drop(sender.send(result))),
        );
        let _ = tokio::task::spawn_blocking(move || flushed.recv()).await;
    }
}

struct Builder;

impl StoreBuilder<Types, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<Types>> {
        let directory = TempDir::new().unwrap();
        let engine: Arc<dyn Engine> =
            Arc::new(RocksEngine::open(directory.path(), &Owner::new(1)).unwrap());
        tokio::spawn(keep_flushing(Arc::downgrade(&engine)));
        let log = LogStore::open(engine.clone(), 1 << 20).unwrap();
        let machine = StateMachine::open(engine, log.clone(), MAX_CLUSTER_VERSION).unwrap();
        Ok((directory, log, machine))
    }
}

#[tokio::test(start_paused = true)]
async fn openrafts_suite_passes() {
    Suite::<Types, LogStore, StateMachine, Builder, TempDir>::test_all(Builder)
        .await
        .unwrap();
}
