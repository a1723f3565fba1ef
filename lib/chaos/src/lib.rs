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
#![warn(missing_docs)]

mod annotations;
mod experiment;
mod fault;
mod field;
pub mod http;
mod network;
mod peers;
mod plan;
mod reconcile;
mod selector;
mod status;
mod stress;

pub use annotations::{
    ENABLE_ANNOTATION, ENABLED, FAULT_PREFIX, INJECTED, PAUSE_ANNOTATION, RESULT_PREFIX, is_enabled,
};
pub use experiment::{Experiment, experiment_kinds};
pub use fault::{Action, Fault};
pub use network::NetworkFault;
pub use peers::split_peer;
pub use plan::{Plan, Write};
pub use reconcile::{Inputs, reconcile};
pub use status::chosen_pods;
pub use stress::{MemorySize, Stress};

#[cfg(test)]
mod tests;
