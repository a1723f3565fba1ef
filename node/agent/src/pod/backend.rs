//! The interface between the pod workers and the machine. `linux` implements it, and so does the simulator.

use crate::context::mailbox::{PodMessage, Sandboxed};
use futures_util::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use trireme_container::ContainerState;
use trireme_network::Addresses;
use trireme_node_lifecycle::{Action, Outcome, PodRuntime, Report, containers};

/// The containers of a pod that exist in the runtime, by name and attempt.
pub type ContainerStates = BTreeMap<(String, u32), ContainerState>;

/// A pod that the previous agent process left.
pub struct RecoveredPod {
    pub pod: Pod,
    pub runtime: PodRuntime,
    pub containers: ContainerStates,
}

/// The machine, as the dispatcher uses it.
pub trait NodeBackend: Send + Sync {
    fn addresses(&self) -> Addresses;

    /// Checks that this node allows the pod's sysctls and supports its AppArmor and SELinux settings.
    fn check_security(&self, pod: &Pod) -> Result<(), Outcome>;

    /// Returns the resources that Guaranteed pods get for themselves.
    fn exclusive_resources(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Returns the pods that have a readable checkpoint. Called once, before any pod is opened.
    fn recover(&mut self) -> Vec<RecoveredPod>;

    /// Removes the containers, sandboxes and networks of the pods that were not recovered.
    fn remove_orphans(&mut self) -> BoxFuture<'_, ()>;

    /// Removes the volumes of the pods that were neither recovered nor listed by the API server.
    fn remove_orphaned_volumes(&mut self) -> BoxFuture<'static, ()>;

    fn open(&mut self, pod: &Arc<Pod>) -> Box<dyn PodBackend>;
}

/// One pod's checkpoint, containers, sandbox and volumes. Dropping it leaves them all in place.
pub trait PodBackend: Send {
    fn save_pod(&mut self, pod: &Pod) -> io::Result<()>;

    fn save_runtime(&mut self, runtime: &PodRuntime) -> io::Result<()>;

    /// Starts an action, and later reports its result.
    fn execute(&mut self, state: &mut PodState, action: Action);

    /// Takes over the resources of a recovered pod. Returns false unless its sandbox is ready and intact.
    fn adopt<'a>(
        &'a mut self,
        state: &'a PodState,
        has_live_containers: bool,
    ) -> BoxFuture<'a, bool>;

    /// Returns the attempt with which a container that runs at most once has started in an earlier boot.
    fn start_in_earlier_boot(&self, _container: &str) -> Option<u32> {
        None
    }

    /// Waits for a start that the previous agent process began. Returns `None` if the container no longer exists.
    fn wait_for_start(
        &self,
        container: &str,
        attempt: u32,
    ) -> BoxFuture<'static, Option<ContainerState>>;

    fn wait_for_exit(
        &self,
        state: &PodState,
        container: &str,
        attempt: u32,
    ) -> BoxFuture<'static, Report>;

    /// Removes a container from the runtime. Its log is kept.
    fn remove_container(&mut self, container: &str, attempt: u32);

    fn notify(&mut self, state: &mut PodState, event: PodEvent<'_>);

    /// Called when no action is left to start, and before the Pod object is deleted. May add conditions to the status.
    /// Returns the time by which it must be called again.
    fn sync(&mut self, state: &mut PodState, status: &mut PodStatus) -> Option<Timestamp>;

    /// Returns false if the status of the latest [sync](PodBackend::sync) should not be written to the API server.
    fn reports_status(&self) -> bool {
        true
    }

    /// Releases the pod's remaining resources and removes its checkpoint.
    fn clean_up(&mut self) -> BoxFuture<'_, ()>;
}

/// A change that needs no decision by the worker.
pub enum PodEvent<'a> {
    Updated {
        previous: &'a Pod,
    },
    /// A referenced ConfigMap or Secret, or the allocated resources, changed.
    VolumeSourceChanged,
    VolumesRefreshed(Result<(), Vec<String>>),
    SandboxChanged(Option<Sandboxed>),
    /// The pod index has the pod's latest state.
    Published,
}

/// The part of a worker's state that its backend can use.
pub struct PodState {
    pub pod: Arc<Pod>,
    /// A copy of the pod in which the requested resources are replaced by the resources that the node has allocated.
    pub allocated_pod: Arc<Pod>,
    pub uid: String,
    pub runtime: PodRuntime,
    pub(crate) tasks: JoinSet<()>,
    pub(crate) sender: mpsc::Sender<PodMessage>,
}

impl PodState {
    /// Runs a task that ends with the worker, and passes its reports to the worker.
    pub fn spawn<R>(&mut self, task: impl Future<Output = R> + Send + 'static)
    where
        R: IntoIterator<Item = Report, IntoIter: Send> + Send,
    {
        let sender = self.sender.clone();
        self.tasks.spawn(async move {
            for report in task.await {
                // Sending fails only if the worker has exited.
                let _ = sender.send(PodMessage::report(report)).await;
            }
        });
    }

    /// Returns the spec of the named container.
    pub fn container(&self, name: &str) -> Option<Container> {
        containers(&self.allocated_pod)
            .into_iter()
            .map(|found| found.container)
            .find(|container| container.name == name)
    }
}

/// Returns an exit report for a container whose real exit was not observed.
pub(crate) fn lost(container: &str, attempt: u32, message: String) -> Report {
    Report::Exited {
        container: container.to_owned(),
        attempt,
        exit_code: 137,
        signal: None,
        oom_killed: false,
        message,
        at: trireme_client::now(),
    }
}

pub(crate) fn later(at: Timestamp, wait: SignedDuration) -> Timestamp {
    at.checked_add(wait).unwrap_or(Timestamp::MAX)
}
