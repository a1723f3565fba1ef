//! The node agent: runs the pods that the API binds to this node.
//!
//! **In:** the API's pods, services, network policies, nodes, ConfigMaps and Secrets through `trireme-client`;
//! decisions from `trireme-node-lifecycle`. **Out:** containers (`trireme-container`), images
//! (`trireme-image`), networks with their rules (`trireme-network`), the pods' statuses and
//! events, the Node object and its lease, and an HTTPS server for logs, exec, port-forward and what is used. Device plugins
//! register at a socket in the node's own kubelet directory; drivers of storage and of claimed devices are found there (`plugin_watcher`).
//!
//! **Shape.** [`run`] opens everything and starts one task for each concern (`agent`). `pod::dispatcher`
//! follows the API and owns one `worker` for each pod; a worker decides, begins each action in a
//! task of its own (`execute`), takes in what they report, and keeps the pod's state on disk
//! (`host::checkpoint`). `status` writes to the API what the worker wants reported, and nothing waits for it
//! but the deletion of the object. `network::loadbalancer` answers for the addresses of load balancers, on a thread of its own.
//!
//! **Layers.** Each module imports only those listed before it. A subsystem receives the `NodeContext` and a handle for
//! each other subsystem that it uses.
//!
//! - `error`, `config`: the public error and configuration types
//! - `host`: machine information, the kubelet directory, checkpoints, container logs
//! - `http_response`: HTTP response builders
//! - `plugin_client`: gRPC connections to CSI and DRA drivers
//! - `context`: `NodeContext`, the pod index, events, cached API objects
//! - `network`: pod IPs, routes, Services, NetworkPolicy, load balancers
//! - `images`: image pulls and built-in images
//! - `mesh`: traffic interception and the ambient mode node proxy
//! - `devices`: device plugins and DRA
//! - `volumes`: volumes and CSI
//! - `plugin_watcher`: discovery of CSI and DRA drivers
//! - `security`: security contexts, AppArmor, SELinux, user namespaces
//! - `pod`: the dispatcher and the pod workers
//! - `node`: node status and lease, eviction, image garbage collection
//! - `kubelet_api`: the HTTPS server
//! - `agent`: construction and supervision
//!
//! **Invariants**
//! - Containers outlive the agent: ending it stops no container, and the next one adopts them.
//! - State is on disk before what it describes is begun; an exit is on disk before the runtime
//!   forgets it.
//! - Pods without an API object are removed only after a complete list from the API.
//! - While the API is away, pods go on and restart; what cannot be known (a ConfigMap never seen)
//!   is an error of that container, not of the node.
//! - What a driver mounts or prepares for a pod is on disk before the driver is asked for it, and until it has taken it away.
//!
//! Deliberately not here: decisions (see `trireme-node-lifecycle`), the controllers of storage drivers.

mod agent;
mod config;
mod context;
mod devices;
mod error;
mod host;
mod http_response;
mod images;
mod kubelet_api;
mod mesh;
mod network;
mod node;
mod plugin_client;
mod plugin_watcher;
mod pod;
mod security;
mod volumes;

pub use config::{AgentConfig, BuiltinImage};
pub use error::AgentError;
pub use images::builtin::proxy_image;
use tokio_util::sync::CancellationToken;
pub use trireme_node_lifecycle::sysctl;

/// Runs the agent until `shutdown`; pods go on running afterwards.
///
/// Fails where the configuration cannot work or the node cannot be set up; an API that is away is
/// waited for.
pub async fn run(config: AgentConfig, shutdown: CancellationToken) -> Result<(), AgentError> {
    agent::run(config, shutdown).await
}
