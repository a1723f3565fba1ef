//! Computes which nodes can announce each load balancer IP, and ranks them in order of priority for announcing it.

use crate::network::services::{ServiceRecords, endpoint_nodes};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use trireme_model::metallb::{IpAddressPool, L2Advertisement};
use trireme_network_feed::Nodes;
use trireme_network_feed::node::Node;
use trireme_node_lifecycle::l2_election::RANKS;

/// Node label that excludes a node from announcing load balancer IPs.
const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The default port for a node whose status has no kubelet endpoint.
const AGENT_PORT: u16 = 10250;

/// A node that is eligible to announce load balancer IPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    /// The UDP address at which the node's agent receives the messages that elect the announcer of each load balancer
    /// IP.
    pub address: SocketAddr,
    node: Arc<Node>,
}

/// The nodes that are eligible to announce load balancer IPs, keyed by node name.
pub(super) type Candidates = BTreeMap<String, Candidate>;

impl Candidate {
    /// Returns `None` if the node is not ready or is excluded.
    pub fn of(node: &Arc<Node>) -> Option<Candidate> {
        if !node.is_available || node.labels.contains_key(EXCLUDED_LABEL) {
            return None;
        }
        let mut addresses = node.internal_ips.iter();
        let address: Ipv4Addr = addresses.find_map(|address| address.parse().ok())?;
        let port = node.agent_port.and_then(|port| u16::try_from(port).ok());
        Some(Candidate {
            address: (address, port.unwrap_or(AGENT_PORT)).into(),
            node: node.clone(),
        })
    }
}

pub(super) fn candidates(nodes: &Nodes) -> Candidates {
    let nodes = nodes.iter();
    nodes
        .filter_map(|(name, node)| Some((name.clone(), Candidate::of(node)?)))
        .collect()
}

/// The MetalLB configuration: IPAddressPools and L2Advertisements.
#[derive(Clone, Debug, Default)]
pub(super) struct L2Config {
    pub pools: BTreeMap<String, IpAddressPool>,
    pub advertisements: BTreeMap<String, L2Advertisement>,
}

/// This node's network interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Links {
    /// Maps each address that is on a directly connected subnet to the index of the interface that is connected to that
    /// subnet.
    pub on_link: BTreeMap<Ipv4Addr, u32>,
    pub by_name: BTreeMap<String, u32>,
}

/// This node's role for one load balancer IP: its rank among the nodes that can announce the IP, and the interfaces to
/// use. Rank 0 is the preferred announcer, and the others are standbys.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Assignment {
    pub rank: u8,
    /// The UDP addresses of the nodes that have priority over this node for announcing the load balancer IP.
    pub predecessors: Vec<SocketAddr>,
    /// The interfaces on which the address is announced.
    pub links: Vec<u32>,
}

/// The Service that owns a load balancer IP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub key: (String, String),
    /// True for `externalTrafficPolicy: Local`.
    pub local: bool,
}

/// Returns all load balancer IPs allocated from pools, with their Services.
pub(super) fn owners(services: &ServiceRecords) -> BTreeMap<Ipv4Addr, Owner> {
    let mut owners = BTreeMap::new();
    for (key, service) in &services.services {
        if !(service.is_load_balancer && service.has_pool_addresses) {
            continue;
        }
        let addresses = service.load_balancer_ips.iter();
        for address in addresses.filter_map(|address| address.parse().ok()) {
            let owner = Owner {
                key: key.clone(),
                local: service.is_external_traffic_local,
            };
            owners.insert(address, owner);
        }
    }
    owners
}

