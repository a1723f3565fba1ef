//! State that the node agent's subsystems share: the configuration and API client ([`NodeContext`]), the index of this
//! node's pods, and cached API objects.

pub(crate) mod downward_api;
pub(crate) mod events;
pub(crate) mod mailbox;
pub(crate) mod metrics;
pub(crate) mod object_cache;
pub(crate) mod pod_index;
pub(crate) mod resize_metrics;
pub(crate) mod token;

use crate::config::AgentConfig;
use crate::host::machine;
use events::EventRecorder;
use k8s_openapi::api::core::v1::Node;
use std::sync::Arc;
use tokio::sync::{Notify, watch};
use trireme_client::Client;
use trireme_model::quantity::Quantity;

/// The node's configuration and its connection to the API server.
pub(crate) struct NodeContext {
    pub config: AgentConfig,
    pub client: Client,
    pub events: EventRecorder,
    /// This node's Node object.
    pub node: watch::Receiver<Option<Arc<Node>>>,
    /// Requests an immediate update of the node status.
    pub node_changed: Notify,
}

impl NodeContext {
    fn allocatable(&self, name: &str) -> Option<Quantity> {
        let node = self.node.borrow().clone()?;
        let text = node
            .status
            .as_ref()?
            .allocatable
            .as_ref()?
            .get(name)?
            .0
            .clone();
        Quantity::parse(&text).ok()
    }

    pub fn node_cpu_milli(&self) -> i128 {
        let cpus = std::thread::available_parallelism().map_or(1, |n| n.get() as i128);
        self.allocatable("cpu").map_or(cpus * 1000, |q| q.milli())
    }

    pub fn node_memory_bytes(&self) -> i128 {
        self.allocatable("memory").map_or_else(
            || machine::memory_bytes().map_or(0, |(_, total)| i128::from(total)),
            |q| q.value(),
        )
    }

    pub fn node_storage_bytes(&self) -> i128 {
        self.allocatable("ephemeral-storage")
            .map_or(0, |q| q.value())
    }
}
