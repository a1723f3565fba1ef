//! The actions that the agent executes for a pod, and the pod events that it records.

use crate::runtime::{Outcome, StopReason};
use k8s_openapi::api::core::v1::LifecycleHandler;
use serde::{Deserialize, Serialize};

/// The kind of a container probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ProbeKind {
    /// Checks whether the container has started.
    Startup,
    /// Checks whether the container must be restarted.
    Liveness,
    /// Checks whether the container can receive traffic.
    Readiness,
}

impl ProbeKind {
    /// Returns the name used in events: `Startup`, `Liveness` or `Readiness`.
    pub fn title(self) -> &'static str {
        match self {
            ProbeKind::Startup => "Startup",
            ProbeKind::Liveness => "Liveness",
            ProbeKind::Readiness => "Readiness",
        }
    }
}

/// The kind of a lifecycle hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HookKind {
    /// Runs after the container starts.
    PostStart,
    /// Runs before the container receives its stop signal.
    PreStop,
}

/// The type of a Kubernetes event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventType {
    /// An expected occurrence.
    Normal,
    /// A problem that may need attention.
    Warning,
}

/// An event about the pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    /// The event type.
    pub event_type: EventType,
    /// The event reason, for example `BackOff`.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
    /// Name of the container that the event concerns, if any.
    pub container: Option<String>,
}

impl EventRecord {
    /// Creates a `Normal` event.
    pub fn normal(reason: &str, message: String, container: Option<&str>) -> Self {
        EventRecord {
            event_type: EventType::Normal,
            reason: reason.to_owned(),
            message,
            container: container.map(str::to_owned),
        }
    }

    /// Creates a `Warning` event.
    pub fn warning(reason: &str, message: String, container: Option<&str>) -> Self {
        EventRecord {
            event_type: EventType::Warning,
            ..EventRecord::normal(reason, message, container)
        }
    }
}

