//! Runs openraft's storage test suite against the RocksDB log store and state machine.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use trireme_state::MAX_CLUSTER_VERSION;

use crate::protocol::entry::Types;
use crate::storage::engine::Engine;
use crate::storage::log::LogStore;
use crate::storage::rocks::{Owner, RocksEngine};
use crate::storage::state_machine::StateMachine;

struct Builder;

impl StoreBuilder<Types, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<Types>> {
        let directory = TempDir::new().unwrap();
        let engine: Arc<dyn Engine> =
            Arc::new(RocksEngine::open(directory.path(), &Owner::new(1)).unwrap());
        let log = LogStore::open(engine.clone(), 1 << 20).unwrap();
        let machine = StateMachine::open(engine, log.clone(), MAX_CLUSTER_VERSION).unwrap();
        Ok((directory, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openrafts_suite_passes() {
    Suite::<Types, LogStore, StateMachine, Builder, TempDir>::test_all(Builder)
        .await
        .unwrap();
}
