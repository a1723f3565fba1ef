//! The runtime state of a pod on this node. The agent checkpoints it, so that a restarted agent can resume.

use crate::backoff::BackOff;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, LinuxContainerUser, Pod, PodCondition, ResourceRequirements,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A failed step in running a pod, such as an image pull, volume setup, sandbox creation or an in-place resize. The
/// step will be retried.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// The reason shown in the status, for example `ErrImagePull`.
    pub reason: String,
    /// The error message.
    pub message: String,
    /// The time of the failure.
    pub at: Timestamp,
    /// The number of consecutive failures, starting at 1.
    pub failures: u32,
}

/// The waiting reason for a container whose configuration cannot be resolved.
pub(crate) const CONFIG_ERROR: &str = "CreateContainerConfigError";
/// The waiting reason for a container whose process could not be started.
pub(crate) const RUN_ERROR: &str = "RunContainerError";

/// Device health by container name, resource name and device ID.
pub type DeviceHealth = BTreeMap<String, BTreeMap<String, BTreeMap<String, Health>>>;

/// The health of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// The plugin reports the device as healthy.
    Healthy,
    /// The plugin reports a state other than healthy, or has stopped listing the device.
    Unhealthy,
    /// The plugin is disconnected.
    Unknown,
}

impl Health {
    /// Returns the name used in the pod status.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Health::Healthy => "Healthy",
            Health::Unhealthy => "Unhealthy",
            Health::Unknown => "Unknown",
        }
    }
}

/// The state of a pod's device allocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceState {
    /// Allocation has not started.
    #[default]
    Absent,
    /// The agent has started to allocate the pod's devices and has not reported the result yet.
    Asked,
    /// The devices are allocated.
    Given,
    /// It is unknown whether the devices are allocated. They may have been allocated before a reboot or an agent
    /// restart.
    Doubtful,
}

/// The combined state of a pod's volumes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum VolumeState {
    /// No volume is set up.
    #[default]
    Absent,
    /// The volumes are being set up.
    Preparing,
    /// The volumes are ready to be mounted into containers.
    Ready,
    /// Setup failed and will be retried.
    Failed(Failure),
    /// The volumes are being removed.
    Removing,
}

/// The state of the pod sandbox: the namespaces that the pod's containers share.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum SandboxState {
    /// No sandbox exists.
    #[default]
    Absent,
    /// The sandbox is being created.
    Creating,
    /// The sandbox exists.
    Ready {
        /// The pod's primary IP address.
        ip: String,
    },
    /// Creation failed and will be retried.
    Failed(Failure),
    /// The sandbox is being removed.
    Removing,
}

/// The state of the image for a container's next start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum ImageState {
    /// The image has not been checked yet.
    #[default]
    Unknown,
    /// The image is being looked up or pulled.
    Pulling {
        /// The number of consecutive pulls of this image that failed before the current pull.
        failures: u32,
    },
    /// The image is present.
    Ready {
        /// The resolved reference, for example `docker.io/library/nginx:latest`.
        reference: String,
        /// The digest or `repository@digest`, as shown in `imageID`.
        id: String,
    },
    /// The pull failed and will be retried.
    Failed(Failure),
}

/// Records how one run (attempt) of a container exited.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Exit {
    /// The attempt number, starting at 0.
    pub attempt: u32,
    /// The runtime's container ID.
    pub id: String,
    /// The exit code, or 128 plus the signal number if a signal terminated the process.
    pub exit_code: i32,
    /// The signal that terminated the process, if any.
    pub signal: Option<i32>,
    /// The reason, such as `Completed`, `Error`, `OOMKilled` or `StartError`.
    pub reason: String,
    /// The container's termination message. If the container's process never started, this is the start error.
    pub message: String,
    /// The start time.
    pub started_at: Option<Timestamp>,
    /// The exit time.
    pub finished_at: Timestamp,
    /// The value of `PodRuntime::sandbox_attempt` when the container ran. It shows whether the container ran in the
    /// pod's current sandbox or in an earlier one.
    pub sandbox: u32,
}

