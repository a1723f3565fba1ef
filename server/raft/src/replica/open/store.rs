//! Opens the storage of a replica.

use std::io;
use std::sync::Arc;

use crate::replica::config::{ReplicaConfig, Storage};
use crate::storage::applied::Applied;
use crate::storage::disk_space::{DiskMonitor, FreeSpace};
use crate::storage::engine::Engine;
use crate::storage::etcd_feed::EtcdFeed;
use crate::storage::log::LogStore;
use crate::storage::retention::Retention;
use crate::storage::rocks::{Owner, RocksEngine};
use crate::storage::state_machine::StateMachine;
use crate::storage::store_check::check_integrity;

/// The storage of a replica.
pub(super) struct Store {
    pub engine: Arc<dyn Engine>,
    pub log: LogStore,
    pub applied: Arc<Applied>,
    pub etcd: Arc<EtcdFeed>,
    pub retention: Arc<Retention>,
}

impl Store {
    /// Opens or creates the store, and rejects one that is damaged or belongs to another server. The state machine is
    /// returned separately, because openraft takes ownership of it.
    pub fn open(config: &ReplicaConfig) -> io::Result<(Store, StateMachine)> {
        let max_cluster_version = config.timing.release.max_cluster_version();
        let engine: Arc<dyn Engine> = match &config.storage {
            Storage::Directory(directory) => {
                let owner = Owner {
                    server: config.id,
                    cluster: config.cluster.clone(),
                    member: config.member,
                    max_cluster_version,
                };
                Arc::new(RocksEngine::open(directory, &owner)?)
            }
            Storage::Engine(engine) => {
                check_integrity(&**engine)?;
                engine.clone()
            }
        };

        let log = LogStore::open(engine.clone(), config.timing.log_bytes)?;
        let machine = StateMachine::open(engine.clone(), log.clone(), max_cluster_version)?;
        let store = Store {
            engine,
            log,
            applied: machine.applied(),
            etcd: machine.etcd(),
            retention: machine.retention(),
        };
        Ok((store, machine))
    }
}

/// The free space of the store's disk.
pub(super) struct Disk {
    pub free_space: FreeSpace,
    pub space: Arc<DiskMonitor>,
}

impl Disk {
    /// Measures the free space with `free_space`, or with the engine if that is `None`.
    pub fn new(engine: &Arc<dyn Engine>, free_space: Option<FreeSpace>) -> Disk {
        let free_space = free_space.unwrap_or_else(|| {
            let engine = engine.clone();
            Arc::new(move || engine.free_bytes())
        });
        let space = Arc::new(DiskMonitor::new(free_space.clone()));
        Disk { free_space, space }
    }
}
