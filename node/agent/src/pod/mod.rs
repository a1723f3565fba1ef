//! The pod lifecycle: the dispatcher watches the pods bound to this node and runs one worker for each.

mod adopt;
mod container;
pub(crate) mod dispatcher;
mod environment;
mod execute;
mod hosts;
mod manifests;
mod mirror_pod;
pub(crate) mod probe;
mod resize;
pub(crate) mod running_containers;
mod signal;
mod start;
mod static_pods;
mod status;
mod worker;

use crate::context::NodeContext;
use crate::context::object_cache::ObjectCache;
use crate::context::pod_index::PodIndex;
use crate::context::token::Tokens;
use crate::devices::DeviceManager;
use crate::devices::dra::DraManager;
use crate::images::Images;
use crate::mesh::ambient::Ambient;
use crate::network::NodeNetwork;
use crate::security::userns::UserNamespaces;
use crate::volumes::VolumeManager;
pub use execute::delete_object;
pub use status::StatusWriter;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify, Semaphore};
use trireme_container::Runtime;
pub use worker::pod_failure_end;

/// The subsystems that pod workers drive, and the state that the workers share.
pub(crate) struct PodManager {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub runtime: Runtime,
    pub network: Arc<NodeNetwork>,
    pub images: Arc<Images>,
    pub ambient: Arc<Ambient>,
    pub device_manager: Arc<DeviceManager>,
    pub dra: Arc<DraManager>,
    pub volumes: Arc<VolumeManager>,
    pub references: ObjectCache,
    pub tokens: Tokens,
    pub users: UserNamespaces,
    /// Limits the number of concurrent container starts.
    pub starts: Semaphore,
    /// Held while node resources are allocated to a pod, by admission or by a resize.
    pub allocation_lock: Mutex<()>,
    /// Signalled when a pod requests a resize or releases resources.
    pub allocation_changed: Notify,
    /// Signalled when a pod with the fault of a chaos experiment changes.
    pub has_faults: Notify,
}