/// The state of one probe of a running container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ProbeTrack {
    /// The time of the next run, or `None` before the first.
    pub next_at: Option<Timestamp>,
    /// True while the probe is running.
    pub in_flight: bool,
    /// The number of consecutive successes.
    pub successes: u32,
    /// The number of consecutive failures.
    pub failures: u32,
    /// True if the probe currently counts as passing. It becomes true when the probe reaches its `successThreshold`,
    /// and false when it reaches its `failureThreshold`.
    pub passing: bool,
}

/// The probe states of a running container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Probes {
    /// The startup probe. The other probes wait until it passes.
    pub startup: ProbeTrack,
    /// The liveness probe. Its failure restarts the container.
    pub liveness: ProbeTrack,
    /// The readiness probe. It determines whether Services send traffic to the pod.
    pub readiness: ProbeTrack,
}

/// The reason for stopping a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopReason {
    /// The pod is terminating.
    PodEnds,
    /// The liveness probe reached its failure threshold.
    Liveness,
    /// The startup probe reached its failure threshold.
    Startup,
    /// The postStart hook failed.
    PostStart,
    /// The pod sandbox was lost.
    SandboxLost,
    /// The image in the pod spec differs from the image that the container is running.
    ImageChanged,
    /// A resize requires a container restart.
    Resized,
    /// Another container of the pod exited and matched a restart rule with the `RestartAllContainers` action.
    AllRestart,
}

/// The progress of stopping a container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StopStage {
    /// The container is marked as stopping, but its preStop hook has not started and no signal has been sent.
    Begun,
    /// The preStop hook is running.
    Hook,
    /// The preStop hook has finished or was skipped, and no signal has been sent yet.
    HookDone,
    /// The stop signal was sent.
    Signalled {
        /// The end of the grace period. If the container is still running at this time, it is sent `SIGKILL`.
        kill_at: Timestamp,
    },
    /// `SIGKILL` was sent. It is resent if the container still exists.
    Killed {
        /// The time at which `SIGKILL` was sent.
        at: Timestamp,
    },
}

/// The state of a container that is being stopped.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stopping {
    /// The reason for stopping.
    pub reason: StopReason,
    /// The time at which the stop began.
    pub since: Timestamp,
    /// Grace period in seconds, counted from `since`.
    pub grace_s: u64,
    /// The progress of the stop.
    pub stage: StopStage,
}

/// Indicates whether a container of the pod is currently starting, running or neither, with the details of its current
/// run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Instance {
    /// The container is not starting or running.
    #[default]
    None,
    /// The container is being created and started.
    Starting {
        /// The attempt number, starting at 0.
        attempt: u32,
    },
    /// The container's process is running.
    Running {
        /// The attempt number, starting at 0.
        attempt: u32,
        /// The runtime's container ID.
        id: String,
        /// The time at which the process started.
        started_at: Timestamp,
        /// The value of `PodRuntime::sandbox_attempt` when this run started. It identifies the pod sandbox in which the
        /// container runs.
        sandbox: u32,
        /// State of the container's postStart hook. It is `None` if the container has no such hook or the hook has not
        /// started, `Some(false)` while the hook runs, and `Some(true)` after it has finished.
        post_start: Option<bool>,
        /// The state of the container's probes.
        probes: Probes,
        /// Set when the container is being stopped.
        stopping: Option<Stopping>,
    },
}

