//! Telemetry: Envoy statistics and Istio metrics under their upstream names, access logs, trace spans, and reports to
//! the cluster's servers.

pub mod access_log;
pub mod istio;
pub mod prometheus;
pub mod reporting;
pub mod spans;
pub mod stats;
