//! Telemetry: Envoy statistics and Istio metrics under the names that those projects use, access logs, trace spans, and
//! reports to the control plane servers.

pub mod access_log;
pub mod istio;
pub mod prometheus;
pub mod reporting;
pub mod spans;
pub mod stats;
