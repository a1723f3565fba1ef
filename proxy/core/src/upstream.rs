//! Runtime state of upstream clusters: hosts, health, circuit breakers and statistics.

mod admission;
mod cluster;
mod host;
mod host_set;
mod live;
mod stats;

pub use admission::{
    Admission, ConnectionPermit, Lease, PendingPermit, PoolView, admit, attach, connect,
};
pub use cluster::ClusterState;
pub use host::{ActiveRequest, Host, HostTotals, OpenConnection};
pub use host_set::{HostSet, LocalityHosts, PriorityHosts};
pub use live::LiveConfig;
pub use stats::ClusterStats;
