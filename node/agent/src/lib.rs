//! The node agent: runs the pods that the API binds to this node.
//!
//! **In:** the API's pods, services, network policies, nodes, ConfigMaps and Secrets through `trireme-client`;
//! decisions from `trireme-node-lifecycle`. **Out:** containers (`trireme-container`), images
//! (`trireme-image`), networks with their rules (`trireme-network`), the pods' statuses and
//! events, the Node object and its lease, and an HTTPS server for logs, exec, port-forward and what is used. Device plugins
//! register at a socket in the node's own kubelet directory; drivers of storage and of claimed devices are found there (`plugins`).
//!
//! **Shape.** [`run`] opens everything and starts one task for each concern (`agent`). `pods`
//! follows the API and owns one `worker` for each pod; a worker decides, begins each action in a
//! task of its own (`execute`), takes in what they report, and keeps the pod's state on disk
//! (`store`). `status` writes to the API what the worker wants reported, and nothing waits for it
//! but the deletion of the object. `balancers` answers for the addresses of load balancers, on a thread of its own.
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

mod adopt;
mod agent;
mod apparmor;
mod balancers;
mod beneath;
mod builtin;
mod config;
mod container;
mod devices;
mod downward;
mod environment;
mod error;
mod events;
mod eviction;
mod execute;
mod firewall;
mod garbage;
mod hosts;
mod identity;
mod images;
mod instance;
mod intercept;
mod ipv6;
mod kubelet;
mod machine;
mod manifests;
mod mirror;
mod peers;
mod plugins;
mod pods;
mod policies;
mod probe;
mod references;
mod registration;
mod resize;
mod running;
mod runtime_class;
mod selinux;
mod server;
mod services;
mod signal;
mod start;
mod static_pods;
mod status;
mod store;
mod token;
mod users;
mod volumes;
mod worker;

pub use builtin::proxy_image;
pub use config::{AgentConfig, BuiltinImage};
pub use error::AgentError;
use tokio_util::sync::CancellationToken;
pub use trireme_node_lifecycle::sysctl;

/// Runs the agent until `shutdown`; pods go on running afterwards.
///
/// Fails where the configuration cannot work or the node cannot be set up; an API that is away is
/// waited for.
pub async fn run(config: AgentConfig, shutdown: CancellationToken) -> Result<(), AgentError> {
    agent::run(config, shutdown).await
}
