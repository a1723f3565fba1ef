//! What the proxy tells about its traffic: Envoy's statistics by Envoy's names, Istio's metrics by Istio's, access
//! logs, spans for collectors, and reports for the cluster's servers.

pub mod access_log;
pub mod istio;
pub mod prometheus;
pub mod reporting;
pub mod spans;
pub mod stats;
