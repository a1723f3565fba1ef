//! Allocates loopback addresses so that cases and concurrent test runs do not collide.

use std::net::{Ipv4Addr, SocketAddr};

/// Port of every listener under test. Each test case and proxy uses a different loopback address, so they can share the
/// port number.
const LISTENER_PORT: u16 = 8000;
/// Port of a test case's first upstream server. Its other upstream servers use the following port numbers.
const HOST_PORT: u16 = 9001;
/// A port on which nothing listens. Test cases use it as the address of an unreachable upstream.
const UNREACHABLE_PORT: u16 = 9900;

/// The xDS resource names and socket addresses that one parity test case uses with one of the two proxies. Envoy and
/// the Trireme proxy get the same upstream addresses, because consistent hashing depends on those addresses.
#[derive(Clone, Debug)]
pub struct CaseScope {
    /// Prefix of the names of all of the case's resources.
    pub name: String,
    /// The proxy under test: `envoy` or `trireme`.
    pub side: &'static str,
    pub listener: SocketAddr,
    pub hosts: Vec<SocketAddr>,
    pub unreachable: SocketAddr,
    /// Path of the proxy's access log.
    pub access_log: String,
}

/// Returns the second octet of the loopback addresses (in 127.0.0.0/8) that this test run uses. It is derived from the
/// process ID.
fn network() -> u8 {
    let pid = std::process::id() % 120;
    64 + u8::try_from(pid).unwrap_or(0)
}

fn address(block: u8, number: usize, port: u16) -> SocketAddr {
    let high = number / 250;
    let low = number % 250;
    let octet = |value: usize| u8::try_from(value).unwrap_or(u8::MAX);
    // The last octet is never 0 or 255.
    let ip = Ipv4Addr::new(127, network(), block + octet(high), octet(low) + 1);
    SocketAddr::from((ip, port))
}

/// Returns the loopback address of a service that all test cases of a run share, such as a proxy's admin endpoint.
pub fn service(number: usize, port: u16) -> SocketAddr {
    address(0, number, port)
}

/// Returns the address of the DNS server that a proxy uses.
pub fn name_server(side: &str) -> SocketAddr {
    service(usize::from(side != "envoy"), 53)
}

impl CaseScope {
    pub fn new(
        name: &str,
        number: usize,
        hosts: usize,
        side: &'static str,
        access_log: String,
    ) -> CaseScope {
        let block = if side == "envoy" { 10 } else { 20 };
        let ports = (HOST_PORT..).take(hosts);
        CaseScope {
            name: name.to_owned(),
            side,
            listener: address(block, number, LISTENER_PORT),
            hosts: ports.map(|port| address(30, number, port)).collect(),
            unreachable: address(30, number, UNREACHABLE_PORT),
            access_log,
        }
    }

    /// Returns the full xDS name of a test case's cluster. The short name `name` is prefixed with the name of the test
    /// case, so that cases do not collide.
    pub fn cluster(&self, name: &str) -> String {
        format!("{}_{name}", self.name)
    }
}