/// The runtime state of one container. Fields missing from an older agent's checkpoint get their defaults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerRuntime {
    /// The number of attempts to run the container so far, including attempts that ended with `StartError`. The restart
    /// count is this number minus one.
    pub attempts: u32,
    /// Tracks whether the image that the container needs for its next start is present, being pulled or failed to pull.
    pub image: ImageState,
    /// The container's `image` value in the pod spec at the time that the agent last started to look up or pull the
    /// image.
    pub asked_image: Option<String>,
    /// The user that the latest attempt runs as.
    pub user: Option<LinuxContainerUser>,
    /// The image that the container's latest run uses, as its resolved reference and its image ID.
    pub running_image: Option<(String, String)>,
    /// The container's `image` value in the pod spec at the time that its latest run started. It is used to detect a
    /// later image change.
    pub started_image: Option<String>,
    /// True if the container must restart immediately regardless of its restart policy, for example after an image
    /// change or a resize.
    pub replace: bool,
    /// The container's current run, if it is starting or running.
    pub instance: Instance,
    /// The cause of the latest failed start.
    pub start_failure: Option<Failure>,
    /// The most recent exit.
    pub last_exit: Option<Exit>,
    /// The exit before `last_exit`.
    pub previous_exit: Option<Exit>,
    /// The restart backoff state.
    pub back_off: Option<BackOff>,
    /// True if a `BackOff` event has already been emitted for the container's current restart delay, so that the event
    /// is not repeated.
    pub back_off_told: bool,
    /// True if the container has finished its postStart hook and passed its startup probe at least once since the
    /// current pod sandbox was created.
    pub was_started: bool,
    /// The resources from before a resize. Set while the node has allocated new resources but the container is still
    /// running with the old ones.
    pub still: Option<ResourceRequirements>,
    /// The pod-level resources from which the running container inherited its limits, or empty resources if there were
    /// none. Set together with `still`, except in an older agent's checkpoint. They differ from [`Resizing::whole`] if
    /// the container was restarted or resized during a resize that has not completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inherited_resources: Option<Box<ResourceRequirements>>,
}

impl ContainerRuntime {
    /// Returns true if the container is starting or running.
    pub fn alive(&self) -> bool {
        !matches!(self.instance, Instance::None)
    }

    /// Returns the container's restart count.
    pub fn restart_count(&self) -> u32 {
        self.attempts.saturating_sub(1)
    }
}

/// A terminal phase that the node agent has decided on for a pod, for example because it rejected or evicted the pod.
/// Includes the reason and message for the pod status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The phase: `Failed` or `Succeeded`.
    pub phase: String,
    /// The reason, for example `DeadlineExceeded` or `OutOfcpu`.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

/// The resources of a pod's containers and, if set, its pod-level resources.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Allocation {
    /// Pod-level resources, shared by all containers.
    pub whole: Option<ResourceRequirements>,
    /// Resources by container name.
    pub containers: BTreeMap<String, ResourceRequirements>,
}

impl Allocation {
    /// Returns the resources that the pod spec requests.
    pub fn of(pod: &Pod) -> Allocation {
        let Some(spec) = &pod.spec else {
            return Allocation::default();
        };
        let init = spec.init_containers.iter().flatten();
        let own = |container: &Container| {
            (
                container.name.clone(),
                container.resources.clone().unwrap_or_default(),
            )
        };
        Allocation {
            whole: spec.resources.clone(),
            containers: init.chain(&spec.containers).map(own).collect(),
        }
    }
}

/// The reason that a resize is rejected or deferred.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResizeRejection {
    /// The condition reason: `Deferred` or `Infeasible`.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

/// A resize request that has not been admitted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    /// The reason that the resize was not admitted.
    pub refusal: ResizeRejection,
    /// The pod generation that requested the resize.
    pub generation: Option<i64>,
    /// The time at which the node first deferred or rejected this resize request.
    pub since: Timestamp,
}

/// An admitted resize that is not fully applied yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Resizing {
    /// The pod generation that requested the resize.
    pub generation: Option<i64>,
    /// The pod-level resources that were last applied in full.
    pub whole: Option<ResourceRequirements>,
    /// True while the node agent is executing a `Resize` action, which writes the new resources to the cgroups.
    pub begun: bool,
    /// True once the pod cgroup's limits are large enough for the containers' new resources.
    pub widened: bool,
    /// The last failure to apply the resize, which is retried.
    pub failure: Option<Failure>,
}

/// The state of a terminating pod.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Termination {
    /// The time at which termination began on this node.
    pub since: Timestamp,
    /// Grace period in seconds, counted from `since`, after which all containers are killed.
    pub grace_s: u64,
}

