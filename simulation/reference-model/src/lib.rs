//! Reference models against which the key-value state machine, the scheduler and the controllers are tested.
//!
//! - [`store`]: a naive key-value store that keeps a full copy of every revision. Given a list of commands, it provides
//!   the expected results.
//! - [`cluster`]: a simulated cluster that runs the real scheduler and controllers, driven by a random seed. Its API
//!   server follows Kubernetes' rules. Its watches can lag, drop events and repeat events. Its leader can crash after
//!   any write. It also simulates node agents. Tests inspect it after each step with [`cluster::invariants`].
//! - [`golden_script`]: runs text files that list user actions and a controller's expected writes.
//!
//! The crate is used by the tests of `server/state` and `server/controllers`, and by the simulator. No product code
//! depends on it.
//!
//! The models are pure: they use no clock, and no randomness other than the seed. They panic when a controller violates
//! its contract.

#![forbid(unsafe_code)]

pub mod cluster;
pub mod golden_script;
pub mod store;
