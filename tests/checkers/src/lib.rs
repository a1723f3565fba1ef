//! Whether what clients and servers saw can be true: histories and the properties they must have.
//!
//! In: recorded histories, from the simulator or from real processes. Out: a verdict, and for a
//! violation the shortest account of it. The simulator and the fault harness share these checks, so
//! that a property means the same in both.
//!
//! - [`history`]: operations of concurrent clients on registers, with outcomes that may be unknown
//! - [`linearizability`]: is there an order of them that explains every answer (Wing and Gong's
//!   search with Lowe's memory of visited states)
//! - [`watch`]: a watch delivers every change once, in order, also across resumptions; what is compacted is
//!   listed anew, and the watcher's view is the state
//! - [`listing`]: a list's pages are what there was at one revision, or say that they are not
//! - [`durability`]: no acknowledged write is lost
//! - [`consensus`]: one leader a term, equal states at equal indexes, an agreed level that never falls
//! - [`append`], [`counter`]: lists that are appended to and counters that are added to lose nothing and invent nothing
//! - [`fencing`]: a lease has one holder at a time, whose token keeps older ones out
//! - [`pod_lifetime`]: a pod runs once, and not after its end
//! - [`statefulset`]: a StatefulSet's pod never lives twice, counted on nodes; its pods go one by one
//! - [`job`]: Jobs count what ends once and stay within their limits; a CronJob's time has one Job
//! - [`daemonset`]: a DaemonSet has a pod on each node, and rolls within its bounds
//! - [`storage`]: a volume has one claim, and nobody gets another one's data
//! - [`dra`]: no device is given twice, nor more of a shared one than it has; a pod on a node has its devices there
//! - [`budget`]: evictions leave enough pods, and quotas are kept
//! - [`gang`]: pods that only come together do
//! - [`autoscaling`]: an autoscaler's sizes stay in their bounds and grow step by step
//! - [`traffic`]: what proxies do with requests, hosts and limits
//! - [`mtls`]: a strict mesh has nothing in the clear, no wrong identity, no certificate that has run out
//! - [`configuration`]: what clients of a configuration protocol hold, and by which version requests are served
//!
//! Invariants: pure and deterministic; every search has a named limit and says when it met it.
//! Deliberately absent: recording, and anything that knows how histories come to be.

#![forbid(unsafe_code)]

pub mod append;
pub mod autoscaling;
pub mod budget;
pub mod configuration;
pub mod consensus;
pub mod counter;
pub mod daemonset;
pub mod dra;
pub mod durability;
pub mod fencing;
pub mod gang;
pub mod history;
pub mod job;
pub mod linearizability;
pub mod listing;
pub mod mtls;
pub mod pod_lifetime;
pub mod statefulset;
pub mod storage;
pub mod traffic;
pub mod watch;
