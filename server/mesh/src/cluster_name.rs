//! The names of Envoy clusters, in Istio's format.

/// Cluster that forwards traffic for unknown destinations to its original destination address.
pub const PASSTHROUGH: &str = "PassthroughCluster";

/// Cluster without endpoints, which rejects all traffic.
pub const BLACK_HOLE: &str = "BlackHoleCluster";

/// Cluster that forwards inbound traffic to the application on its original destination port.
pub const INBOUND_PASSTHROUGH: &str = "InboundPassthroughCluster";

/// Returns an outbound cluster name: `outbound|PORT|SUBSET|HOST`.
pub fn outbound(port: u32, subset: &str, host: &str) -> String {
    format!("outbound|{port}|{subset}|{host}")
}

/// Returns an inbound cluster name: `inbound|PORT||`.
pub fn inbound(port: u32) -> String {
    format!("inbound|{port}||")
}

/// Parses an outbound cluster name into its port, subset and host.
pub fn parse_outbound(name: &str) -> Option<(u32, &str, &str)> {
    let mut parts = name.split('|');
    if parts.next()? != "outbound" {
        return None;
    }
    let parsed = (parts.next()?.parse().ok()?, parts.next()?, parts.next()?);
    parts.next().is_none().then_some(parsed)
}
