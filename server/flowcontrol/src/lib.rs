//! Whose request a server works on next: Kubernetes' priority and fairness as a value without a clock.
//!
//! **In:** the flow schemas and priority levels in force ([`Configuration`]), requests that come ([`Dispatcher::arrive`]) and
//! go ([`Dispatcher::leave`]), and the time of each. **Out:** whether a request begins, waits or is refused, and who begins
//! when another has gone.
//!
//! A flow schema says which priority level a request belongs to, and which requests are one flow. A level has seats by its
//! share of the server's; what it does not use others may borrow, but for what it never lends. Within a level a flow has a
//! few queues of many, drawn by its name, so that a flow that fills its queues shares all of them with hardly any other.
//!
//! Kept here:
//! - while anybody waits in a level, all the seats that it may have are taken;
//! - the queue that has used least goes first, in seats and time, so that none waits for more than a turn of each other one
//!   that has used no more;
//! - a level below its share comes before one that has borrowed;
//! - each seat comes back when its request goes, at whatever moment that is.
//!
//! Not here, on purpose: waiting, and the objects that the configuration comes from.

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
