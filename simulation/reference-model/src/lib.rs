//! Reference models against which the state machine, the scheduler and the controllers are tested.
//!
//! - [`store`]: a naive state machine that keeps a full copy of every revision.
//! - [`cluster`]: a model cluster around the real scheduler and controllers. It has four parts: an API with Kubernetes'
//!   rules; watches that can lag, drop events and repeat events; an executor that can crash after any write; and node
//!   agents.
//! - [`scenario`]: golden text files with a controller's expected writes.
//!
//! The input is a list of commands or a seed. The output is the expected replies, or a cluster to inspect after each
//! step with [`cluster::invariants`]. The crate is shared by the tests of `server/state` and `server/controllers` and
//! by the simulator.
//!
//! The models are pure: they use no clock and no randomness other than the seed. They panic when a controller violates
//! its contract. No product code depends on this crate.

#![forbid(unsafe_code)]

pub mod cluster;
pub mod scenario;
pub mod store;
