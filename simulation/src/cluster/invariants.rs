//! The invariants that span servers, controllers and nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;
use trireme_check::statefulset::{self, Running};
use trireme_reference_model::cluster::Task;

use super::node::Node;
use super::topology::SERVERS;
use super::{World, server};
use crate::client::Client;
use crate::record::Record;
use crate::scenarios::pods;
use crate::sim::Sim;
use crate::watcher::WatchClient;
use crate::{collection, verdict, world};

const CLIENTS: u64 = 3;
const THINK_MS: u64 = 200;
/// Longer than a write with an unknown outcome can be in flight.
const SETTLE_MS: u64 = 15_000;
/// A run with fewer acknowledged writes has checked too little.
const MIN_WRITES: u64 = 100;

/// The pods whose main container runs on any node, by namespace and name.
#[derive(Default)]
pub struct RunningPods(RefCell<BTreeMap<String, Weak<Running>>>);

/// A pod's main container. It counts as running until it is dropped.
pub struct Container {
    world: Rc<World>,
    running: Rc<Running>,
    /// The work of a Job's pod in a controller workload.
    pub task: Option<Task>,
}

impl Container {
    /// Records that the container's task is complete, and returns the exit code.
    pub fn complete(&self) -> Option<i32> {
        let mut mirror = self.world.mirror.as_ref()?.borrow_mut();
        mirror.model.record_completion(&self.running.uid)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Some(mirror) = &self.world.mirror {
            mirror.borrow_mut().model.record_stop(&self.running.uid);
        }
    }
}

impl RunningPods {
    /// Checks that no pod of this name runs.
    pub fn add(&self, node: &Node, pod: &Pod) -> Container {
        let new = Rc::new(Running {
            name: format!("{}/{}", pods::namespace(pod), pods::name(pod)),
            uid: pods::uid(pod).into(),
            node: node.name.clone(),
        });
        let record = &node.world.record;
        record.note(&node.name, format_args!("starts {}", new.name));

        let mut all = self.0.borrow_mut();
        let previous = all.insert(new.name.clone(), Rc::downgrade(&new));
        if let Some(old) = previous.and_then(|previous| previous.upgrade())
            && let Err(error) = statefulset::at_most_one(&[(*old).clone(), (*new).clone()])
        {
            record.violation(format_args!("a pod never runs twice: {error}"));
        }

        let task = node.world.mirror.as_ref().and_then(|mirror| {
            let mut mirror = mirror.borrow_mut();
            let task = mirror.model.record_start(&serde_json::json!(pod));
            mirror.check(record);
            task
        });
        Container {
            world: node.world.clone(),
            running: new,
            task,
        }
    }
}

/// The clients and the watcher of the server simulation.
pub struct StoreClients {
    stop: Arc<AtomicBool>,
    last_revision: Arc<AtomicU64>,
}

impl StoreClients {
    pub fn start(sim: &mut Sim, record: &Record) -> StoreClients {
        let this = StoreClients {
            stop: Arc::default(),
            last_revision: Arc::new(u64::MAX.into()),
        };
        let clients = (1..=CLIENTS).map(|id| Client {
            id,
            servers: SERVERS,
            seed: rand::random(),
            think_ms: THINK_MS,
            record: record.clone(),
            stop: this.stop.clone(),
        });
        let watcher = WatchClient {
            id: 1,
            collection: collection::CLIENT_CONFIG_MAPS,
            servers: SERVERS,
            seed: rand::random(),
            history: server::HISTORY,
            record: record.clone(),
            last_revision: this.last_revision.clone(),
        };
        sim.client(
            "clients",
            world::run_clients(clients.collect(), vec![watcher], None),
        );
        this
    }

    /// Stops the clients and runs the checkers: no acknowledged write is lost, linearizability, watches and lists.
    pub fn check(self, sim: &mut Sim, world: &World) -> Result<()> {
        let record = &world.record;
        self.stop.store(true, Ordering::Relaxed);
        (0..SETTLE_MS).try_for_each(|_| sim.step())?;
        self.last_revision
            .store(verdict::newest_config_map(record), Ordering::Relaxed);

        let steps = 0..SETTLE_MS + 4 * server::HISTORY.as_millis() as u64;
        steps
            .take_while(|_| record.lock().watchers.is_empty())
            .try_for_each(|_| sim.step())?;

        let (writes, watchers) = {
            let recorded = record.lock();
            (recorded.writes, recorded.watchers.len())
        };
        if writes < MIN_WRITES || watchers == 0 {
            record.violation(format_args!(
                "the clients make progress: {writes} writes, {watchers} finished watches"
            ));
        }

        let disk = world.machines.disk(1).context("machine 1 has no disk")?;
        verdict::check(record, &verdict::stored(&disk)?);
        Ok(())
    }
}
