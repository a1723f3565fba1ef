//! API Priority and Fairness (KEP-1040) as a pure state machine without a clock: decides which request a server
//! executes next.
//!
//! **Input:** the active FlowSchemas and priority levels ([`Configuration`]), and timestamped request arrivals
//! ([`Dispatcher::arrive`]) and completions ([`Dispatcher::finish`]). **Output:** whether a request executes, is queued
//! or is rejected, and which requests start when another request finishes.
//!
//! A FlowSchema assigns a request to a priority level and to a flow. Each level gets a share of the server's seats
//! (units of concurrency), and other levels may borrow its unused lendable seats. Within a level, shuffle sharding
//! assigns each flow a small subset of the queues. Two flows are unlikely to get the same subset, so a flow that fills
//! its own queues rarely blocks another flow.
//!
//! Invariants:
//! - While a level has queued requests, all seats that it may use are occupied.
//! - The queue that has used the fewest seat-seconds is served first. A queue therefore waits for at most one request
//!   from each other queue with equal or lower usage.
//! - A level that uses fewer than its nominal seats is served before a level that has borrowed seats.
//! - A request's seats are always released when it finishes, whenever that happens.
//!
//! The caller is responsible for blocking queued requests and for reading the configuration objects.

#![forbid(unsafe_code)]

mod dispatcher;
mod level;
mod metrics;
mod rules;
mod shuffle_sharding;

pub use dispatcher::{Admission, Arrival, Classification, Configuration, Dispatcher, Ticket};
pub use level::{LevelSpec, LimitResponse, Shares};
pub use metrics::{
    DURATION_BOUNDS, FlowReport, Histogram, LevelReport, RejectReason, WIDTH_BOUNDS,
};
pub use rules::{Distinguisher, PathRule, Request, ResourceRule, Rule, Schema, Subject, Target};
