//! The scheduler and the built-in controllers, as pure functions.
//!
//! **Input:** a [`View`] of the cluster, a key to reconcile, and a random seed. The view holds typed objects and
//! indexes, which watches keep up to date, and the current time. **Output:** a [`Plan`] of [`Intent`]s, each with an
//! action, its preconditions (UID and resource version), a reason and an event to record. `trireme-daemon` executes the
//! intents through the API, like any other client.
//!
//! Invariants:
//! - The same view, key and seed produce the same plan: the crate reads no clock or random source, and all maps are
//!   ordered.
//! - Once the cluster is in the desired state, a plan has no intents, because a status is written only if it differs
//!   from the stored status.
//! - A write based on a stale view fails its precondition, so it causes a retry and never an incorrect state.
//! - The scheduler never overcommits a node, and accounts for all earlier bindings in the same plan.
//! - A rollout always stays within `maxSurge` and `maxUnavailable`.
//!
//! The loop that drives this crate is responsible for watches, work queues, backoff, retries, event aggregation, and
//! waiting until the view reflects completed writes.

#![forbid(unsafe_code)]

pub mod control;
mod digest;
mod dra;
mod encoding;
mod image;
mod labels;
mod local_path;
mod node;
mod node_affinity;
pub mod planted;
mod pod;
mod pod_group;
mod references;
pub mod scheduler;
mod storage;
mod stored_time;
mod toleration;
pub mod view;

pub use control::{Configuration, Controller, controllers, metric_queries};
pub use digest::mix;
pub use pod::Pod;
pub use trireme_reconcile::{
    Absent, Action, Change, EventKind, EventRecord, Intent, ObjectKey, Plan, Propagation,
    Regarding, Subresource,
};
pub use view::{
    MetricQuery, MetricResponse, Object, PartialObject, PodUsage, Transition, View, ViewError,
};
