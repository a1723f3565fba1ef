//! Routes to the pod CIDRs of other nodes. If a peer node is on the same L2 segment, the route to its pod CIDR uses the
//! peer as the gateway. VXLAN is used instead if there is a router between the two nodes, or if the nodes have no
//! address in the IP family of the pod CIDR. The tunnel runs between the nodes' primary addresses. A cluster can
//! also be set to always use direct routes, VXLAN or WireGuard.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::InfoKind;
use serde::{Deserialize, Serialize};

use crate::netlink::{Entry, Inventory, Link, Netlink, Route, RouteDetail};
use crate::pod::{LINK_PREFIX, uplink_mtu};
use crate::{
    Address, AddressPool, Addresses, Cidr, NetworkError, Repair, return_path, sysctl, wireguard,
};

/// Name of the node's single VXLAN interface.
pub const VXLAN_INTERFACE: &str = "trireme-vxlan";
/// The VXLAN network identifier (VNI), which is the same on every node.
const VXLAN_ID: u32 = 84;
/// The VXLAN UDP port. This is Linux's default, which predates the IANA-assigned port 4789. It is less likely than 4789
/// to conflict with a cloud provider's own VXLAN.
const VXLAN_PORT: u16 = 8472;
/// VXLAN overhead over IPv4: the Ethernet, IPv4, UDP and VXLAN headers.
const VXLAN_OVERHEAD_BYTES: u32 = 50;
/// VXLAN overhead over IPv6: the Ethernet, IPv6, UDP and VXLAN headers.
const VXLAN_OVERHEAD_IPV6_BYTES: u32 = 70;
/// WireGuard's overhead over IPv6. Over IPv4, it is 20 bytes less.
const WIREGUARD_OVERHEAD_BYTES: u32 = 80;

/// How pod traffic reaches other nodes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backend {
    /// Direct routes within a subnet. VXLAN across routers, and to the named nodes.
    Auto(BTreeSet<String>),
    /// No tunnel. The routers must know the nodes' pod CIDRs.
    Direct,
    Vxlan,
    WireGuard(wireguard::Keys),
}

/// Another node of the cluster and its pod CIDRs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRoute {
    pub node: String,
    /// The peer node's addresses. If the peer has no address in an IP family, its pods are reached through VXLAN in
    /// that family.
    pub addresses: Addresses,
    /// The peer's pod CIDR in each IP family.
    pub ipv4: Option<Cidr>,
    pub ipv6: Option<Cidr<Ipv6Addr>>,
}

/// The changes made by [`NodeRoutes::sync`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteReport {
    pub added: usize,
    pub removed: usize,
    /// The peer nodes to whose pod CIDR no route could be added, each as the node name and the error. The routes to
    /// other nodes are unaffected.
    pub failed: Vec<(String, String)>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct NodeRoutes {
    backend: Backend,
    mtu: Option<u32>,
    /// The local VXLAN tunnel endpoint.
    node_ip: IpAddr,
    ipv4: Option<FamilyConfig<Ipv4Addr>>,
    ipv6: Option<FamilyConfig<Ipv6Addr>>,
}

/// This node's configuration for one IP family.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(bound = "A: Address + Serialize + serde::de::DeserializeOwned")]
struct FamilyConfig<A> {
    pod_cidr: Cidr<A>,
    service_cidr: Cidr<A>,
    /// The source address that this node uses for its own packets to Service IPs, and to the pods of nodes on the same
    /// L2 segment.
    source: A,
}

