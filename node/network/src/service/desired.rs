//! From services to map elements.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::table::{Chain, Clients, Lookup, Selection};
use super::{Affinity, Endpoint, Protocol, ServiceRule};
use crate::{Address, Cidr};

/// Where a service is reached: at an address of its own, or by a port of
/// every address that the node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Front<A> {
    pub address: Option<A>,
    pub protocol: Protocol,
    pub port: u16,
}

impl<A: Address> Front<A> {
    /// Describes the frontend for a log message. `Display` writes the nftables syntax instead.
    fn describe(&self) -> String {
        let (protocol, port) = (self.protocol.name(), self.port);
        match self.address {
            Some(address) => format!("{protocol} port {port} of {address}"),
            None => format!("{protocol} port {port} of the node"),
        }
    }
}

/// An element's key, in the map its variant names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key<A> {
    Front(Front<A>),
    /// At an address that counts only while the node has it.
    HostPort(Front<A>),
    /// The endpoint of a number.
    Endpoint(Front<A>, u32),
    /// The mark of a number, where clients stick to their endpoints.
    AffinityMark(Front<A>, u32),
    /// The endpoint of a mark.
    MarkedEndpoint(Front<A>, u32),
    Hairpin(A),
    /// A port of every address that is served at the loopback address, too.
    Loopback(Protocol, u16),
    /// An address on which nothing is served but what services have there.
    ServiceOnly(A),
}

impl<A> Key<A> {
    pub fn map(&self) -> &'static str {
        let by = |front: &Front<A>, address: &'static str, port: &'static str| match front.address {
            Some(_) => address,
            None => port,
        };
        match self {
            Key::Front(front) => by(front, "services", "node_ports"),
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
            Key::Front(front)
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
    /// Of a set: being there is all.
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

/// An address and port that only some may reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SourceFilter<A> {
    pub address: A,
    pub protocol: Protocol,
    pub port: u16,
    pub sources: Vec<Cidr<A>>,
}

#[derive(Debug)]
pub(super) struct Desired<A> {
    /// What all else is made of.
    pub rules: Vec<Arc<ServiceRule<A>>>,
    pub elements: BTreeMap<Key<A>, Value<A>>,
    pub source_filters: Vec<SourceFilter<A>>,
    pub conflicts: Vec<String>,
}

/// How a front's endpoints are chosen.
#[derive(Clone, Copy)]
struct Choice<'a, A> {
    candidates: &'a [Endpoint<A>],
    selection: Selection,
    clients: Clients,
    /// Where there is none.
    no_endpoints: Chain,
}

impl<A: Address> Desired<A> {
    /// Where two rules claim one address and port, the one that it was allocated to (as a cluster IP or load balancer
    /// address) wins, otherwise the earlier one. Any user who can create a Service chooses its `externalIPs`,
    /// and must not take another Service's traffic with them (CVE-2020-8554).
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
        Desired { rules, ..desired }
    }

    fn add(&mut self, rule: &ServiceRule<A>, allocated: &BTreeSet<(A, Protocol, u16)>) {
        let local: Vec<Endpoint<A>> = local(rule).copied().collect();
        let all = rule.endpoints.as_slice();
        let inside = Choice {
            candidates: if rule.internal_local { &local } else { all },
            selection: match rule.affinity {
                Affinity::None => Selection::Random,
                Affinity::ClientIp { timeout_s } => Selection::Sticky { timeout_s },
            },
            clients: Clients::All,
            // Nobody in the cluster is refused for where he is: no local
            // endpoint means the packet is dropped, as Kubernetes has it.
            no_endpoints: if all.is_empty() {
                Chain::Reject
            } else {
                Chain::Discard
            },
        };
        let (candidates, clients) = match (rule.external_local, local.as_slice()) {
            (false, _) => (all, Clients::Masqueraded),
            // No load balancer stands between this node's own and the address, that could take them to another node.
            (true, []) => (all, Clients::NodeLocal),
            (true, local) => (local, Clients::All),
        };
        let outside = Choice {
            candidates,
            clients,
            ..inside
        };
        let front = |address: Option<A>, port: u16| Front {
            address,
            protocol: rule.protocol,
            port,
        };
        for address in &rule.cluster_ips {
            self.add_frontend(rule, Key::Front(front(Some(*address), rule.port)), inside);
        }
        for address in &rule.external_ips {
            let front = front(Some(*address), rule.port);
            if rule.restricted_ips.contains(address)
                || !allocated.contains(&(*address, rule.protocol, rule.port))
            {
                self.add_frontend(rule, Key::Front(front), outside);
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
            self.add_frontend(rule, key, outside);
        }
        if let Some(node_port) = rule.node_port {
            self.add_frontend(rule, Key::Front(front(None, node_port)), outside);
        }
        if !rule.sources.is_empty() {
            let guards = rule.restricted_ips.iter().map(|address| SourceFilter {
                address: *address,
                protocol: rule.protocol,
                port: rule.port,
                sources: rule.sources.clone(),
            });
            self.source_filters.extend(guards);
        }
        self.elements
            .extend(members(rule).map(|key| (key, Value::Member)));
    }

    /// From a front, which `key` has, to its endpoints.
    fn add_frontend(&mut self, rule: &ServiceRule<A>, key: Key<A>, choice: Choice<'_, A>) {
        let (Key::Front(front) | Key::HostPort(front)) = key else {
            return;
        };
        if self.elements.contains_key(&key) {
            self.conflicts.push(format!(
                "{}: {} belongs to another service",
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

/// A rule's endpoints on this node.
fn local<A>(rule: &ServiceRule<A>) -> impl Iterator<Item = &Endpoint<A>> {
    let local = rule.endpoints.iter().filter(|endpoint| endpoint.local);
    local.chain(&rule.local_only_endpoints)
}

/// What a rule puts into sets.
pub(super) fn members<A: Address>(rule: &ServiceRule<A>) -> impl Iterator<Item = Key<A>> {
    let at_loopback = rule.node_port.filter(|_| rule.at_loopback);
    let loopback = at_loopback.map(|port| Key::Loopback(rule.protocol, port));
    let sole = rule.service_only_ips.iter().copied().map(Key::ServiceOnly);
    let hairpins = local(rule).map(|endpoint| Key::Hairpin(endpoint.address));
    loopback.into_iter().chain(sole).chain(hairpins)
}

/// An odd number without a pattern, from the golden ratio: the highest bits of its products depend on all bits of what it
/// is multiplied by.
const HASH_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// What an endpoint is remembered by, whichever others there are.
fn mark<A: Address>(address: A, port: u16) -> u32 {
    let mut number = address.number();
    if A::BITS > 32 {
        // Two endpoints that get the same mark share their clients.
        number = number.wrapping_mul(HASH_MULTIPLIER) >> 96;
    }
    number as u32 ^ (u32::from(port) << 16)
}
