//! The scheduler and the built-in controllers, as pure functions.
//!
//! **Input:** a [`View`] of the cluster (typed objects and indexes, fed by watches, with its own `now`), a key to
//! reconcile, and a seed. **Output:** a [`Plan`] of [`Intent`]s, each with an action, its preconditions (UID and
//! resource version), a reason and an event to record. `trireme-server` executes the intents through the API, like any
//! other client.
//!
//! Invariants:
//! - The same view, key and seed produce the same plan: there is no clock or random source, and all maps are ordered.
//! - At a fixpoint, a plan has no intents, because statuses are compared before they are written.
//! - A write based on a stale view fails its precondition, so it causes a retry and never an incorrect state.
//! - The scheduler never overcommits a node, and accounts for all earlier bindings in the same plan.
//! - A rollout always stays within `maxSurge` and `maxUnavailable`.
//!
//! Watches, work queues, backoff, retries, event aggregation and waiting to observe completed writes are deliberately
//! left to the loop that drives this crate.

#![forbid(unsafe_code)]

pub mod control;
mod digest;
mod dra;
mod intent;
mod key;
mod labels;
pub mod planted;
mod pod;
pub mod scheduler;
mod storage;
pub mod view;

pub use control::{Configuration, Controller, controllers, metric_queries};
pub use intent::{
    Absent, Action, EventKind, EventRecord, Intent, Plan, Propagation, Regarding, Subresource,
};
pub use key::ObjectKey;
pub use view::{
    Change, MetricQuery, MetricResponse, Object, PartialObject, PodUsage, Transition, View,
    ViewError,
};
