//! Devices of this node that plugins give to its pods: the kubelet's device plugins, as they are.
//!
//! A plugin leaves word at a socket of the node's (`registration`), which then asks it (`plugin`). Who gets which device is
//! decided by `trireme_node_lifecycle::devices`; what a pod was given stays with its other files, so that the next agent knows it.
//!
//! Beside them, devices that pods claim (`dra`). Both may be given by name (`cdi`).

mod allocation;
pub(crate) mod cdi;
pub(crate) mod dra;
mod grpc_server;
mod plugin;
pub(crate) mod registration;
#[cfg(test)]
mod tests;

pub(crate) use allocation::Given;

use crate::context::NodeContext;
use crate::context::pod_index::PodIndex;
use crate::host::checkpoint::{self, PodDirectory};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use plugin::Plugin;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;
use trireme_node_lifecycle::devices::{self, DeviceHealth, Ids, Ledger, Offer, Order};
use trireme_node_lifecycle::{ContainerClass, containers};

/// How long a pod that had devices before the machine was started anew waits for their plugin, which is a pod that starts, too.
const PLUGIN_RETURNS: Duration = Duration::from_secs(60);
/// Resources that plugins may have devices of; each is a row of the node's status.
const RESOURCES_MAX: usize = 256;

/// The device plugin state, and what is needed to report its changes to pods and to the node status.
pub(crate) struct DeviceManager {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub devices: Devices,
}

/// What a container has of one resource.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Allocation {
    devices: Ids,
    given: Given,
}

/// By container and resource.
type Allocations = BTreeMap<String, BTreeMap<String, Allocation>>;

/// A plugin with the number of its registration: the newest counts.
struct Registered {
    number: u64,
    plugin: Plugin,
}

#[derive(Default)]
struct State {
    ledger: Ledger,
    /// By resource.
    plugins: BTreeMap<String, Registered>,
    registrations: u64,
    /// By pod.
    given: BTreeMap<String, Allocations>,
}

/// All devices of this node.
pub(crate) struct Devices {
    data: PathBuf,
    state: Mutex<State>,
    /// How often plugins have said something.
    told: watch::Sender<u64>,
}

/// Resources whose plugins may come back.
fn expected(data: &Path) -> PathBuf {
    data.join("devices.json")
}

impl Devices {
    /// Begins with what an earlier agent has given to pods.
    pub fn open(data: &Path, now: Timestamp) -> Devices {
        let mut state = State::default();
        let resources: Option<Vec<String>> = checkpoint::read_json(&expected(data));
        for resource in resources.unwrap_or_default() {
            state.ledger.lose(&resource, now);
        }
        for uid in checkpoint::pod_uids(data).unwrap_or_default() {
            let record = PodDirectory::new(data, &uid).devices();
            let Some(pod) = checkpoint::read_json::<Allocations>(&record) else {
                continue;
            };
            for (container, resources) in &pod {
                for (resource, held) in resources {
                    let devices = held.devices.clone();
                    state.ledger.hold(&uid, container, resource, devices);
                }
            }
            state.given.insert(uid, pod);
        }
        Devices {
            data: data.to_owned(),
            state: Mutex::new(state),
            told: watch::channel(0).0,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic while holding it leaves the books as they were.
        self.state
            .lock()
            .unwrap_or_else(|poison| poison.into_inner())
    }

    /// Gives the pod's containers the devices that they ask for, in the order in which they start; all of them or none.
    pub async fn allocate(
        &self,
        pod: &Pod,
        directory: &PodDirectory,
    ) -> Result<DeviceHealth, String> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let allocated = self.allocate_all(pod, uid).await;
        let noted = allocated.and_then(|()| self.note(uid, directory));
        match noted {
            Ok(()) => Ok(self.health(uid)),
            Err(cause) => {
                self.give_back(uid, directory);
                Err(cause)
            }
        }
    }

