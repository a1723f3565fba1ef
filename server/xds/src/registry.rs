//! Registry of connected workloads and their xDS sync status.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use trireme_proxy_xds::Kind;
use trireme_sync::lock;

use crate::session::Protocol;

/// A workload's sync state for one resource type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KindState {
    /// The workload subscribed, but there has been nothing to send.
    NotSent,
    /// The workload has ACKed the last response.
    Synced,
    /// The workload has not yet ACKed or NACKed the last response.
    Stale,
    /// The workload NACKed the last response and keeps its previous configuration.
    Nacked,
}

impl KindState {
    /// Returns the state as `trireme mesh status` prints it, in the style of `istioctl proxy-status`.
    pub fn as_str(self) -> &'static str {
        match self {
            KindState::NotSent => "NOT SENT",
            KindState::Synced => "SYNCED",
            KindState::Stale => "STALE",
            KindState::Nacked => "NACK",
        }
    }
}

/// A workload's status for one resource type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KindStatus {
    pub kind: Kind,
    pub state: KindState,
    /// The version of the configuration that the proxy is using, which is the last version that it ACKed. Empty until
    /// the first ACK.
    pub version: String,
    pub sent_version: String,
    /// The error message of the NACK, if any.
    pub error: String,
    /// The number of xDS resources of this type that the workload's proxy holds.
    pub resources: usize,
}

/// The status of one connected workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadStatus {
    pub node_id: String,
    pub protocol: Protocol,
    pub user_agent: String,
    pub connected: SystemTime,
    pub kinds: Vec<KindStatus>,
}

/// All workloads that are connected to this server.
#[derive(Default)]
pub struct Registry {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    workloads: BTreeMap<u64, WorkloadStatus>,
}

impl Registry {
    pub fn new() -> Arc<Registry> {
        Arc::default()
    }

    /// Returns all workloads, in the order in which they connected.
    pub fn workloads(&self) -> Vec<WorkloadStatus> {
        lock(&self.state).workloads.values().cloned().collect()
    }

    pub(crate) fn register(self: &Arc<Self>, workload: WorkloadStatus) -> Registered {
        let mut state = lock(&self.state);
        state.last_id += 1;
        let id = state.last_id;
        state.workloads.insert(id, workload);
        Registered {
            registry: self.clone(),
            id,
        }
    }
}

/// Guard that removes a workload's registry entry when its stream ends.
pub(crate) struct Registered {
    registry: Arc<Registry>,
    id: u64,
}

impl Registered {
    pub fn update(&self, kinds: Vec<KindStatus>) {
        if let Some(workload) = lock(&self.registry.state).workloads.get_mut(&self.id) {
            workload.kinds = kinds;
        }
    }

    pub fn id(&self) -> u64 {
        self.id
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        lock(&self.registry.state).workloads.remove(&self.id);
    }
}
