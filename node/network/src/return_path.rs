//! Policy routing that sends a pod's replies to a remote node through the VXLAN tunnel.
//!
//! When a node forwards or opens a NodePort, load balancer or host-to-ClusterIP connection, it uses its own address as
//! the source. NetworkPolicy and applications therefore see the same client address in every network topology. If the
//! destination pod is on another node, the pod's reply is addressed to the first node. The main routing table would
//! send that reply over the underlay network with the pod's address as the source, and a router that checks source
//! addresses would drop the reply.
//!
//! To avoid this, the nftables Service table sets [`MARK`] on the replies of connections that were addressed to a pod.
//! A routing rule looks up marked packets in [`TABLE`], which routes each VXLAN peer's address into the tunnel. All
//! other traffic between nodes stays on the underlay network. Only the pod's node needs this setup, so the peer node
//! may run any Trireme release.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use crate::netlink::{Netlink, Route, RouteDetail};

use crate::{Address, Cidr, NetworkError, sysctl};

/// The packet mark bit for a pod's replies to a remote node. A routing rule looks up marked packets in [`TABLE`], which
/// sends them through the VXLAN tunnel. The bit is not among those of portmap (0x2000), kube-proxy (0xc000), wg-quick
/// (0xca6c), or Calico and Tailscale (the upper 16).
pub(crate) const MARK: u32 = 0x1000;
/// The ID of the policy routing table for pods' replies to other nodes. It has a host route through the VXLAN tunnel to
/// each node that is reached by VXLAN.
const TABLE: u8 = 84;

/// Replaces the routes in the routing table `TABLE`, which sends pods' replies to other nodes through VXLAN. Also adds
/// the policy routing rule that selects that table, or removes the rule if `routes` is empty.
pub(crate) fn sync<A: Address>(
    netlink: &mut Netlink,
    tunnel: &str,
    pod_cidr: Cidr<A>,
    routes: &[Route<A>],
) -> Result<(), NetworkError> {
    if routes.is_empty() {
        return clear::<A>(netlink);
    }
    // Add the routing rule before the routes. A kernel without policy routing would wrongly put the routes into the
    // main table. Such a kernel rejects the rule, so the sync stops before any route is added.
    //
    // The rule matches on the source address as well as the mark. The outer VXLAN packet inherits the mark from the
    // inner packet, and would otherwise be routed into the tunnel again.
    netlink.add_rule(pod_cidr, MARK, TABLE)?;
    if A::FAMILY_NUMBER == Ipv4Addr::FAMILY_NUMBER {
        // Packets that arrive from the tunnel are marked too. With `src_valid_mark`, the reverse-path filter uses the
        // mark when it looks up the route back to the sender. The lookup then finds the route through the tunnel, so
        // the filter accepts these packets even in strict mode.
        let setting = format!("net/ipv4/conf/{tunnel}/src_valid_mark");
        sysctl::keep(&setting, "1")?;
    }

    let present = BTreeSet::from_iter(netlink.own_routes_in::<A>(TABLE)?);
    let desired: BTreeSet<Route<A>> = routes.iter().cloned().collect();
    for route in present.difference(&desired) {
        netlink.delete_route_in(TABLE, route)?;
    }
    let detail = RouteDetail {
        onlink: true,
        ..RouteDetail::default()
    };
    for route in desired.difference(&present) {
        netlink.add_route_in(TABLE, route, detail)?;
    }
    Ok(())
}

/// Removes the policy routing rule and the routes that send pods' replies through VXLAN, for one IP family.
pub(crate) fn clear<A: Address>(netlink: &mut Netlink) -> Result<(), NetworkError> {
    netlink.delete_rules::<A>(TABLE)?;
    for route in netlink.own_routes_in::<A>(TABLE)? {
        netlink.delete_route_in(TABLE, &route)?;
    }
    Ok(())
}
