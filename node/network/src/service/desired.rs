//! Computes the desired nftables map elements from Service rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::table::{Chain, Clients, Lookup, Selection};
use super::{Affinity, Endpoint, Protocol, ServiceRule};
use crate::{Address, Cidr};

/// A Service frontend: a specific address and port. A frontend without an address is a node port, which is served on
/// all of the node's addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Frontend<A> {
    pub address: Option<A>,
    pub protocol: Protocol,
    pub port: u16,
}

impl<A: Address> Frontend<A> {
    /// Describes the frontend for a log message. `Display` writes the nftables syntax instead.
    fn describe(&self) -> String {
        let protocol = self.protocol.name();
        let port = self.port;
        match self.address {
            Some(address) => format!("{protocol} port {port} of {address}"),
            None => format!("{protocol} port {port} of the node"),
        }
    }
}

/// The key of an element in the nftables table that implements Services. The variant determines which of the table's
/// maps or sets holds the element.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key<A> {
    Frontend(Frontend<A>),
    /// A `hostPort` on a `hostIP`, which applies only while the node has that address.
    HostPort(Frontend<A>),
    /// The key for the Nth endpoint of a Service address and port (frontend). The map value is that endpoint's address
    /// and port.
    Endpoint(Frontend<A>, u32),
    /// The key for the Nth endpoint of a Service frontend that uses session affinity. The map value is a stable 32-bit
    /// identifier of that endpoint, called its affinity mark.
    AffinityMark(Frontend<A>, u32),
    /// The key for an endpoint of a Service frontend that uses session affinity, identified by its stable 32-bit
    /// affinity mark. The map value is that endpoint's address and port.
    MarkedEndpoint(Frontend<A>, u32),
    Hairpin(A),
    /// A node port that is also served on the loopback address.
    Loopback(Protocol, u16),
    /// An address that is used only by Services. Traffic to a port that no Service exposes on this address is rejected.
    ServiceOnly(A),
}

impl<A> Key<A> {
    pub fn map(&self) -> &'static str {
        let by =
            |front: &Frontend<A>, address: &'static str, port: &'static str| match front.address {
                Some(_) => address,
                None => port,
            };
        match self {
            Key::Frontend(front) => by(front, "services", "node_ports"),
            Key::HostPort(_) => "host_ports",
            Key::Endpoint(front, _) => by(front, "endpoints", "node_port_endpoints"),
            Key::AffinityMark(front, _) => by(front, "draws", "node_port_draws"),
            Key::MarkedEndpoint(front, _) => by(front, "marked", "node_port_marked"),
            Key::Hairpin(_) => "hairpin",
            Key::Loopback(..) => "loopback_ports",
            Key::ServiceOnly(_) => "sole",
        }
    }

    pub fn is_udp(&self) -> bool {
        match self {
            Key::Frontend(front)
            | Key::HostPort(front)
            | Key::Endpoint(front, _)
            | Key::AffinityMark(front, _)
            | Key::MarkedEndpoint(front, _) => front.protocol == Protocol::Udp,
            Key::Loopback(protocol, _) => *protocol == Protocol::Udp,
            Key::Hairpin(_) | Key::ServiceOnly(_) => false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value<A> {
    Goto(Chain),
    Endpoint(A, u16),
    Mark(u32),
    /// A set element, which has no value.
    Member,
}

impl<A> Value<A> {
    pub fn chain(&self) -> Option<Chain> {
        match self {
            Value::Goto(chain) => Some(*chain),
            _ => None,
        }
    }
}

/// A load balancer address and port restricted by `loadBalancerSourceRanges`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SourceFilter<A> {
    pub address: A,
    pub protocol: Protocol,
    pub port: u16,
    pub sources: Vec<Cidr<A>>,
}

#[derive(Debug)]
pub(super) struct Desired<A> {
    /// The Service rules from which the other fields are derived.
    pub rules: Vec<Arc<ServiceRule<A>>>,
    pub elements: BTreeMap<Key<A>, Value<A>>,
    pub source_filters: Vec<SourceFilter<A>>,
    pub conflicts: Vec<String>,
}

/// Describes how traffic to one Service address and port (frontend) is load-balanced: the candidate endpoints, how one
/// is selected, and which clients may use them.
#[derive(Clone, Copy)]
struct Choice<'a, A> {
    candidates: &'a [Endpoint<A>],
    selection: Selection,
    clients: Clients,
    /// The chain to use if there are no endpoints to select from.
    no_endpoints: Chain,
}

