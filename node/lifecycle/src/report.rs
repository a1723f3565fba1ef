//! The reports that the node agent sends to a pod's lifecycle state machine. A report is either the result of an
//! action, or another event that changes the pod's state.

use crate::action::{HookKind, ProbeKind};
use crate::resize::Resized;
use crate::runtime::{Allocation, DeviceHealth, Outcome, ResizeRejection};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::LinuxContainerUser;

/// The way in which a container start failed.
#[derive(Clone, Debug, PartialEq)]
pub enum StartFailure {
    /// The container's configuration cannot be resolved (`CreateContainerConfigError`).
    Config(String),
    /// The container could not be created (`CreateContainerError`).
    Create(String),
    /// The container was created, but its process could not be started (`RunContainerError`, exit code 128).
    Run {
        /// The runtime's container ID.
        id: String,
        /// The runtime's error message.
        message: String,
    },
}

/// The result of ensuring that an image is present.
#[derive(Clone, Debug, PartialEq)]
pub enum ImageOutcome {
    /// An image pull has started. A second `ImageOutcome` follows when the pull succeeds or fails.
    Pulling,
    /// The image was already present.
    Present {
        /// The resolved image reference.
        reference: String,
        /// The image ID, as shown in `imageID`.
        id: String,
    },
    /// The image was pulled.
    Pulled {
        /// The resolved image reference.
        reference: String,
        /// The image ID, as shown in `imageID`.
        id: String,
        /// How long the pull took, formatted like a Go `time.Duration`. It appears in the pod's `Pulled` event.
        took: String,
        /// The image size in bytes.
        size_bytes: u64,
    },
    /// The image is not on the node and could not be pulled.
    Failed {
        /// The waiting reason: `ErrImagePull`, `ErrImageNeverPull` or `InvalidImageName`.
        reason: String,
        /// The error message, usually from the registry.
        message: String,
    },
}

/// The result of one probe run.
#[derive(Clone, Debug, PartialEq)]
pub enum ProbeOutcome {
    /// The probe passed.
    Success,
    /// The probe passed with a warning.
    Warning(String),
    /// The probe failed with this output.
    Failure(String),
    /// The probe could not be run. It counts as neither success nor failure.
    Unknown(String),
}

/// An input to a pod's lifecycle state machine: the result of an action that the node agent ran, or another event that
/// affects the pod.
#[derive(Clone, Debug, PartialEq)]
pub enum Report {
    /// The devices that the pod requests were allocated. The value is the health of each allocated device.
    DevicesAllocated(DeviceHealth),
    /// Device allocation failed. Contains the cause.
    DeviceAllocationFailed(String),
    /// The CPU, memory or topology manager has rejected the pod.
    PlacementFailed(crate::numa::PlacementError),
    /// The health of the pod's devices changed.
    DeviceHealth(DeviceHealth),
    /// Every volume is ready.
    VolumesReady,
    /// One or more volumes could not be set up. Contains one message for each.
    VolumesFailed(Vec<String>),
    /// Dynamic Resource Allocation (DRA) drivers failed to prepare the pod's ResourceClaims. The preparation is retried
    /// together with the pod's volume setup.
    ClaimsFailed(String),
    /// The volumes are no longer mounted, because the node rebooted.
    VolumesLost,
    /// All volumes were removed.
    VolumesRemoved,
    /// The pod sandbox was created.
    SandboxReady {
        /// The pod's primary IP address.
        ip: String,
        /// On a dual-stack cluster, the pod's address in the secondary IP family. Otherwise `None`.
        second_ip: Option<String>,
    },
    /// The pod sandbox could not be created.
    SandboxFailed(String),
    /// The pod sandbox was removed.
    SandboxRemoved,
    /// The pod sandbox disappeared, for example because the machine rebooted.
    SandboxLost,
    /// The progress or result of an `EnsureImage` action, which pulls a container's image if necessary.
    Image {
        /// The container name.
        container: String,
        /// The image reference from the pod spec.
        image: String,
        /// Indicates whether the image is being pulled, was already present, was pulled or is unavailable.
        outcome: ImageOutcome,
    },
    /// Reports the user and groups that were resolved for a container that is starting.
    RunsAs {
        /// The container name.
        container: String,
        /// The UID, GID and supplementary groups.
        user: LinuxContainerUser,
    },
    /// A container's process is running.
    Started {
        /// The container name.
        container: String,
        /// Identifies the run of the container that started. The first run is attempt 0.
        attempt: u32,
        /// The runtime's container ID.
        id: String,
        /// The start time.
        at: Timestamp,
    },
    /// A container failed to start.
    StartFailed {
        /// The container name.
        container: String,
        /// Identifies the run of the container that failed to start. The first run is attempt 0.
        attempt: u32,
        /// The step at which the container start failed, with the error message.
        failure: StartFailure,
    },
    /// A container's process exited.
    Exited {
        /// The container name.
        container: String,
        /// Identifies the run of the container that exited. The first run is attempt 0.
        attempt: u32,
        /// The exit code, or 128 plus the signal number if a signal terminated the process.
        exit_code: i32,
        /// The signal that terminated the process, if any.
        signal: Option<i32>,
        /// True if the OOM killer terminated the process.
        oom_killed: bool,
        /// The termination message.
        message: String,
        /// The exit time.
        at: Timestamp,
    },
    /// A lifecycle hook finished.
    HookDone {
        /// The container name.
        container: String,
        /// Identifies the run of the container in which the hook ran. The first run is attempt 0.
        attempt: u32,
        /// The kind of hook.
        kind: HookKind,
        /// The error, if the hook failed.
        error: Option<String>,
    },
    /// A probe run finished.
    Probe {
        /// The container name.
        container: String,
        /// Identifies the run of the container that was probed. The first run is attempt 0.
        attempt: u32,
        /// The kind of probe.
        kind: ProbeKind,
        /// The probe's result.
        outcome: ProbeOutcome,
    },
    /// The node decided whether to admit, defer or reject an in-place resize of the pod.
    ResizeEvaluated {
        /// The requested resources.
        requested: Box<Allocation>,
        /// The `metadata.generation` of the Pod whose spec requested the resize.
        generation: Option<i64>,
        /// The reason for rejecting or deferring the resize, or `None` if it was admitted.
        rejection: Option<ResizeRejection>,
    },
    /// A `Resize` action finished. It applied some or all of the pod's newly allocated resources to the cgroups of the
    /// pod and its containers.
    Resized(Box<Resized>),
    /// Requests an immediate retry of a container start or volume setup that failed because a dependency was missing.
    /// It is sent when the dependency may have become available, for example when a missing ConfigMap was created.
    TryAgain,
    /// The node evicts the pod immediately, for node pressure or for exceeding a storage limit.
    Evicted(Outcome),
    /// The named volume cannot be attached, because the node has reached its attachment limit. The pod fails.
    AttachLimitExceeded(String),
    /// The Pod object was deleted, by the agent or by another client.
    Deleted,
    /// Deleting the Pod object failed.
    DeleteFailed,
}

impl StartFailure {
    /// Returns a [`StartFailure::Config`] with the message of `error`.
    pub fn config(error: impl std::fmt::Display) -> Self {
        StartFailure::Config(error.to_string())
    }

    /// Returns a [`StartFailure::Create`] with the message of `error`.
    pub fn create(error: impl std::fmt::Display) -> Self {
        StartFailure::Create(error.to_string())
    }
}
