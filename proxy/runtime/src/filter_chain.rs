//! Selects the filter chain of a listener for a new connection, as Envoy does. The match criteria, such as destination
//! port and SNI, are applied one after another. Each criterion keeps only the chains that match it most specifically. A
//! chain that has been eliminated is never reconsidered.

use std::net::SocketAddr;

use trireme_proxy_core::config::{Cidr, FilterChain, Listener, SourceType};

/// Connection properties that filter chain matching uses.
#[derive(Clone, Debug)]
pub struct Connection<'a> {
    /// Original destination address.
    pub destination: SocketAddr,
    /// Source address.
    pub source: SocketAddr,
    /// SNI sent by a TLS client.
    pub server_name: Option<&'a str>,
    /// True if the connection uses TLS.
    pub tls: bool,
    /// ALPN protocols offered by a TLS client, or the detected application protocol.
    pub protocols: &'a [String],
}

/// Keeps only the filter chains with the highest rank. A chain for which `rank` returns `None` does not match and is
/// removed.
fn narrow<R: Ord + Copy>(
    chains: Vec<&FilterChain>,
    rank: impl Fn(&FilterChain) -> Option<R>,
) -> Vec<&FilterChain> {
    let best = chains.iter().filter_map(|chain| rank(chain)).max();
    match best {
        Some(best) => chains
            .into_iter()
            .filter(|chain| rank(chain) == Some(best))
            .collect(),
        None => Vec::new(),
    }
}

/// Ranks a CIDR match: a longer prefix ranks higher, and an empty list (any address) ranks lowest.
fn prefix_rank(ranges: &[Cidr], address: std::net::IpAddr) -> Option<i32> {
    if ranges.is_empty() {
        return Some(-1);
    }
    ranges
        .iter()
        .filter(|range| range.contains(address))
        .map(|range| i32::from(range.prefix()))
        .max()
}

/// Ranks how specifically a filter chain's server name `patterns` match the client's SNI `name`. An exact name ranks
/// highest, followed by wildcards in order of suffix length. An empty `patterns` list matches any name and ranks
/// lowest. Returns `None` if nothing matches.
fn server_name_rank(patterns: &[std::sync::Arc<str>], name: Option<&str>) -> Option<usize> {
    if patterns.is_empty() {
        return Some(0);
    }
    let name = name?;
    patterns
        .iter()
        .filter_map(|pattern| match pattern.strip_prefix('*') {
            Some("") => Some(1),
            Some(suffix) => {
                (name.len() > suffix.len() && name.ends_with(suffix)).then_some(suffix.len() + 1)
            }
            None => (**pattern == *name).then_some(usize::MAX),
        })
        .max()
}

/// Returns the filter chain that matches the connection, or the default chain if none does.
#[must_use]
pub fn choose<'a>(listener: &'a Listener, connection: &Connection<'_>) -> Option<&'a FilterChain> {
    let candidates: Vec<&FilterChain> = listener.filter_chains.iter().collect();
    let candidates = narrow(candidates, |chain| match chain.matches.destination_port {
        None => Some(0),
        Some(port) => (port == connection.destination.port()).then_some(1),
    });
    let candidates = narrow(candidates, |chain| {
        prefix_rank(&chain.matches.prefix_ranges, connection.destination.ip())
    });
    let candidates = narrow(candidates, |chain| {
        server_name_rank(&chain.matches.server_names, connection.server_name)
    });
    let transport = if connection.tls { "tls" } else { "raw_buffer" };
    let candidates = narrow(candidates, |chain| {
        match &*chain.matches.transport_protocol {
            "" => Some(0),
            required => (required == transport).then_some(1),
        }
    });

    let candidates = narrow(candidates, |chain| {
        let required = &chain.matches.application_protocols;
        if required.is_empty() {
            return Some(0);
        }
        // Protocols earlier in the client's list rank higher.
        connection
            .protocols
            .iter()
            .position(|offered| required.iter().any(|required| **required == **offered))
            .map(|at| connection.protocols.len() - at)
    });

    let source = connection.source.ip();
    let candidates = narrow(candidates, |chain| {
        prefix_rank(&chain.matches.direct_source_prefix_ranges, source)
    });
    let local = source.is_loopback() || source == connection.destination.ip();
    let candidates = narrow(candidates, |chain| match chain.matches.source_type {
        SourceType::Any => Some(0),
        SourceType::SameIpOrLoopback => local.then_some(1),
        SourceType::External => (!local).then_some(1),
    });
    let candidates = narrow(candidates, |chain| {
        prefix_rank(&chain.matches.source_prefix_ranges, source)
    });
    let candidates = narrow(candidates, |chain| {
        let ports = &chain.matches.source_ports;
        if ports.is_empty() {
            Some(0)
        } else {
            ports.contains(&connection.source.port()).then_some(1)
        }
    });
    candidates
        .first()
        .copied()
        .or(listener.default_filter_chain.as_ref())
}
