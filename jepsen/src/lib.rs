//! Jepsen-style fault injection tests: clients run workloads over REST while machines fail, and the recorded histories
//! are checked for consistency.
//!
//! These tests complement the deterministic simulator. They explore fewer executions per hour, but they exercise the
//! shipped binary on real kernel networking and disks. The tests and the simulator use the same consistency checkers.
//!
//! The target is a local cluster started by `trireme up`, or any other cluster given by its addresses and a kubeconfig.
//! A run prints one verdict per line. It also saves each history as JSON and EDN, and writes an HTML timeline.
//!
//! - [`workload`]: client workloads and their consistency checks. To use them from another crate, pass your servers and
//!   workloads to [`round::run`] and inject your own faults in its callback
//! - [`fault`]: injecting and healing faults
//! - [`round`]: runs all workloads under one fault, or under a combination of faults
//! - [`api`], [`history`]: a client that tracks indeterminate outcomes, and the history that it records
//! - [`page`]: HTML reports
//!
//! Every fault is healed and every process is stopped, even after an error or an interrupt. A checker that cannot reach
//! a verdict reports "unknown". Runs are not reproducible: the seed determines the faults and client choices, but not
//! process timing. Use the simulator for deterministic replay.

pub mod api;
mod authentication;
mod claims;
pub mod cluster;
pub mod fault;
pub mod history;
mod intact;
mod invariants;
pub mod page;
pub mod round;
pub mod workload;
