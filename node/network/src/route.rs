//! Routes to the pods of other nodes: through the node itself where it is a
//! neighbour, through VXLAN where a router lies between, or where they have
//! a family that their nodes have not. VXLAN runs between the nodes' first addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::address::AddressScope;

use crate::namespace::set_sysctl;
use crate::netlink::{Netlink, Route, RouteDetail};
use crate::pod::uplink_mtu;
use crate::{Address, AddressPool, Addresses, Cidr, NetworkError, return_path};

/// The one VXLAN interface of a node.
pub const VXLAN_INTERFACE: &str = "trireme-vxlan";
/// Its network identifier; every node of a cluster uses the same.
const VXLAN_ID: u32 = 84;
/// The UDP port that Linux used before IANA's 4789; a cloud's own VXLAN is
/// less likely there.
const VXLAN_PORT: u16 = 8472;
/// Outer Ethernet, IPv4, UDP and VXLAN headers.
const VXLAN_OVERHEAD_BYTES: u32 = 50;
/// The same with IPv6's.
const VXLAN_OVERHEAD_IPV6_BYTES: u32 = 70;

/// Another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRoute {
    pub node: String,
    /// Its own. To pods of a family that it has no address of, VXLAN leads.
    pub addresses: Addresses,
    /// Its pods' ranges.
    pub ipv4: Option<Cidr>,
    pub ipv6: Option<Cidr<Ipv6Addr>>,
}

/// What [`NodeRoutes::sync`] did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteReport {
    pub added: usize,
    pub removed: usize,
    /// Peers without a route now, and why; the others are served all the same.
    pub failed: Vec<(String, String)>,
}

#[derive(Debug, Clone)]
pub struct NodeRoutes {
    /// This end of VXLAN.
    node_ip: IpAddr,
    ipv4: Option<FamilyConfig<Ipv4Addr>>,
    ipv6: Option<FamilyConfig<Ipv6Addr>>,
}

/// This node's side of one family.
#[derive(Debug, Clone, Copy)]
struct FamilyConfig<A> {
    pod_cidr: Cidr<A>,
    service_cidr: Cidr<A>,
    /// Where its packets come from, to services and to pods on a shared link.
    source: A,
}

/// Another node's pods of one family.
struct Peer<'a, A> {
    node: &'a str,
    /// The other end of VXLAN.
    internal_ip: IpAddr,
    /// Its own address of the family.
    neighbour: Option<A>,
    pod_cidr: Cidr<A>,
}

impl<A: Address> FamilyConfig<A> {
    fn new(pod_cidr: Cidr<A>, service_cidr: Cidr<A>, source: A) -> FamilyConfig<A> {
        FamilyConfig {
            pod_cidr: pod_cidr.subnet(),
            service_cidr: service_cidr.subnet(),
            source,
        }
    }
}

impl PeerRoute {
    fn for_family<A: Address>(&self, pod_cidr: Option<Cidr<A>>) -> Option<Peer<'_, A>> {
        Some(Peer {
            node: &self.node,
            internal_ip: self.addresses.first,
            neighbour: A::select(&self.addresses),
            pod_cidr: pod_cidr?,
        })
    }
}

impl NodeRoutes {
    /// For the node with this first address; no family has routes yet.
    pub fn new(node_ip: impl Into<IpAddr>) -> NodeRoutes {
        NodeRoutes {
            node_ip: node_ip.into(),
            ipv4: None,
            ipv6: None,
        }
    }

    /// The same with routes for IPv4; `pod_cidr` is this node's own range. A node whose first address is of IPv6 takes
    /// the first of the range for itself.
    pub fn with_ipv4(mut self, pod_cidr: Cidr, service_cidr: Cidr) -> NodeRoutes {
        let source = Ipv4Addr::from_ip(self.node_ip).or(AddressPool::node_address(pod_cidr));
        self.ipv4 = source.map(|source| FamilyConfig::new(pod_cidr, service_cidr, source));
        self
    }

    /// The same with routes for IPv6. The node takes the first address of its range for itself.
    pub fn with_ipv6(
        mut self,
        pod_cidr: Cidr<Ipv6Addr>,
        service_cidr: Cidr<Ipv6Addr>,
    ) -> NodeRoutes {
        let source = AddressPool::node_address(pod_cidr);
        self.ipv6 = source.map(|source| FamilyConfig::new(pod_cidr, service_cidr, source));
        self
    }