pub(super) fn assignments(
    owners: &BTreeMap<Ipv4Addr, Owner>,
    services: &ServiceRecords,
    candidates: &Candidates,
    config: &L2Config,
    links: &Links,
    local_node: &str,
) -> BTreeMap<Ipv4Addr, Assignment> {
    let assignment = |(address, owner): (&Ipv4Addr, &Owner)| {
        let on_link = links.on_link.get(address);
        let (allowed, interfaces) =
            allowed_announcers(*address, config, links, candidates.get(local_node)?)?;
        let hosts = owner.local.then(|| endpoint_nodes(services, &owner.key));
        let shares_link = |candidate: &Candidate| match candidate.address {
            SocketAddr::V4(at) => links.on_link.get(at.ip()) == on_link,
            SocketAddr::V6(_) => false,
        };
        let is_eligible = |(name, candidate): &(&String, &Candidate)| {
            allowed(candidate)
                && hosts
                    .as_ref()
                    .is_none_or(|hosts| hosts.contains(name.as_str()))
                && (*name == local_node || interfaces.is_some() || shares_link(candidate))
        };
        let mut all: Vec<(&String, &Candidate)> = candidates.iter().filter(is_eligible).collect();
        all.sort_by_key(|(name, _)| (rendezvous_hash(name, *address), *name));
        let rank = all.iter().position(|(name, _)| *name == local_node)?;
        if rank >= usize::from(RANKS) {
            return None;
        }
        let assignment = Assignment {
            rank: rank as u8,
            predecessors: all[..rank]
                .iter()
                .map(|(_, candidate)| candidate.address)
                .collect(),
            links: match interfaces {
                Some(indexes) => indexes,
                None => vec![*on_link?],
            },
        };
        Some((*address, assignment))
    };
    owners.iter().filter_map(assignment).collect()
}

/// Determines from the L2Advertisements which nodes may announce a load balancer IP. Returns `None` if this node may
/// not. Otherwise returns two values:
///
/// - A predicate that is true for each node that may announce the IP.
/// - The interfaces on which this node announces the IP, or `None` to use the interface on the IP's subnet.
fn allowed_announcers<'a>(
    address: Ipv4Addr,
    config: &'a L2Config,
    links: &Links,
    local_node: &Candidate,
) -> Option<(impl Fn(&Candidate) -> bool + use<'a>, Option<Vec<u32>>)> {
    let pool = config
        .pools
        .values()
        .find(|pool| pool.contains(address.into()));
    let advertisements = config.advertisements.values();
    let advertisements =
        advertisements.filter(|advertisement| pool.is_some_and(|pool| advertisement.covers(pool)));
    let advertisements: Vec<&'a L2Advertisement> = advertisements.collect();
    let applicable: Vec<&L2Advertisement> = advertisements
        .iter()
        .copied()
        .filter(|advertisement| advertisement.allows(&local_node.node.labels))
        .collect();
    if applicable.is_empty() && !advertisements.is_empty() {
        return None;
    }

    let any_interface = applicable
        .iter()
        .any(|advertisement| advertisement.spec.interfaces.is_empty());
    let interfaces = (!applicable.is_empty() && !any_interface).then(|| {
        let names = applicable
            .iter()
            .flat_map(|advertisement| &advertisement.spec.interfaces);
        let interfaces: BTreeSet<u32> = names
            .filter_map(|name| links.by_name.get(name).copied())
            .collect();
        interfaces.into_iter().collect::<Vec<u32>>()
    });

    // None of the configured interfaces exists on this node.
    if interfaces.as_ref().is_some_and(Vec::is_empty) {
        return None;
    }
    let allowed = move |candidate: &Candidate| {
        advertisements.is_empty()
            || advertisements
                .iter()
                .any(|advertisement| advertisement.allows(&candidate.node.labels))
    };
    Some((allowed, interfaces))
}

/// Returns the rendezvous hash that orders a node among the candidates for announcing a load balancer IP. Every node
/// computes the same value. The hash depends on the IP, so the IPs are spread across the nodes. Adding or removing a
/// node does not change the order of the other nodes.
fn rendezvous_hash(node: &str, address: Ipv4Addr) -> u64 {
    // FNV-1a followed by the splitmix64 finalizer, which mixes all bits.
    let bytes = node.bytes().chain(address.octets());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests;
