//! The node agent, Trireme's kubelet and kube-proxy: runs the pods that are bound to this node.
//!
//! **Inputs:** this node's pods, their ConfigMaps and Secrets, and the network feed, through `trireme-client`; decisions
//! from `trireme-node-lifecycle`. **Outputs:** containers (`trireme-container`), images (`trireme-image`), networks and
//! packet rules (`trireme-network`), pod statuses and events, the Node object and its Lease, and an HTTPS server for
//! logs, exec, port-forward and metrics. Device plugins register on a socket in the node's kubelet directory, where CSI
//! and DRA drivers are also discovered (`plugin_watcher`).
//!
//! **Structure.** [`run`] constructs the subsystems and starts their tasks (`agent`). `pod::dispatcher` watches the
//! API server and owns one `worker` per pod. A worker computes the next actions, runs each in its own task (`backend`),
//! processes their reports and checkpoints the pod's state (`host::checkpoint`). `status` writes pod statuses to the
//! API server asynchronously; only the deletion of the Pod object waits for it. `network::data_plane` serves DNS and
//! announces load balancer IPs, and passes both to a standby process while the agent is not running.
//! `network::feed` receives the other nodes, the Services, the NetworkPolicies and their peers (`trireme-network-feed`).
//! If the server does not offer the feed, the agent watches those objects and derives the same records itself.
//!
//! **Layers.** Each module imports only those listed before it. A subsystem receives the `NodeContext` and a handle for
//! each other subsystem that it uses.
//!
//! - `error`, `config`: the public error and configuration types
//! - `host`: machine information, the kubelet directory, checkpoints, container logs, drift repair
//! - `http_response`: HTTP response builders
//! - `grpc_socket`: gRPC servers on Unix sockets
//! - `plugin_client`: gRPC connections to CSI and DRA drivers
//! - `context`: `NodeContext`, the pod index, events, cached API objects, operation metrics
//! - `network`: the network feed, pod IPs, routes, Services, NetworkPolicy, load balancers, CNI plugins
//! - `images`: image pulls and built-in images
//! - `mesh`: traffic interception and the ambient mode node proxy
//! - `devices`: device plugins, DRA, and the CPU, memory and topology managers
//! - `volumes`: volumes and CSI
//! - `plugin_watcher`: discovery of CSI and DRA drivers
//! - `security`: security contexts, AppArmor, SELinux, user namespaces
//! - `pod`: the dispatcher and the pod workers
//! - `chaos`: the faults of chaos experiments
//! - `node`: node status and lease, eviction, image garbage collection, repair of the host
//! - `kubelet_api`: the HTTPS server
//! - `cri`: the CRI socket
//! - `agent`: construction and supervision
//!
//! **Invariants**
//! - Containers outlive the agent. Stopping the agent stops no container, and the next agent adopts them.
//! - The data plane outlives the agent too, and whatever the agent owns on the host is restored when it is changed.
//! - State is checkpointed before the action that it describes starts. An exit is checkpointed before the runtime
//!   removes the container.
//! - No container starts before the kernel enforces the NetworkPolicies that existed when the agent learned of its pod.
//!   Static pods are the exception. After a restart, the inherited rules stay until the policies of all pods are known.
//! - A pod without an API object is removed only after a complete list from the API server.
//! - While the API server is unreachable, pods keep running and restarting. Missing data, such as a ConfigMap that was
//!   never fetched, fails only the affected container.
//! - A driver's mount or prepared claim is checkpointed before the driver is called, and stays checkpointed until the
//!   driver has undone it.
//!
//! Out of scope: pod lifecycle decisions (see `trireme-node-lifecycle`) and the controller side of CSI.

mod agent;
mod chaos;
mod config;
mod context;
mod cri;
mod devices;
mod error;
mod grpc_socket;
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

pub use chaos::stress::stress_main;
pub use config::{AgentConfig, BuiltinImage, NetworkSettings, Reserved, RuntimeHandlers};
pub use context::metrics::count_renewal_errors;
pub use devices::{ContainerEdits, cdi::build_step_edits};
pub use error::AgentError;
pub use host::kubelet_dir::PRIVATE_LOG_DIR;
pub use host::kubelet_link::remove_kubelet_link;
pub use host::pod_logs::remove_pod_logs;
pub use images::builtin::proxy_image;
pub use network::cni::{release_cni_namespaces, remove_cni_attachments};
pub use network::data_plane::{claim_data_plane, standby::standby_main};
pub use network::loadbalancer::virtual_ip::VirtualIp;
use tokio_util::sync::CancellationToken;
pub use trireme_node_lifecycle::{numa, sysctl};

/// The parts of the agent that do not depend on the machine. The simulator and the scale benchmark run them.
pub mod portable {
    pub use crate::network::feed::local::LocalFeed;
    pub use crate::network::feed::{Feed, PolicyAnswer, PolicyRequest, PolicySnapshot, Snapshots};
    pub use crate::network::network_policy::derive::{PolicyPod, rules as policy_rules};
    pub use crate::network::network_policy::enforcer::{PolicyEnforcer, PolicyTimeout};
    pub use crate::network::services::Services;
    pub use crate::network::services::rule_cache::RuleCache;
    pub use crate::network::services::topology::{NodeTopology, select_endpoints};
    pub use crate::node::heartbeat::Heartbeat;
    pub use crate::pod::backend::{NodeBackend, PodBackend, PodEvent, PodState, RecoveredPod};
    pub use crate::pod::dispatcher::run_pods;
    pub use crate::pod::pod_failure_end;
    pub use trireme_container::{ContainerState, Exit};
    pub use trireme_network::policy::{Direction, Policies as PolicyRules};
    pub use trireme_network::{Addresses, Protocol};
}

/// Runs the agent until `shutdown`. Pods keep running afterwards.
///
/// Fails if the configuration is invalid or the node cannot be set up. If the API server is unreachable, the agent
/// waits for it.
pub async fn run(config: AgentConfig, shutdown: CancellationToken) -> Result<(), AgentError> {
    agent::run(config, shutdown).await
}
