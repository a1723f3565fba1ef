//! The fixed names, addresses and ports of the proxy simulation's Services and hosts.

pub const NAMESPACE: &str = "shop";
pub const MAIN: &str = "main";
pub const SWITCH: &str = "switch";
pub const BLUE: &str = "blue";
pub const GREEN: &str = "green";
/// Short names of the Envoy clusters whose state the simulation samples from the proxies.
pub const CLUSTERS: [&str; 3] = [MAIN, BLUE, GREEN];
/// The port of the simulation's two Services (`main` and `switch`). The gateway listens on the same port.
pub const PORT: u16 = 80;
/// The original destination that a sidecar's clients connect to.
pub const SERVICE_ADDRESS: [u8; 4] = [10, 43, 0, 10];
/// Header that records which route version handled a request.
pub const VERSION_HEADER: &str = "x-configuration";
/// The ports on which an upstream serves HTTP/1.1 and HTTP/2.
pub const HTTP1_PORT: u16 = 8080;
pub const HTTP2_PORT: u16 = 8081;

/// Returns the host name of a proxy.
pub fn proxy_name(proxy: u64) -> String {
    format!("proxy-{proxy}")
}

/// Returns the host name of the upstream with this index.
pub fn upstream_name(upstream: usize) -> String {
    format!("upstream-{}", upstream + 1)
}

/// Returns the subset of the upstream with this index.
pub fn color_of(upstream: usize) -> &'static str {
    if upstream.is_multiple_of(2) {
        BLUE
    } else {
        GREEN
    }
}
