//! Faults on real processes: clients work over REST while machines fail, and what they were told must be true.
//!
//! The simulator's younger sister: it finds less in an hour, but in the program that is shipped, on a kernel's network and
//! disks. Both judge by `check`.
//!
//! In: a cluster of this machine, started by `trireme up`, or the addresses and a kubeconfig of any other. Out: a verdict a
//! line, each history as JSON and as Jepsen's EDN, and a page with what happened when.
//!
//! - [`workload`]: what clients do, and what must be true of it. Others can use these from their own crate: give
//!   [`round::run`] your servers and the workloads, yours among them, and do your own faults meanwhile
//! - [`fault`]: what is done to machines, and how it is healed
//! - [`round`]: one fault under all workloads
//! - [`api`], [`history`]: a client that knows what it does not know, and what it writes down
//! - [`page`]: the histories to look at
//!
//! Invariants: whatever is begun is healed and ended, also after an error or an interruption; a checker that gives up says
//! "unknown". Deliberately absent: reproducing a run by its seed, which decides the faults and the clients' choices, but not
//! what processes make of them: that is what the simulator is for.

pub mod api;
mod authentication;
pub mod cluster;
pub mod fault;
pub mod history;
pub mod page;
pub mod round;
pub mod workload;