/// The progress of the node agent's request to delete the Pod object from the API server after the pod has terminated.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum DeletionState {
    /// Deletion has not been requested.
    #[default]
    NotAsked,
    /// Deletion has been requested.
    Asked,
    /// The request failed at this time and will be retried.
    Failed(Timestamp),
}

/// The runtime state of one pod on this node. Fields missing from an older agent's checkpoint get their defaults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodRuntime {
    /// The node's address, for `hostIP`.
    pub host_ip: String,
    /// The node's address in the secondary IP family, if any.
    #[serde(rename = "host_ipv6")]
    pub second_host_ip: Option<String>,
    /// The time at which the node first saw the pod.
    pub start_time: Option<Timestamp>,
    /// True if the Pod object was deleted from the API server.
    pub gone: bool,
    /// The pod's final phase, if the agent has decided it.
    pub outcome: Option<Outcome>,
    /// The state of the pod's device allocation.
    pub devices: DeviceState,
    /// The last known health of the pod's devices.
    pub device_health: DeviceHealth,
    /// The state of the pod's volumes.
    pub volumes: VolumeState,
    /// The number of consecutive volume setup failures.
    pub failed_mounts: u32,
    /// The state of the pod sandbox.
    pub sandbox: SandboxState,
    /// The number of consecutive sandbox creation failures.
    pub failed_sandboxes: u32,
    /// A counter that identifies the current pod sandbox, starting at 1. It increases when a sandbox is created, and
    /// also when a `RestartAllContainers` rule restarts the pod.
    pub sandbox_attempt: u32,
    /// The pod's latest primary IP address. It is kept after the sandbox is removed.
    pub ip: Option<String>,
    /// The pod's address in the secondary IP family, if any.
    #[serde(rename = "ipv6")]
    pub second_ip: Option<String>,
    /// Init, app and ephemeral containers by name. The values are boxed to save memory: a `BTreeMap` always allocates
    /// space for eleven values at a time, but most pods have only one container.
    pub containers: BTreeMap<String, Box<ContainerRuntime>>,
    /// The cause of a `RestartAllContainers` restart. Set while all containers are being stopped for that restart.
    pub restarting: Option<String>,
    /// Set when the pod is terminating.
    pub termination: Option<Termination>,
    /// The state of deleting the Pod object.
    pub deletion: DeletionState,
    /// The most recently computed pod conditions. They are kept so that the next status can reuse their transition
    /// times.
    pub conditions: Vec<PodCondition>,
    /// The container and pod-level resources that the node has allocated to the pod. They differ from the pod spec
    /// while an in-place resize is pending. `None` means that the resources in the pod spec apply.
    pub allocated: Option<Allocation>,
    /// A resize request that the node has deferred or rejected.
    pub pending: Option<Pending>,
    /// An admitted resize that is not fully applied yet.
    pub resizing: Option<Resizing>,
}

impl PodRuntime {
    /// Creates the state for a pod that this node sees for the first time.
    pub fn new(host_ip: &str, now: Timestamp) -> Self {
        PodRuntime {
            host_ip: host_ip.to_owned(),
            start_time: Some(now),
            ..PodRuntime::default()
        }
    }

    /// Returns a container's state, or the default state if it has none yet.
    pub fn container(&self, name: &str) -> ContainerRuntime {
        let known = self.containers.get(name);
        known.map(|record| (**record).clone()).unwrap_or_default()
    }

    /// Returns true if any container is starting or running.
    pub fn any_alive(&self) -> bool {
        self.containers.values().any(|record| record.alive())
    }

    /// Saves the parts of a newly computed pod status that later evaluations of the pod need: the pod conditions, and
    /// which init containers and sidecars have started.
    pub fn record_status(&mut self, status: &k8s_openapi::api::core::v1::PodStatus) {
        if let Some(conditions) = &status.conditions {
            self.conditions.clone_from(conditions);
        }
        for status in status.init_container_statuses.iter().flatten() {
            if let Some(record) = self.containers.get_mut(&status.name)
                && matches!(record.instance, Instance::Running { sandbox, .. } if sandbox == self.sandbox_attempt)
            {
                record.was_started |= status.started == Some(true);
            }
        }
    }
}