impl<A: Address> Desired<A> {
    /// Computes the desired nftables elements for a list of Service rules. If two rules claim the same address and
    /// port, the rule that has the address as its cluster IP or load balancer IP wins. Otherwise, or if that is true of
    /// both, the earlier rule wins. This precedence keeps a user from intercepting another Service's traffic by listing
    /// that Service's address in `externalIPs` (CVE-2020-8554).
    pub fn new(rules: Vec<Arc<ServiceRule<A>>>) -> Desired<A> {
        let mut desired = Desired {
            rules: Vec::new(),
            elements: BTreeMap::new(),
            source_filters: Vec::new(),
            conflicts: Vec::new(),
        };
        let allocated = rules.iter().flat_map(|rule| {
            let addresses = rule.cluster_ips.iter().chain(&rule.restricted_ips);
            addresses.map(|address| (*address, rule.protocol, rule.port))
        });
        let allocated: BTreeSet<_> = allocated.collect();
        for rule in &rules {
            desired.add(rule, &allocated);
        }
        // Insertions in key order leave the nodes of a B-tree half empty, whereas collecting fills them.
        desired.elements = desired.elements.into_iter().collect();
        Desired { rules, ..desired }
    }

    fn add(&mut self, rule: &ServiceRule<A>, allocated: &BTreeSet<(A, Protocol, u16)>) {
        let local: Vec<Endpoint<A>> = local(rule).copied().collect();
        let all = rule.endpoints.as_slice();
        let internal = Choice {
            candidates: if rule.internal_local { &local } else { all },
            selection: match rule.affinity {
                Affinity::None => Selection::Random,
                Affinity::ClientIp { timeout_s } => Selection::Sticky { timeout_s },
            },
            clients: Clients::All,
            // As in kube-proxy, reject the traffic if the Service has no endpoints at all, but drop the traffic if the
            // Service only lacks local endpoints.
            no_endpoints: if all.is_empty() {
                Chain::Reject
            } else {
                Chain::Discard
            },
        };

        let (candidates, clients) = match (rule.external_local, local.as_slice()) {
            (false, _) => (all, Clients::Masqueraded),
            // `externalTrafficPolicy` is `Local`, but this node has no local endpoints. Forward only the traffic of
            // this node and its pods to remote endpoints, because that traffic does not pass through a load balancer.
            // External clients can reach another node through their load balancer.
            (true, []) => (all, Clients::NodeLocal),
            (true, local) => (local, Clients::All),
        };
        let external = Choice {
            candidates,
            clients,
            ..internal
        };
        let front = |address: Option<A>, port: u16| Frontend {
            address,
            protocol: rule.protocol,
            port,
        };
        for address in &rule.cluster_ips {
            self.add_frontend(
                rule,
                Key::Frontend(front(Some(*address), rule.port)),
                internal,
            );
        }

        for address in &rule.external_ips {
            let front = front(Some(*address), rule.port);
            if rule.restricted_ips.contains(address)
                || !allocated.contains(&(*address, rule.protocol, rule.port))
            {
                self.add_frontend(rule, Key::Frontend(front), external);
            } else {
                let conflict = format!(
                    "{}: {} is allocated to another Service",
                    rule.name,
                    front.describe()
                );
                self.conflicts.push(conflict);
            }
        }

        for address in &rule.host_ips {
            let key = Key::HostPort(front(Some(*address), rule.port));
            self.add_frontend(rule, key, external);
        }
        if let Some(node_port) = rule.node_port {
            self.add_frontend(rule, Key::Frontend(front(None, node_port)), external);
        }

        self.source_filters.extend(source_filters(rule));
        self.elements
            .extend(members(rule).map(|key| (key, Value::Member)));
    }

