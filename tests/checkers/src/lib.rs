//! Checkers that verify recorded histories against consistency and safety properties.
//!
//! The input is a history from the simulator or from real processes. The output is a verdict, with a minimal
//! description of any violation. The simulator and the Jepsen tests share these checkers, so a property means the same
//! in both.
//!
//! - [`history`]: operations of concurrent clients on registers, with outcomes that may be unknown.
//! - [`linearizability`]: an order of the operations explains every response (Wing and Gong's search with Lowe's
//!   memoization).
//! - [`watch`]: a watch delivers every change once and in order, including across resumptions. After a compaction the
//!   client relists, and its view matches the state.
//! - [`listing`]: the pages of a list are consistent at one revision, unless the continue token expired.
//! - [`durability`]: no acknowledged write is lost.
//! - [`consensus`]: at most one leader per term, equal state at equal indexes, and a cluster version that never
//!   decreases.
//! - [`append`], [`counter`]: list appends and counter increments are neither lost nor invented.
//! - [`fencing`]: a lease has one holder at a time, whose token fences off earlier holders.
//! - [`etcd`]: the transactions, watches, leases and locks of the etcd API.
//! - [`pod_lifetime`]: a pod never runs twice at once, or starts after its deletion.
//! - [`statefulset`]: at most one pod runs under each name, and pods are replaced one at a time.
//! - [`job`]: Jobs count each pod once and stay within their limits, and a CronJob creates one Job per scheduled time.
//! - [`daemonset`]: a DaemonSet has one pod per node, and rolls out within its bounds.
//! - [`storage`]: a volume is bound to one claim, and no claim sees another's data.
//! - [`dra`]: no device is overallocated, and a bound pod's devices are on its node.
//! - [`budget`]: evictions respect disruption budgets, and usage stays within quotas.
//! - [`gang`]: the pods of a gang are bound together or not at all.
//! - [`autoscaling`]: an autoscaler's replica count stays within its bounds and its scale-up rate.
//! - [`traffic`]: proxies handle requests, hosts and circuit breakers correctly.
//! - [`ejection`]: outlier detection ejects exactly the failing hosts, and returns them on time.
//! - [`circuit_breaker`]: a circuit breaker rejects at its limit, and only there.
//! - [`mtls`]: a STRICT mesh has no plaintext, wrong identities or expired certificates.
//! - [`configuration`]: xDS clients converge, and each request is served by one route version.
//!
//! All checkers are pure and deterministic. Every search has a named limit, and reports when it reaches it. Out of
//! scope: recording histories, and any knowledge of how they are produced.

#![forbid(unsafe_code)]

pub mod append;
pub mod autoscaling;
pub mod budget;
pub mod circuit_breaker;
pub mod configuration;
pub mod consensus;
pub mod counter;
pub mod daemonset;
pub mod dra;
pub mod durability;
pub mod ejection;
pub mod etcd;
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