    async fn allocate_all(&self, pod: &Pod, uid: &str) -> Result<(), String> {
        let mut left_of: BTreeMap<String, Ids> = BTreeMap::new();
        for found in containers(pod) {
            for (resource, count) in devices::wanted(&found.container) {
                // What an administrator gives a node is counted alone.
                let is_plugins = self.state().ledger.manages(&resource);
                if !is_plugins {
                    continue;
                }
                let left = left_of.entry(resource.clone()).or_default();
                let order = Order {
                    uid,
                    container: &found.container.name,
                    resource: &resource,
                    count,
                    left,
                };
                let chosen = self.allocate_one(&order).await?;
                match found.class {
                    ContainerClass::Init => left.extend(chosen),
                    _ => left.retain(|device| !chosen.contains(device)),
                }
            }
        }
        Ok(())
    }

    async fn allocate_one(&self, order: &Order<'_>) -> Result<Ids, String> {
        self.plugin_returned(order).await;
        let offer = self
            .state()
            .ledger
            .offer(order)
            .map_err(|error| error.to_string())?;
        let (left, free) = match offer {
            Offer::Held(devices) => return Ok(devices),
            Offer::Choice { left, free } => (left, free),
        };
        let plugin = self.plugin(order.resource);
        let plugin = plugin.ok_or_else(|| format!("unknown Device Plugin {}", order.resource))?;
        let preferred = match left.len() < order.count {
            true => plugin.prefer(&left, &free, order.count).await?,
            false => Vec::new(),
        };
        // Others may have taken some meanwhile: what is free now counts.
        let devices = self
            .state()
            .ledger
            .take(order, &preferred)
            .map_err(|error| error.to_string())?;
        let given = plugin.allocate(&devices, &self.data).await?;
        let allocation = Allocation {
            devices: devices.clone(),
            given,
        };
        let mut state = self.state();
        let containers = state.given.entry(order.uid.to_owned()).or_default();
        let resources = containers.entry(order.container.to_owned()).or_default();
        resources.insert(order.resource.to_owned(), allocation);
        Ok(devices)
    }

    /// Waits for the plugin of a pod that has its devices already.
    async fn plugin_returned(&self, order: &Order<'_>) {
        let mut told = self.told.subscribe();
        let returned = async {
            loop {
                let awaits = self.state().ledger.awaits_plugin(order);
                if !awaits || told.changed().await.is_err() {
                    return;
                }
            }
        };
        // Without it the ledger says what is wrong.
        let _ = tokio::time::timeout(PLUGIN_RETURNS, returned).await;
    }

