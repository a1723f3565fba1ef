//! Builder for the filter chains of a listener.

use std::collections::BTreeSet;

use crate::proto::{cidr, core, listener as pb, uint};

use super::{PLAIN_HTTP, http_inspector, tls_inspector};

/// A filter chain under construction: its match criteria and its filters.
#[derive(Debug, Clone, Default)]
pub struct Chain {
    pub name: String,
    pub server_names: Vec<String>,
    pub destinations: Vec<String>,
    pub destination_port: Option<u32>,
    /// True to match only connections that the HTTP inspector detects as plaintext HTTP.
    pub plain_http: bool,
    /// If set, matches only TLS connections that offer one of these ALPN protocols. An empty list matches all TLS
    /// connections.
    pub tls: Option<&'static [&'static str]>,
    pub filters: Vec<pb::Filter>,
    pub metadata: Option<core::Metadata>,
    pub transport_socket: Option<core::TransportSocket>,
}

impl Chain {
    pub fn is_match_all(&self) -> bool {
        (self.server_names.is_empty() || self.server_names.iter().any(|name| name == "*"))
            && self.destinations.is_empty()
            && self.destination_port.is_none()
            && !self.plain_http
            && self.tls.is_none()
    }

    /// Returns true if the two chains have the same match criteria. Envoy rejects a listener that contains two such
    /// chains.
    pub fn conflicts(&self, other: &Chain) -> bool {
        let sorted = |names: &[String]| {
            let mut names = names.to_vec();
            names.sort();
            names
        };
        self.plain_http == other.plain_http
            && self.tls == other.tls
            && self.destination_port == other.destination_port
            && sorted(&self.server_names) == sorted(&other.server_names)
            && sorted(&self.destinations) == sorted(&other.destinations)
    }

    pub fn build(mut self) -> pb::FilterChain {
        // Envoy takes a repeated entry for a second chain with the same match.
        for list in [&mut self.server_names, &mut self.destinations] {
            let mut seen = BTreeSet::new();
            list.retain(|entry| seen.insert(entry.clone()));
        }
        let all_names = self.server_names.iter().any(|name| name == "*");
        let has_match = !self.is_match_all();
        let matched = pb::FilterChainMatch {
            server_names: match all_names {
                true => Vec::new(),
                false => self.server_names,
            },
            prefix_ranges: self
                .destinations
                .iter()
                .filter_map(|destination| cidr(destination))
                .collect(),
            destination_port: self.destination_port.and_then(uint),
            application_protocols: match (self.plain_http, self.tls) {
                (true, _) => PLAIN_HTTP.map(str::to_owned).to_vec(),
                (false, offered) => offered
                    .iter()
                    .copied()
                    .flatten()
                    .map(|protocol| (*protocol).to_owned())
                    .collect(),
            },
            transport_protocol: match (self.plain_http, self.tls) {
                (true, _) => "raw_buffer".to_owned(),
                (false, Some(_)) => "tls".to_owned(),
                (false, None) => String::new(),
            },
            ..pb::FilterChainMatch::default()
        };
        pb::FilterChain {
            filter_chain_match: has_match.then_some(matched),
            filters: self.filters,
            metadata: self.metadata,
            transport_socket: self.transport_socket,
            name: self.name,
            ..pb::FilterChain::default()
        }
    }
}

/// Returns the listener filters (TLS inspector and HTTP inspector) that are needed to select among the filter chains.
pub fn listener_filters(chains: &[Chain]) -> Vec<pb::ListenerFilter> {
    let mut filters = Vec::new();
    let matches_on_tls = |chain: &Chain| !chain.server_names.is_empty() || chain.tls.is_some();
    if chains.iter().any(matches_on_tls) {
        filters.push(tls_inspector());
    }
    if chains.iter().any(|chain| chain.plain_http) {
        filters.push(http_inspector());
    }
    filters
}
