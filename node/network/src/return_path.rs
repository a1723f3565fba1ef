//! Policy routing that returns pods' replies to remote nodes through the VXLAN tunnel.
//!
//! A node uses its own address as the source of NodePort, load balancer and host-to-ClusterIP connections, so that
//! NetworkPolicy and applications see the same client in every topology. The main routing table would send the pod's
//! reply to that address over the underlay network, with the pod's address as source, and a router that checks source
//! addresses would drop it.
//!
//! The Service table therefore sets [`MARK`] on replies of connections that were addressed to a pod, and a routing rule
//! looks marked packets up in [`TABLE`], which routes each VXLAN peer's address into the tunnel. All other traffic
//! between nodes stays on the underlay network. Only the pod's node needs this setup, so the peer may run any release.

use std::net::Ipv4Addr;

use crate::namespace::set_sysctl;
use crate::netlink::{Netlink, Route, RouteDetail};
use crate::route::VXLAN_INTERFACE;
use crate::{Address, Cidr, NetworkError};

/// The packet mark bit that selects [`TABLE`].
pub(crate) const MARK: u32 = 0x2000;
/// The routing table with a host route to each VXLAN peer.
const TABLE: u8 = 84;

/// Sets the table's contents to `routes`, and adds or removes the rule that selects it.
pub(crate) fn sync<A: Address>(
    netlink: &mut Netlink,
    pod_cidr: Cidr<A>,
    routes: &[Route<A>],
) -> Result<(), NetworkError> {
    if routes.is_empty() {
        return clear::<A>(netlink);
    }
    // Add the routing rule before the routes: a kernel without policy routing rejects the rule, but would add the
    // routes to the main table. The rule matches on the source address because the outer VXLAN packet inherits the mark
    // and must not enter the tunnel again.
    netlink.add_rule(pod_cidr, MARK, TABLE)?;
    if A::FAMILY == Ipv4Addr::FAMILY {
        // Packets from the tunnel are marked too. With this setting the reverse-path filter uses the mark, finds the
        // route back through the tunnel, and accepts them even in strict mode.
        let setting = format!("net/ipv4/conf/{VXLAN_INTERFACE}/src_valid_mark");
        set_sysctl(&setting, "1")?;
    }
    let present = netlink.own_routes_in::<A>(TABLE)?;
    for route in present.iter().filter(|route| !routes.contains(route)) {
        netlink.delete_route_in(TABLE, route)?;
    }
    let detail = RouteDetail {
        onlink: true,
        ..RouteDetail::default()
    };
    for route in routes.iter().filter(|route| !present.contains(route)) {
        netlink.add_route_in(TABLE, route, detail)?;
    }
    Ok(())
}

/// Removes the rule and the routes of one IP family.
pub(crate) fn clear<A: Address>(netlink: &mut Netlink) -> Result<(), NetworkError> {
    netlink.delete_rules::<A>(TABLE)?;
    for route in netlink.own_routes_in::<A>(TABLE)? {
        netlink.delete_route_in(TABLE, &route)?;
    }
    Ok(())
}
