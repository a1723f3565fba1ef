//! Pod lifecycle logic: a pure state machine that reproduces the kubelet's behaviour for one pod.
//!
//! **Inputs:** the Pod object, a [`PodRuntime`] (the state of its volumes, sandbox, images, containers and probes) and
//! the current time. **Output:** a [`PodPlan`] with the actions to start, the status to report and the next wake-up
//! time. [`PodRuntime::begin`] records a started action, and [`PodRuntime::observe`] applies a [`Report`] of what
//! happened. The agent (`trireme-agent`) is the only caller, with one task per pod.
//!
//! **Invariants**
//! - A container never has two live instances. A new one starts only when none is starting, running or stopping.
//! - Restarts use the kubelet's backoff: immediately, then 10 s doubling to 5 min, reset after 10 min without a crash
//!   ([`backoff`]).
//! - Nothing starts for a pod that is being deleted, is in a terminal phase or has lost its API object.
//! - The API object is deleted only after all containers have exited.
//! - A pod's allocated resources change only when the node admits a resize, regardless of its spec.
//! - The same state and time always give the same plan, and actions that were started are not planned again.
//!
//! The crate also contains node-level policy: [`admit`], [`eviction`], and the election of the node that announces a
//! load balancer IP ([`l2_election`]). [`numa`] places containers on CPUs and NUMA nodes, and [`cni`] has the formats of
//! network plugins.
//!
//! Out of scope: I/O (mounts, namespaces, HTTP), other pods on the node (except in [`admit`]), and reading the clock.

#![forbid(unsafe_code)]

mod action;
pub mod admit;
mod adopt;
pub mod backoff;
pub mod cni;
mod conditions;
pub mod csi;
pub mod devices;
pub mod env_file;
pub mod eviction;
pub mod l2_election;
mod lost_progress;
pub mod lsm;
pub mod manifest;
pub mod numa;
mod observe;
mod phase;
mod plan;
mod plan_builder;
mod probes;
pub mod qos;
mod report;
pub mod resize;
mod resource_status;
pub mod resources;
mod restart;
mod runtime;
mod spec;
mod status;
mod stop;
pub mod sysctl;
mod termination;
mod time;
pub mod userns;

pub use action::{Action, EventRecord, EventType, HookKind, ProbeKind};
pub use lost_progress::runs_at_most_once;
pub use plan::{PodPlan, decide};
pub use report::{ImageOutcome, ProbeOutcome, Report, StartFailure};
pub use runtime::{
    ContainerRuntime, DeletionState, Exit, Failure, ImageState, Instance, Outcome, PodRuntime,
    ProbeTrack, Probes, SandboxState, StopReason, StopStage, Stopping, Termination, VolumeState,
};
pub use spec::{ContainerClass, SpecContainer, containers, field_path};

#[cfg(test)]
mod tests;