/// A peer node's pod CIDR and addresses for one IP family.
struct Peer<'a, A> {
    node: &'a str,
    /// The remote VXLAN tunnel endpoint.
    internal_ip: IpAddr,
    /// The peer's address in this IP family, if it has one.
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
    /// Creates the route manager for a node with the primary address `node_ip`. No IP family is enabled yet.
    pub fn new(node_ip: impl Into<IpAddr>) -> NodeRoutes {
        NodeRoutes {
            node_ip: node_ip.into(),
            ipv4: None,
            ipv6: None,
            backend: Backend::Auto(Default::default()),
            mtu: None,
        }
    }

    /// Sets the backend, and the MTU of its tunnel. By default, the MTU is derived from the uplink's.
    pub fn with_backend(self, backend: Backend, mtu: Option<u32>) -> NodeRoutes {
        NodeRoutes {
            backend,
            mtu,
            ..self
        }
    }

    fn tunnel_name(&self) -> &'static str {
        match self.backend {
            Backend::WireGuard(_) => wireguard::INTERFACE,
            _ => VXLAN_INTERFACE,
        }
    }

    /// Enables IPv4 routes. `pod_cidr` is this node's pod CIDR. If the node's primary address is IPv6, the node uses
    /// the first address of `pod_cidr` as the source address of its IPv4 packets.
    pub fn with_ipv4(mut self, pod_cidr: Cidr, service_cidr: Cidr) -> NodeRoutes {
        let source = Ipv4Addr::from_ip(self.node_ip).or(AddressPool::node_address(pod_cidr));
        self.ipv4 = source.map(|source| FamilyConfig::new(pod_cidr, service_cidr, source));
        self
    }

    /// Enables IPv6 routes to other nodes and to Services. `pod_cidr` is this node's IPv6 pod CIDR. The node uses the
    /// first address of that CIDR as the source address of its own IPv6 packets.
    pub fn with_ipv6(
        mut self,
        pod_cidr: Cidr<Ipv6Addr>,
        service_cidr: Cidr<Ipv6Addr>,
    ) -> NodeRoutes {
        let source = AddressPool::node_address(pod_cidr);
        self.ipv6 = source.map(|source| FamilyConfig::new(pod_cidr, service_cidr, source));
        self
    }

    /// Adds and removes kernel routes so that the pod CIDR of every node in `peers` is reachable. Also adds a route for
    /// the Service CIDR, so that host processes can reach Services even if the host has no default route.
    pub fn sync(&self, peers: &[PeerRoute]) -> Result<RouteReport, NetworkError> {
        let mut netlink = Netlink::open()?;
        let mut report = RouteReport::default();
        let mut tunnel_used = false;
        if let Some(link) = netlink.find_link(self.tunnel_name())? {
            self.repair_tunnel(&mut netlink, &link)?;
        }
        if let Backend::WireGuard(keys) = &self.backend {
            tunnel_used = true;
            self.tunnel(&mut netlink, uplink_mtu()?.unwrap_or(1500))?;
            keys.apply(peers)?;
        }

        if let Some(local) = &self.ipv6 {
            // With IPv6, the node's source address is assigned to the VXLAN interface, so the interface is needed even
            // if no peer is reached through it.
            tunnel_used = true;
            let link = self.tunnel(&mut netlink, uplink_mtu()?.unwrap_or(1500))?;
            sysctl::keep(
                &format!("net/ipv6/conf/{}/disable_ipv6", self.tunnel_name()),
                "0",
            )?;
            netlink.add_address(link, Cidr::single(local.source), AddressScope::Universe)?;
        }

        if let Some(local) = &self.ipv4 {
            let peers = peers.iter().filter_map(|peer| peer.for_family(peer.ipv4));
            tunnel_used |= self.sync_family(&mut netlink, local, peers, &mut report)?;
        }
        if let Some(local) = &self.ipv6 {
            let peers = peers.iter().filter_map(|peer| peer.for_family(peer.ipv6));
            self.sync_family(&mut netlink, local, peers, &mut report)?;
        }

        remove_tunnels(&mut netlink, tunnel_used.then(|| self.tunnel_name()))?;
        // Network probes use the first address of the pod CIDR, also on a node that has no tunnel to carry it.
        let address = self
            .ipv4
            .and_then(|ipv4| AddressPool::node_address(ipv4.pod_cidr));
        set_local_address(&mut netlink, address.filter(|_| !tunnel_used))?;
        Ok(report)
    }

    /// Repeats a [`sync`](Self::sync), and adds everything that it had to change to `repairs`.
    pub fn restore(
        &self,
        peers: &[PeerRoute],
        repairs: &mut Vec<Repair>,
    ) -> Result<RouteReport, NetworkError> {
        let mut netlink = Netlink::open()?;
        let wireguard_peers = || self.uses_wireguard().then(wireguard::configuration);
        let before = netlink.inventory()?;
        let wireguard_before = wireguard_peers();
        let result = self.sync(peers);
        let after = netlink.inventory()?;

        let tunnel = self.tunnel_in(&after);
        if tunnel.is_some()
            && (tunnel != self.tunnel_in(&before) || wireguard_peers() != wireguard_before)
        {
            repairs.push(Repair::of_link(self.tunnel_name()));
        }
        // Other programs and the pod workers may have added entries in the meantime.
        let is_on_tunnel = |link: &u32| tunnel.is_some_and(|tunnel| tunnel.index == *link);
        let is_on_pod = |link: &u32| {
            let mut links = after.links.iter();
            links.any(|other| other.index == *link && other.name.starts_with(LINK_PREFIX))
        };
        let added = after.entries.difference(&before.entries);
        let restored = added.filter(|entry| match entry {
            Entry::Route { link, .. } => !is_on_pod(link),
            Entry::Rule { .. } => true,
            Entry::Address { link, .. } | Entry::Neighbour { link, .. } => is_on_tunnel(link),
        });
        repairs.extend(restored.map(Repair::from));
        result
    }

    fn uses_wireguard(&self) -> bool {
        matches!(self.backend, Backend::WireGuard(_))
    }

    fn tunnel_in<'a>(&self, inventory: &'a Inventory) -> Option<&'a Link> {
        let mut links = inventory.links.iter();
        links.find(|link| link.name == self.tunnel_name())
    }

    /// Reconciles the routes of one IP family. Returns true if any of them uses VXLAN.
    fn sync_family<'a, A: Address>(
        &self,
        netlink: &mut Netlink,
        local: &FamilyConfig<A>,
        peers: impl Iterator<Item = Peer<'a, A>>,
        report: &mut RouteReport,
    ) -> Result<bool, NetworkError> {
        let loopback = netlink.link("lo")?;
        let mut desired: BTreeMap<Cidr<A>, (Route<A>, RouteDetail<A>)> = BTreeMap::new();
        // Add a route for the Service CIDR. Packets never take this route, because the nftables output rules DNAT them
        // first. The route exists only so that the kernel's initial route lookup, which happens before DNAT, succeeds
        // and selects the source address.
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

        let mut tunnel_used = false;
        let mut return_routes = Vec::new();
        for peer in peers {
            match self.route_to_peer(netlink, local, &peer) {
                Ok((route, detail)) => {
                    tunnel_used |= detail.onlink;
                    if detail.onlink
                        && let Some(address) = peer.neighbour
                    {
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

        // List Trireme's existing routes, except the single-address routes to local pods, which `PodNetwork` manages.
        let mut present = netlink.own_routes_with_sources::<A>(libc::RT_TABLE_MAIN)?;
        present.retain(|(route, _)| route.destination.prefix() < A::BITS);
        for (route, _) in &present {
            if desired
                .get(&route.destination)
                .is_none_or(|(desired, _)| desired != route)
            {
                netlink.delete_route(route)?;
                report.removed += 1;
            }
        }

        // An IPv6 route loses its source when that address is deleted. Adding the route again replaces it.
        let present = BTreeSet::from_iter(present);
        for (route, detail) in desired.values() {
            if !present.contains(&(route.clone(), detail.source)) {
                netlink.add_route(route, *detail)?;
                report.added += 1;
            }
        }

        if A::FAMILY_NUMBER == Ipv4Addr::FAMILY_NUMBER {
            let links = desired.values().map(|(route, _)| route.link);
            keep_forwarding(netlink, links.collect())?;
        }

        // Set up the routes that send pods' replies to other nodes through VXLAN. Only log a failure instead of marking
        // the node's network as unavailable, because pod-to-pod traffic does not depend on these routes.
        if let Err(error) =
            return_path::sync(netlink, self.tunnel_name(), local.pod_cidr, &return_routes)
        {
            tracing::warn!(%error, "failed to set up the routes that send reply packets through VXLAN; Services may be unreachable \
                 from other subnets");
        }
        Ok(tunnel_used)
    }

    /// Removes all of Trireme's routes and the VXLAN interface.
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
        remove_tunnels(&mut netlink, None)?;
        set_local_address(&mut netlink, None)
    }

    fn route_to_peer<A: Address>(
        &self,
        netlink: &mut Netlink,
        local: &FamilyConfig<A>,
        peer: &Peer<'_, A>,
    ) -> Result<(Route<A>, RouteDetail<A>), NetworkError> {
        let destination = peer.pod_cidr.subnet();
        let invalid = |reason| NetworkError::Range {
            range: destination.to_string(),
            usage: "a peer's pod CIDR",
            reason,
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
            && match &self.backend {
                Backend::Auto(tunnelled) => {
                    uplink.gateway.is_none() && !tunnelled.contains(peer.node)
                }
                other => *other == Backend::Direct,
            }
        {
            let route = Route {
                destination,
                gateway: uplink.gateway.or(Some(neighbour)),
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
        let link = self.tunnel(netlink, uplink_mtu)?;
        // The gateway is the address that is reserved for the peer node in its pod CIDR. Permanent FDB and neighbor
        // entries replace MAC learning and ARP, so no packets are flooded to all peers.
        let inner =
            AddressPool::node_address(destination).ok_or_else(|| invalid("it is too small"))?;
        if self.tunnel_name() == VXLAN_INTERFACE {
            let mac = vxlan_mac(peer.internal_ip);
            match peer.internal_ip {
                IpAddr::V4(end) => netlink.add_neighbour(link, end, mac, true)?,
                IpAddr::V6(end) => netlink.add_neighbour(link, end, mac, true)?,
            }
            netlink.add_neighbour(link, inner, mac, false)?;
        }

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

    fn tunnel(&self, netlink: &mut Netlink, uplink_mtu: u32) -> Result<u32, NetworkError> {
        let name = self.tunnel_name();
        let overhead = match self.node_ip {
            _ if name == wireguard::INTERFACE => WIREGUARD_OVERHEAD_BYTES,
            IpAddr::V4(_) => VXLAN_OVERHEAD_BYTES,
            IpAddr::V6(_) => VXLAN_OVERHEAD_IPV6_BYTES,
        };
        let mtu = self
            .mtu
            .unwrap_or(uplink_mtu.saturating_sub(overhead).max(1280));
        match netlink.find_link(name)? {
            Some(link) if link.mtu == mtu => return Ok(link.index),
            Some(_) => {}
            None if name == wireguard::INTERFACE => netlink.add_link(name, InfoKind::Wireguard)?,
            None => netlink.add_vxlan(
                name,
                VXLAN_ID,
                VXLAN_PORT,
                self.node_ip,
                vxlan_mac(self.node_ip),
                mtu,
            )?,
        }

        let link = netlink.link(name)?;
        netlink.configure_link(&link, mtu, self.tunnel_mac())?;
        sysctl::reapply_to_interface(name)?;
        self.add_tunnel_address(netlink, &link)?;
        Ok(link.index)
    }

    fn tunnel_mac(&self) -> Option<[u8; 6]> {
        (!self.uses_wireguard()).then(|| vxlan_mac(self.node_ip))
    }

    /// Undoes what other programs may have done to an existing tunnel. One that is a port of a bridge is deleted, so that
    /// it is created again.
    fn repair_tunnel(&self, netlink: &mut Netlink, link: &Link) -> Result<(), NetworkError> {
        if link.has_controller {
            return netlink.delete_link(link.index);
        }
        if !link.is_up || link.hardware != self.tunnel_mac() {
            netlink.configure_link(link, link.mtu, self.tunnel_mac())?;
        }
        self.add_tunnel_address(netlink, link)
    }

    fn add_tunnel_address(&self, netlink: &mut Netlink, link: &Link) -> Result<(), NetworkError> {
        // Assign the node's reserved address in its pod CIDR to the VXLAN interface. The node uses this address as the
        // source of its packets to remote pods, so that the replies also return through VXLAN.
        if let Some(local) = self
            .ipv4
            .and_then(|local| AddressPool::node_address(local.pod_cidr))
        {
            netlink.add_address(link.index, Cidr::single(local), AddressScope::Universe)?;
        }
        Ok(())
    }
}

/// Keeps IPv4 forwarding enabled on the interfaces that pod traffic arrives on. Network managers set it per interface.
fn keep_forwarding(netlink: &mut Netlink, links: BTreeSet<u32>) -> Result<(), NetworkError> {
    for index in links {
        if let Some(link) = netlink
            .link_by_index(index)?
            .filter(|link| link.name != "lo")
        {
            sysctl::keep(&format!("net/ipv4/conf/{}/forwarding", link.name), "1")?;
        }
    }
    Ok(())
}

/// Derives the VXLAN MAC address from the node's IP, so that peers can compute it without coordination.
fn vxlan_mac(node_ip: IpAddr) -> [u8; 6] {
    match node_ip {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            [0x02, 0x56, a, b, c, d]
        }
        // An IPv6 address does not fit in a MAC address, so use 40 bits of its FNV-1a hash. In a cluster of 5,000
        // nodes, the probability that any two nodes get the same hash is about 1 in 100,000.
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

fn remove_tunnels(netlink: &mut Netlink, except: Option<&str>) -> Result<(), NetworkError> {
    for name in [VXLAN_INTERFACE, wireguard::INTERFACE] {
        if except != Some(name)
            && let Some(link) = netlink.find_link(name)?
        {
            netlink.delete_link(link.index)?;
        }
    }
    Ok(())
}

/// Makes an address local without assigning it to an interface, so that the kernel never selects it as a source.
fn set_local_address(netlink: &mut Netlink, address: Option<Ipv4Addr>) -> Result<(), NetworkError> {
    let link = netlink.link("lo")?.index;
    let desired = address.map(|address| Route {
        destination: Cidr::single(address),
        gateway: None,
        link,
    });
    for route in netlink.own_routes_in(libc::RT_TABLE_LOCAL)? {
        if Some(&route) != desired.as_ref() {
            netlink.delete_route_in(libc::RT_TABLE_LOCAL, &route)?;
        }
    }
    desired.iter().try_for_each(|route| {
        netlink.add_route_in(libc::RT_TABLE_LOCAL, route, RouteDetail::default())
    })
}
