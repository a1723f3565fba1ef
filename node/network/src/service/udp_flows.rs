//! Deletes the conntrack entries of UDP flows that disagree with the Service table. UDP has no connection teardown, so a
//! client that keeps its source port would otherwise keep its old destination for as long as it sends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::desired::{Frontend, Key, Value};
use super::{Protocol, ServiceRules, SyncReport};
use crate::conntrack::{self, Flow, Translation};
use crate::netlink::Netlink;
use crate::{Address, NetworkError, dns};

type Elements<A> = BTreeMap<Key<A>, Value<A>>;

impl<A: Address> ServiceRules<A> {
    /// Deletes the flows to a frontend that reach none of its endpoints, and the flows to removed frontends.
    pub(super) fn delete_stale_udp_flows(
        &self,
        elements: &Elements<A>,
        removed: &BTreeSet<Translation>,
        report: &mut SyncReport,
    ) {
        let deleted = node_port_addresses().and_then(|node_addresses| {
            conntrack::delete_stale_udp(|flow| match frontend(elements, &node_addresses, flow) {
                Some(frontend) => !reaches_endpoint(elements, frontend, flow),
                // A rebuild may replace a table of unknown content, such as that of the previous agent.
                None => {
                    self.has_lost_frontend(flow, removed)
                        || (report.rebuilt && self.is_forwarded_to_pod(flow))
                }
            })
        });
        match deleted {
            Ok(count) => report.flushed_flows = count,
            Err(error) => {
                tracing::warn!(%error, "failed to delete stale UDP conntrack entries; clients may keep sending to removed endpoints");
                report.flush_failed = Some(error.to_string());
            }
        }
    }

    /// Returns true if a flow without a frontend belongs to a removed one, and not to other software.
    fn has_lost_frontend(&self, flow: &Flow<A>, removed: &BTreeSet<Translation>) -> bool {
        if self.config.service_cidr.contains(flow.destination) {
            return !self.delegation.services;
        }
        flow.has_dnat() && flow.uses_any(removed)
    }

    /// Returns true if a flow is DNATed to a pod, and neither a CNI plugin nor another Service proxy can have done that.
    fn is_forwarded_to_pod(&self, flow: &Flow<A>) -> bool {
        if self.delegation.services || self.delegation.pod_network {
            return false;
        }
        let mut pod_cidrs = self
            .additional_cidrs
            .iter()
            .chain([&self.config.cluster_cidr]);
        flow.has_dnat() && pod_cidrs.any(|cidr| cidr.contains(flow.reply_source))
    }
}

/// Returns the addresses on which the table's `dispatch` chain serves node ports and host ports.
fn node_port_addresses() -> Result<BTreeSet<IpAddr>, NetworkError> {
    let mut addresses = Netlink::open()?.addresses()?;
    addresses.retain(|address| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => {
            !address.is_loopback()
                && !address.is_unicast_link_local()
                && *address != dns::SERVER_ADDRESS_IPV6
        }
    });
    Ok(addresses)
}

/// Returns the frontend that the table selects for a flow's destination.
fn frontend<A: Address>(
    elements: &Elements<A>,
    node_addresses: &BTreeSet<IpAddr>,
    flow: &Flow<A>,
) -> Option<Frontend<A>> {
    let [exact, node_port] = [Some(flow.destination), None].map(|address| Frontend {
        address,
        protocol: Protocol::Udp,
        port: flow.destination_port,
    });
    if elements.contains_key(&Key::Frontend(exact)) {
        return Some(exact);
    }

    let destination: IpAddr = flow.destination.into();
    let is_for_node = node_addresses.contains(&destination);
    if (is_for_node || destination.is_loopback()) && elements.contains_key(&Key::HostPort(exact)) {
        return Some(exact);
    }
    let is_loopback_port = destination.is_loopback()
        && elements.contains_key(&Key::Loopback(Protocol::Udp, flow.destination_port));
    ((is_for_node || is_loopback_port) && elements.contains_key(&Key::Frontend(node_port)))
        .then_some(node_port)
}

fn reaches_endpoint<A: Address>(
    elements: &Elements<A>,
    frontend: Frontend<A>,
    flow: &Flow<A>,
) -> bool {
    let reply_endpoint = Value::Endpoint(flow.reply_source, flow.reply_source_port);
    let indexed = elements.range(Key::Endpoint(frontend, 0)..=Key::Endpoint(frontend, u32::MAX));
    let marked =
        elements.range(Key::MarkedEndpoint(frontend, 0)..=Key::MarkedEndpoint(frontend, u32::MAX));
    indexed
        .chain(marked)
        .any(|(_, endpoint)| *endpoint == reply_endpoint)
}