    /// Adds the nftables map elements that route one Service address and port (the frontend in `key`) to its endpoints.
    fn add_frontend(&mut self, rule: &ServiceRule<A>, key: Key<A>, choice: Choice<'_, A>) {
        let (Key::Frontend(front) | Key::HostPort(front)) = key else {
            return;
        };
        if self.elements.contains_key(&key) {
            self.conflicts.push(format!(
                "{}: {} is already used by another Service",
                rule.name,
                front.describe()
            ));
            return;
        }

        let chain = match u32::try_from(choice.candidates.len()) {
            Ok(0) | Err(_) => choice.no_endpoints,
            Ok(count) => Chain::Pick {
                lookup: match front.address {
                    Some(_) => Lookup::Address,
                    None => Lookup::NodePort,
                },
                selection: choice.selection,
                clients: choice.clients,
                count,
            },
        };
        self.elements.insert(key, Value::Goto(chain));
        for (endpoint, number) in choice.candidates.iter().zip(0..) {
            let Endpoint { address, port, .. } = *endpoint;
            let target = Value::Endpoint(address, port);
            if choice.selection == Selection::Random {
                self.elements.insert(Key::Endpoint(front, number), target);
                continue;
            }
            let mark = mark(address, port);
            self.elements
                .insert(Key::AffinityMark(front, number), Value::Mark(mark));
            self.elements
                .insert(Key::MarkedEndpoint(front, mark), target);
        }
    }
}

/// Returns a rule's endpoints on this node.
fn local<A>(rule: &ServiceRule<A>) -> impl Iterator<Item = &Endpoint<A>> {
    let local = rule.endpoints.iter().filter(|endpoint| endpoint.local);
    local.chain(&rule.local_only_endpoints)
}

/// Returns the filters for a rule's `loadBalancerSourceRanges`.
pub(super) fn source_filters<A: Address>(
    rule: &ServiceRule<A>,
) -> impl Iterator<Item = SourceFilter<A>> {
    let addresses = rule
        .restricted_ips
        .iter()
        .filter(|_| !rule.sources.is_empty());
    addresses.map(|address| SourceFilter {
        address: *address,
        protocol: rule.protocol,
        port: rule.port,
        sources: rule.sources.clone(),
    })
}

/// Returns the frontends that are allocated to a rule, but that it leaves to a listener on the host.
pub(super) fn reserved_frontends<A: Address>(
    rule: &ServiceRule<A>,
) -> impl Iterator<Item = Frontend<A>> {
    let addresses = rule.restricted_ips.iter();
    let unserved = addresses.filter(|address| !rule.external_ips.contains(address));
    unserved.map(|address| Frontend {
        address: Some(*address),
        protocol: rule.protocol,
        port: rule.port,
    })
}

/// Returns the nftables set elements that one Service rule needs. They list its node port if that is served on
/// loopback, the addresses that only Services use, and its local endpoints for hairpin traffic.
pub(super) fn members<A: Address>(rule: &ServiceRule<A>) -> impl Iterator<Item = Key<A>> {
    let at_loopback = rule.node_port.filter(|_| rule.at_loopback);
    let loopback = at_loopback.map(|port| Key::Loopback(rule.protocol, port));
    let service_only = rule.service_only_ips.iter().copied().map(Key::ServiceOnly);
    let hairpins = local(rule).map(|endpoint| Key::Hairpin(endpoint.address));
    loopback.into_iter().chain(service_only).chain(hairpins)
}

/// Multiplier for Fibonacci hashing: an odd constant derived from the golden ratio. The high bits of a product depend
/// on all bits of the input.
const HASH_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Returns the session affinity mark of an endpoint: a 32-bit value that identifies the endpoint in the affinity map.
/// Unlike an endpoint index, the mark does not change when the Service's other endpoints change.
fn mark<A: Address>(address: A, port: u16) -> u32 {
    let mut number = address.to_integer();
    if A::BITS > 32 {
        // Hash the IPv6 address down to 32 bits. If the marks of two endpoints collide, session affinity cannot
        // distinguish the clients of those two endpoints.
        number = number.wrapping_mul(HASH_MULTIPLIER) >> 96;
    }
    number as u32 ^ (u32::from(port) << 16)
}