/// An action that the node agent must start for a pod. The agent delivers the action's result, if it has one, to the
/// pod's state machine as a [`crate::Report`].
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Allocates the devices that the pod's containers request. The agent reports the result as
    /// `Report::DevicesAllocated` or `Report::DeviceAllocationFailed`.
    AllocateDevices,
    /// Releases the devices that are allocated to the pod. The agent reports no result for this action.
    ReleaseDevices,
    /// Prepares the pod's ResourceClaims and sets up all of its volumes. The agent reports the result as
    /// `Report::VolumesReady`, `Report::ClaimsFailed` or `Report::VolumesFailed`.
    PrepareVolumes,
    /// Creates the pod sandbox, which consists of the pod's shared namespaces and network. The agent reports the result
    /// as `Report::SandboxReady` or `Report::SandboxFailed`.
    CreateSandbox,
    /// Ensures that a container's image is on the node, pulling it according to the pull policy. The agent reports the
    /// result as `Report::Image`.
    EnsureImage {
        /// The container name.
        container: String,
        /// The image reference from the pod spec.
        image: String,
        /// The pull policy: `Always`, `IfNotPresent` or `Never`.
        policy: String,
    },
    /// Creates and starts a container. The agent reports the result as `Report::Started` or `Report::StartFailed`, and
    /// the container's later exit as `Report::Exited`.
    Start {
        /// The container name.
        container: String,
        /// Identifies this run of the container. It starts at 0 and increases with each restart. The agent may remove
        /// the logs of all runs except this one and the previous one.
        attempt: u32,
        /// The image reference from the pod spec.
        image: String,
        /// The image ID that `EnsureImage` returned.
        image_id: String,
    },
    /// Runs a container's postStart or preStop hook. The agent reports the result as `Report::HookDone`.
    Hook {
        /// The container name.
        container: String,
        /// Identifies the run of the container in which to execute the hook. The first run is attempt 0.
        attempt: u32,
        /// The kind of hook.
        kind: HookKind,
        /// The hook's handler from the pod spec.
        handler: Box<LifecycleHandler>,
        /// Timeout in seconds, or `None` for no limit.
        timeout_s: Option<u64>,
    },
    /// Runs one of a container's probes once. The agent reports the result as `Report::Probe`.
    Probe {
        /// The container name.
        container: String,
        /// Identifies the run of the container to probe. The first run is attempt 0.
        attempt: u32,
        /// The kind of probe.
        kind: ProbeKind,
    },
    /// Performs an in-place resize: applies the resources that the node allocated to the pod to its running containers
    /// and its cgroup. The agent reports the result as `Report::Resized`.
    Resize {
        /// The containers to resize without a restart. Each entry is a container name and the attempt number that
        /// identifies its current run.
        containers: Vec<(String, u32)>,
        /// True if, after this action, no container is still running with its old resources. The pod cgroup can then be
        /// set to its final limits.
        last: bool,
    },
    /// Marks a container as stopping in the pod's `PodRuntime` state, and has no other effect. The preStop hook and the
    /// signals that stop the container are planned later as separate actions.
    Stop {
        /// The container name.
        container: String,
        /// Identifies the run of the container to stop. The first run is attempt 0.
        attempt: u32,
        /// The reason for stopping.
        reason: StopReason,
        /// Grace period in seconds before the container is killed.
        grace_s: u64,
    },
    /// Sends a signal to the container's init process. There is no direct result, but `Exited` is reported when the
    /// container exits.
    Signal {
        /// The container name.
        container: String,
        /// Identifies the run of the container to signal. The first run is attempt 0.
        attempt: u32,
        /// The signal name: `SIGTERM`, or the stop signal of the pod spec or image. `SIGKILL` goes to all processes in
        /// the container.
        signal: String,
        /// The remaining grace period in seconds. If the container is still running after it, the container is sent
        /// `SIGKILL`.
        grace_s: u64,
    },
    /// Marks the pod as terminating, and optionally sets its final phase. This only changes the pod's runtime state.
    Terminate {
        /// Grace period in seconds before all containers are killed.
        grace_s: u64,
        /// The pod's final phase and reason, if already decided.
        outcome: Option<Outcome>,
    },
    /// Removes the pod sandbox and its network. The agent reports the result as `Report::SandboxRemoved`.
    RemoveSandbox,
    /// Releases the pod's ResourceClaims and removes all of its volumes. The agent reports the result as
    /// `Report::VolumesRemoved`.
    RemoveVolumes,
    /// Writes the pod's status to the API server, and then deletes the Pod object with a zero grace period and a UID
    /// precondition. The agent reports the result as `Report::Deleted` or `Report::DeleteFailed`.
    DeleteObject,
    /// Removes all of the pod's state from this node. This is the last action.
    CleanUp,
    /// Records a Kubernetes event for the pod. The agent reports no result for this action.
    Event(EventRecord),
    /// Records that all containers have stopped for `RestartAllContainers`, so that the pod starts again from its first
    /// init container. This only changes the pod's runtime state.
    RestartAll,
    /// Notes in the pod's `PodRuntime` state that the `BackOff` event for a container's current restart delay has been
    /// recorded, so that the event is not repeated. It has no other effect.
    BackOffReported {
        /// The container name.
        container: String,
    },
}

impl Action {
    /// Returns true if the action creates or acquires something for the pod.
    pub fn creates_resources(&self) -> bool {
        match self {
            Action::AllocateDevices
            | Action::PrepareVolumes
            | Action::CreateSandbox
            | Action::EnsureImage { .. }
            | Action::Start { .. } => true,
            Action::ReleaseDevices
            | Action::Hook { .. }
            | Action::Probe { .. }
            | Action::Resize { .. }
            | Action::Stop { .. }
            | Action::Signal { .. }
            | Action::Terminate { .. }
            | Action::RemoveSandbox
            | Action::RemoveVolumes
            | Action::DeleteObject
            | Action::RestartAll
            | Action::CleanUp
            | Action::Event(_)
            | Action::BackOffReported { .. } => false,
        }
    }
}
