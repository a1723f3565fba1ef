//! Health checks: the one verdict on a server that `/readyz`, `trireme status`, the dashboard and the metrics report.
//!
//! A server is *healthy* if all checks pass. It is *ready*, which means that load balancers may send it requests, if
//! every failure is only [`Degraded`](verdict::Severity::Degraded).

pub mod monitor;
mod samples;
pub mod verdict;
