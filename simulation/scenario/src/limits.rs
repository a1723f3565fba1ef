//! The size limits of a scenario. Unless a limit gives another reason, it keeps the memory of a run below a few GiB.

/// The simulated cluster CIDR has pod CIDRs for 256 nodes.
pub(crate) const MAX_NODES: u64 = 250;
pub(crate) const MAX_PODS: u64 = 2000;
pub(crate) const MAX_FAULTS: u64 = 1000;
pub(crate) const MAX_EXPECTATIONS: u64 = 1000;
pub(crate) const MAX_CALLS_PER_REQUEST: u64 = 1000;
pub(crate) const MAX_CALL_DEPTH: usize = 64;
/// The live load generator has a thread for each open request.
pub(crate) const MAX_OPEN_REQUESTS: f64 = 10_000.0;
/// The maximum number of requests per second of one load generator.
pub(crate) const MAX_RATE: f64 = 5000.0;