    /// Makes the routes be exactly those of `peers`, and the one that lets the
    /// node's own processes address services even without a default route.
    pub fn sync(&self, peers: &[PeerRoute]) -> Result<RouteReport, NetworkError> {
        let mut netlink = Netlink::open()?;
        let mut report = RouteReport::default();
        let mut vxlan_used = false;
        if let Some(local) = &self.ipv6 {
            // It has the node's addresses, whether or not it leads to anybody.
            vxlan_used = true;
            let link = self.vxlan(&mut netlink, uplink_mtu()?.unwrap_or(1500))?;
            set_sysctl(
                &format!("net/ipv6/conf/{VXLAN_INTERFACE}/disable_ipv6"),
                "0",
            )?;
            netlink.add_address(link, Cidr::single(local.source), AddressScope::Universe)?;
        }
        if let Some(local) = &self.ipv4 {
            let peers = peers.iter().filter_map(|peer| peer.for_family(peer.ipv4));
            vxlan_used |= self.sync_family(&mut netlink, local, peers, &mut report)?;
        }
        if let Some(local) = &self.ipv6 {
            let peers = peers.iter().filter_map(|peer| peer.for_family(peer.ipv6));
            self.sync_family(&mut netlink, local, peers, &mut report)?;
        }
        if !vxlan_used && let Some(link) = netlink.find_link(VXLAN_INTERFACE)? {
            netlink.delete_link(link.index)?;
        }
        Ok(report)
    }

