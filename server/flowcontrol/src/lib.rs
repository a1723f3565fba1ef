//! API Priority and Fairness (KEP-1040) as a pure state machine without a clock: decides which request a server
//! executes next.
//!
//! **Input:** the active FlowSchemas and priority levels ([`Configuration`]), and timestamped request arrivals
//! ([`Dispatcher::arrive`]) and completions ([`Dispatcher::finish`]). **Output:** whether a request executes, is queued
//! or is rejected, and which requests start when another finishes.
//!
//! A FlowSchema assigns a request to a priority level and to a flow. Each level gets a share of the server's seats, and
//! other levels may borrow its unused lendable seats. Within a level, shuffle sharding gives each flow a few of many
//! queues, so a flow that fills its queues is unlikely to share all of them with any other flow.
//!
//! Invariants:
//! - While a level has queued requests, all seats that it may use are occupied.
//! - The queue that has used the fewest seat-seconds is served first, so a queue waits for at most one request from
//!   each other queue that has used no more.
//! - A level below its nominal seats is served before one that has borrowed.
//! - A request's seats are always released when it finishes, whenever that happens.
//!
//! Blocking queued requests and reading the configuration objects are deliberately left to the caller.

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
