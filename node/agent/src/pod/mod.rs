//! The pod lifecycle: the dispatcher watches the pods bound to this node and runs one worker for each. Both reach the
//! machine only through `backend`.

mod adopt;
pub(crate) mod backend;
mod container;
pub(crate) mod dispatcher;
mod environment;
pub(crate) mod hosts;
pub(crate) mod linux;
pub(crate) mod manifests;
mod mirror_pod;
pub(crate) mod probe;
mod resize;
pub(crate) mod running_containers;
mod static_pods;
mod status;
mod worker;

use crate::context::NodeContext;
use crate::context::events::EventRecorder;
use crate::context::object_cache::ObjectCache;
use crate::context::pod_index::PodIndex;
use crate::context::resize_metrics::RetryTrigger;
use crate::context::token::Tokens;
use crate::devices::DeviceManager;
use crate::devices::dra::DraManager;
use crate::devices::placements::Placements;
use crate::grpc_socket::GrpcSocket;
use crate::host::mount_keeper::MountKeeper;
use crate::images::Images;
use crate::mesh::ambient::Ambient;
use crate::network::NodeNetwork;
use crate::security::userns::UserNamespaces;
use crate::volumes::VolumeManager;
use k8s_openapi::api::core::v1::Node;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify, Semaphore, watch};
use trireme_client::Client;
use trireme_container::Runtime;
pub use worker::pod_failure_end;

/// State shared by the dispatcher and the pod workers.
pub(crate) struct WorkerContext {
    /// The node's name.
    pub name: String,
    pub client: Client,
    pub events: EventRecorder,
    pub node: watch::Receiver<Option<Arc<Node>>>,
    pub pods: Arc<PodIndex>,
    /// Held while node resources are allocated to a pod, by admission or by a resize.
    pub allocation_lock: Mutex<()>,
    /// Signalled when a pod requests a resize or releases resources. The value is the latest cause.
    pub allocation_changed: watch::Sender<RetryTrigger>,
}

impl WorkerContext {
    pub fn new(
        name: String,
        client: Client,
        events: EventRecorder,
        node: watch::Receiver<Option<Arc<Node>>>,
        pods: Arc<PodIndex>,
    ) -> Arc<WorkerContext> {
        Arc::new(WorkerContext {
            name,
            client,
            events,
            node,
            pods,
            allocation_lock: Mutex::default(),
            allocation_changed: watch::Sender::new(RetryTrigger::Periodic),
        })
    }
}

/// The subsystems of this machine that pods use.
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
    pub mounts: MountKeeper,
    /// Limits the number of concurrent container starts.
    pub starts: Semaphore,
    /// Signalled when a pod with the fault of a chaos experiment changes.
    pub has_faults: Notify,
    pub cri_socket: GrpcSocket,
}

impl PodManager {
    pub fn placements(&self) -> &Placements {
        &self.device_manager.devices.placements
    }

    /// Moves the running containers to the current shared CPU pool. The repair of the host retries after an error.
    pub async fn update_cpusets(self: &Arc<Self>) {
        if !self.context.config.allocator.settings().has_static_cpus {
            return;
        }
        let manager = self.clone();
        let update = move || manager.placements().update_cpusets(&manager.runtime);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(update).await {
            tracing::warn!(%error, "failed to move a container to the shared CPU pool");
        }
    }
}