    /// The routes of one family. Answers whether VXLAN has a part in them.
    fn sync_family<'a, A: Address>(
        &self,
        netlink: &mut Netlink,
        local: &FamilyConfig<A>,
        peers: impl Iterator<Item = Peer<'a, A>>,
        report: &mut RouteReport,
    ) -> Result<bool, NetworkError> {
        let loopback = netlink.link("lo")?;
        let mut desired: BTreeMap<Cidr<A>, (Route<A>, RouteDetail<A>)> = BTreeMap::new();
        // Never followed: the rules for the node's output replace the
        // address first. It only has to exist, and to choose the source.
        desired.insert(
            local.service_cidr,
            (
                Route {
                    destination: local.service_cidr,
                    gateway: None,
                    link: loopback.index,
                },
                RouteDetail {
                    source: Some(local.source),
                    ..RouteDetail::default()
                },
            ),
        );
        let mut vxlan_used = false;
        let mut return_routes = Vec::new();
        for peer in peers {
            match self.route_to_peer(netlink, local, &peer) {
                Ok((route, detail)) => {
                    vxlan_used |= detail.onlink;
                    if let (true, Some(address)) = (detail.onlink, peer.neighbour) {
                        return_routes.push(Route {
                            destination: Cidr::single(address),
                            ..route
                        });
                    }
                    desired.insert(route.destination, (route, detail));
                }
                Err(error) => report
                    .failed
                    .push((peer.node.to_owned(), error.to_string())),
            }
        }
        // Pods' own routes, to one address each, are PodNetwork's.
        let present: Vec<Route<A>> = netlink
            .own_routes()?
            .into_iter()
            .filter(|route: &Route<A>| route.destination.prefix() < A::BITS)
            .collect();
        for route in &present {
            if desired
                .get(&route.destination)
                .is_none_or(|(desired, _)| desired != route)
            {
                netlink.delete_route(route)?;
                report.removed += 1;
            }
        }
        for (route, detail) in desired.values() {
            if !present.contains(route) {
                netlink.add_route(route, *detail)?;
                report.added += 1;
            }
        }
        // Pod-to-pod traffic does not depend on this, so a failure does not make the node's network unavailable.
        if let Err(error) = return_path::sync(netlink, local.pod_cidr, &return_routes) {
            tracing::warn!(%error, "failed to route replies through VXLAN; Services may be unreachable from other subnets");
        }
        Ok(vxlan_used)
    }

    /// Removes every route of ours and the VXLAN interface.
    pub fn clear() -> Result<(), NetworkError> {
        let mut netlink = Netlink::open()?;
        return_path::clear::<Ipv4Addr>(&mut netlink)?;
        return_path::clear::<Ipv6Addr>(&mut netlink)?;
        for route in netlink.own_routes::<Ipv4Addr>()? {
            netlink.delete_route(&route)?;
        }
        for route in netlink.own_routes::<Ipv6Addr>()? {
            netlink.delete_route(&route)?;
        }
        if let Some(link) = netlink.find_link(VXLAN_INTERFACE)? {
            netlink.delete_link(link.index)?;
        }
        Ok(())
    }

    fn route_to_peer<A: Address>(
        &self,
        netlink: &mut Netlink,
        local: &FamilyConfig<A>,
        peer: &Peer<'_, A>,
    ) -> Result<(Route<A>, RouteDetail<A>), NetworkError> {
        let destination = peer.pod_cidr.subnet();
        let invalid = |why| NetworkError::Range {
            range: destination.to_string(),
            usage: "a peer's pod CIDR",
            why,
        };
        if destination.contains(local.pod_cidr.network())
            || local.pod_cidr.contains(destination.network())
        {
            return Err(invalid("it overlaps this node's pod CIDR"));
        }
        if destination.prefix() > A::BITS - 2 {
            return Err(invalid("it has fewer than four addresses"));
        }
        if let Some(neighbour) = peer.neighbour
            && let Some(uplink) = netlink.route_to(neighbour)?
            && uplink.gateway.is_none()
        {
            let route = Route {
                destination,
                gateway: Some(neighbour),
                link: uplink.link,
            };
            return Ok((
                route,
                RouteDetail {
                    source: Some(local.source),
                    ..RouteDetail::default()
                },
            ));
        }
        let uplink = match (self.node_ip, peer.internal_ip) {
            (IpAddr::V4(_), IpAddr::V4(end)) => netlink.route_to(end)?.map(|uplink| uplink.link),
            (IpAddr::V6(_), IpAddr::V6(end)) => netlink.route_to(end)?.map(|uplink| uplink.link),
            _ => None,
        };
        let Some(uplink) = uplink else {
            return Err(invalid("the peer's InternalIP is unreachable"));
        };
        let uplink_mtu = netlink.link_by_index(uplink)?.map_or(1500, |link| link.mtu);
        let link = self.vxlan(netlink, uplink_mtu)?;
        // The peer's own address inside its range; permanent entries instead
        // of learning and ARP, so nothing has to be flooded.
        let inner =
            AddressPool::node_address(destination).ok_or_else(|| invalid("it is too small"))?;
        let mac = vxlan_mac(peer.internal_ip);
        match peer.internal_ip {
            IpAddr::V4(end) => netlink.add_neighbour(link, end, mac, true)?,
            IpAddr::V6(end) => netlink.add_neighbour(link, end, mac, true)?,
        }
        netlink.add_neighbour(link, inner, mac, false)?;
        let source = AddressPool::node_address(local.pod_cidr);
        Ok((
            Route {
                destination,
                gateway: Some(inner),
                link,
            },
            RouteDetail {
                source,
                onlink: true,
                ..RouteDetail::default()
            },
        ))
    }

    fn vxlan(&self, netlink: &mut Netlink, uplink_mtu: u32) -> Result<u32, NetworkError> {
        if let Some(link) = netlink.find_link(VXLAN_INTERFACE)? {
            return Ok(link.index);
        }
        let overhead = match self.node_ip {
            IpAddr::V4(_) => VXLAN_OVERHEAD_BYTES,
            IpAddr::V6(_) => VXLAN_OVERHEAD_IPV6_BYTES,
        };
        let mtu = uplink_mtu.saturating_sub(overhead).max(1280);
        netlink.add_vxlan(
            VXLAN_INTERFACE,
            VXLAN_ID,
            VXLAN_PORT,
            self.node_ip,
            vxlan_mac(self.node_ip),
            mtu,
        )?;
        let link = netlink.link(VXLAN_INTERFACE)?;
        // The source of the node's own packets to far pods: their answers
        // then come back through VXLAN too.
        if let Some(local) = self
            .ipv4
            .and_then(|local| AddressPool::node_address(local.pod_cidr))
        {
            netlink.add_address(link.index, Cidr::single(local), AddressScope::Universe)?;
        }
        Ok(link.index)
    }
}

/// Derived from the node's address, so that peers need not be told.
fn vxlan_mac(node_ip: IpAddr) -> [u8; 6] {
    match node_ip {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            [0x02, 0x56, a, b, c, d]
        }
        // It does not fit: 40 bits of its FNV-1a, which two of 5,000 nodes share in one cluster of 100,000.
        IpAddr::V6(address) => {
            let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
            let hash = address
                .octets()
                .into_iter()
                .fold(0xcbf2_9ce4_8422_2325, step);
            let [.., a, b, c, d, e] = (hash ^ (hash >> 40)).to_be_bytes();
            [0x06, a, b, c, d, e]
        }
    }
}
