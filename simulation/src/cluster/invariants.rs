//! The invariants that span servers, controllers and nodes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;
use trireme_check::statefulset::{self, Running};
use trireme_reference_model::cluster::Task;

use super::node::Node;
use super::topology::SERVERS;
use super::{World, server};
use crate::client::{self, Clients};
use crate::record::Record;
use crate::scenarios::pods;
use crate::sim::{Program, Sim};
use crate::watcher::{self, WatchClient};
use crate::{collection, verdict};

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

/// Starts the clients and the watcher of the server simulation.
pub fn start_clients(sim: &mut Sim, record: &Record) -> Rc<Clients> {
    let shared = Rc::new(Clients {
        servers: SERVERS,
        think_ms: THINK_MS,
        history: server::HISTORY,
        record: record.clone(),
        stop: Cell::new(false),
        last_revision: Cell::new(None),
    });
    let watcher = WatchClient {
        id: 1,
        collection: collection::CLIENT_CONFIG_MAPS,
        seed: rand::random(),
        shared: shared.clone(),
    };

    let mut programs: Vec<Program> = Vec::new();
    for id in 1..=CLIENTS {
        programs.push(Box::pin(client::run(shared.clone(), id, rand::random())));
    }
    programs.push(Box::pin(watcher::run(watcher)));
    sim.clients("clients", programs);
    shared
}

/// Stops the clients and runs the checkers: no acknowledged write is lost, linearizability, watches and lists.
pub fn check_clients(clients: &Clients, sim: &mut Sim, world: &World) -> Result<()> {
    let record = &world.record;
    clients.stop.set(true);
    (0..SETTLE_MS).try_for_each(|_| sim.step())?;
    let last_revision = verdict::newest_config_map(record);
    clients.last_revision.set(Some(last_revision));

    let steps = 0..SETTLE_MS + 4 * server::HISTORY.as_millis() as u64;
    steps
        .take_while(|_| record.recorded().watchers.is_empty())
        .try_for_each(|_| sim.step())?;

    let (writes, watchers) = {
        let recorded = record.recorded();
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
