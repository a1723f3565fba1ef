//! Capacity: the store quota, full disks, and the tasks that limit and reclaim the disk space of this replica.
//!
//! This part measures and frees space. [`admission`](crate::writes::admission) decides which writes to reject.

pub mod full_disks;
pub mod log_limit;
pub mod quota;
pub mod reclaim;
mod tuning;