    /// Writes down what a pod has, so that it survives this agent.
    fn note(&self, uid: &str, directory: &PodDirectory) -> Result<(), String> {
        let given = self.state().given.get(uid).cloned();
        let Some(given) = given else { return Ok(()) };
        let path = directory.devices();
        checkpoint::write_json(&path, &given)
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    /// The pod needs its devices no more.
    pub fn give_back(&self, uid: &str, directory: &PodDirectory) {
        let mut state = self.state();
        state.ledger.give_back(uid);
        if state.given.remove(uid).is_some() {
            // Where it stays, the next agent finds that the pod has ended.
            let _ = std::fs::remove_file(directory.devices());
        }
    }

    /// What a container gets with its devices, which are ready for it then: to be asked for before each start.
    pub async fn prepare(&self, uid: &str, container: &str) -> Result<Given, String> {
        let held = {
            let state = self.state();
            let containers = state.given.get(uid);
            containers
                .and_then(|containers| containers.get(container))
                .cloned()
        };
        let mut all = Given::default();
        for (resource, allocation) in held.unwrap_or_default() {
            let plugin = self.plugin(&resource);
            if let Some(plugin) = plugin {
                plugin.make_ready(&allocation.devices).await?;
            }
            all.add(&allocation.given);
        }
        Ok(all)
    }

    fn plugin(&self, resource: &str) -> Option<Plugin> {
        let state = self.state();
        let registered = state.plugins.get(resource);
        registered.map(|registered| registered.plugin.clone())
    }

    /// How a pod's devices are.
    pub fn health(&self, uid: &str) -> DeviceHealth {
        self.state().ledger.health(uid)
    }

    /// Whether plugins have devices of this resource; others are an administrator's.
    pub fn knows(&self, resource: &str) -> bool {
        self.state().ledger.knows(resource)
    }

    /// Of each resource, how many devices there are, and how many pods may have. Of those that are given up there are none.
    pub fn amounts(&self, now: Timestamp) -> Amounts {
        let state = self.state();
        let given_up = state.ledger.given_up(now);
        let mut all = state.ledger.amounts();
        for resource in &given_up {
            all.insert(resource.clone(), (0, 0));
        }
        Amounts { all, given_up }
    }

    /// The API has been told that there are none of these any more.
    fn forget(&self, resources: &[String]) {
        let mut state = self.state();
        for resource in resources {
            state.ledger.forget(resource);
            state.plugins.remove(resource);
        }
        self.expect_again(&state);
        drop(state);
        self.told.send_modify(|count| *count += 1);
    }

    /// Notes whose plugins an agent after this one may expect.
    fn expect_again(&self, state: &State) {
        let resources: Vec<&String> = state.ledger.resources().collect();
        if let Err(error) = checkpoint::write_json(&expected(&self.data), &resources) {
            tracing::warn!(%error, "the resources of device plugins were not noted");
        }
    }

    /// Takes a plugin in the place of an earlier one; answers the number of its registration.
    fn register(&self, resource: &str, plugin: Plugin) -> Result<u64, String> {
        let mut state = self.state();
        if !state.plugins.contains_key(resource) && state.plugins.len() >= RESOURCES_MAX {
            return Err(format!(
                "this node has devices of {RESOURCES_MAX} resources, which is the most it takes"
            ));
        }
        state.registrations += 1;
        let number = state.registrations;
        let registered = Registered { number, plugin };
        state.plugins.insert(resource.to_owned(), registered);
        Ok(number)
    }

    /// Takes a plugin's list, unless there is a newer plugin: false then.
    fn list(&self, resource: &str, number: u64, devices: BTreeMap<String, bool>) -> bool {
        let mut state = self.state();
        if !state.is_newest(resource, number) {
            return false;
        }
        let is_new = !state.ledger.knows(resource);
        state.ledger.list(resource, devices);
        if is_new {
            self.expect_again(&state);
        }
        drop(state);
        self.told.send_modify(|count| *count += 1);
        true
    }

    /// A plugin went, unless there is a newer one: false then.
    fn lose(&self, resource: &str, number: u64, now: Timestamp) -> bool {
        let mut state = self.state();
        let is_newest = state.is_newest(resource, number);
        if is_newest {
            state.plugins.remove(resource);
            if state.ledger.knows(resource) {
                state.ledger.lose(resource, now);
            }
        }
        is_newest
    }

    /// Pods that have devices of a resource, and how their devices are.
    fn holders(&self, resource: &str) -> Vec<(String, DeviceHealth)> {
        let state = self.state();
        let holders = state.ledger.holders(resource).into_iter();
        let with_health = |uid: String| {
            let health = state.ledger.health(&uid);
            (uid, health)
        };
        holders.map(with_health).collect()
    }
}

impl State {
    fn is_newest(&self, resource: &str, number: u64) -> bool {
        let registered = self.plugins.get(resource);
        registered.is_some_and(|registered| registered.number == number)
    }
}

/// The devices of a node as its status shows them.
pub(crate) struct Amounts {
    /// Capacity and what of it pods may have, by resource.
    pub all: BTreeMap<String, (usize, usize)>,
    /// Told for the last time.
    pub given_up: Vec<String>,
}
