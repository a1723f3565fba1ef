//! Chaos Mesh's `PodChaos`, `NetworkChaos`, `StressChaos` and `HTTPChaos`.
//!
//! **Inputs:** an experiment, its namespace and pods, and the time. **Outputs:** validation errors ([`Experiment`]),
//! and the controller's writes ([`reconcile`]). The controller puts a [`Fault`] into an annotation of each chosen pod.
//! The pod's node carries it out, and reports the result in a second annotation.
//!
//! **Invariants:** every fault has an end time. An experiment affects only pods of its own namespace, and only while
//! that namespace is enabled.
//!
//! Out of scope: I/O, and Chaos Mesh's other kinds.

#![forbid(unsafe_code)]

mod experiment;
mod fault;
mod field;
pub mod http;
mod network;
mod reconcile;
mod selector;
mod stress;

pub use experiment::Experiment;
pub use fault::{Action, FAULT_PREFIX, Fault, INJECTED, RESULT_PREFIX};
pub use network::{NetworkFault, split_peer};
pub use reconcile::{Inputs, Plan, Write, chosen_pods, reconcile};
pub use stress::{MemorySize, Stress};
use trireme_model::kinds::{self, Kind};
use trireme_model::{Value, meta};

/// The Namespace annotation that allows experiments, and its value.
pub const ENABLE_ANNOTATION: &str = "chaos-mesh.org/inject";
pub const ENABLED: &str = "enabled";
/// An experiment is paused while this annotation is `true`.
pub const PAUSE_ANNOTATION: &str = "experiment.chaos-mesh.org/pause";

pub fn experiment_kinds() -> [&'static Kind; 4] {
    [
        kinds::POD_CHAOS,
        kinds::NETWORK_CHAOS,
        kinds::STRESS_CHAOS,
        kinds::HTTP_CHAOS,
    ]
}

/// Returns true if experiments are allowed in this Namespace.
pub fn is_enabled(namespace: &Value) -> bool {
    meta::annotation(namespace, ENABLE_ANNOTATION) == Some(ENABLED)
}

#[cfg(test)]
mod tests;
