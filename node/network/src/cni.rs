//! The routes, rules and sysctls that pods need next to the work of CNI plugins.

use std::net::{IpAddr, Ipv6Addr};

use std::path::Path;
use std::process::Command;

use netlink_packet_route::route::RouteHeader;

use crate::netlink::{Netlink, Route, RouteDetail};
use crate::pod::{POD_GATEWAY, POD_GATEWAY_IPV6, POD_INTERFACE};
use crate::{Address, Cidr, NetworkError, nft, run_in, sysctl};

/// A routing table in the pod's namespace that no rule selects. It lists the destinations of [`pin_routes`] on the loopback
/// interface, because the kernel deletes the routes themselves with the pod's interface.
const PINNED_TABLE: u8 = 84;
/// The routing table in the pod's namespace that keeps the primary network's default route for [`pin_replies`].
const REPLY_TABLE: u8 = 85;
/// Marks the packets of the connections that a pod opens, which must not use [`REPLY_TABLE`].
const OUTBOUND_MARK: u32 = 0x1000;

/// Adds routes that keep traffic to `destinations` on its current path when the pod's default route changes.
pub fn pin_routes<A: Address>(netns: &Path, destinations: &[Cidr<A>]) -> Result<(), NetworkError> {
    run_in(netns, || {
        let mut pod = Netlink::open()?;
        for destination in destinations.iter().map(Cidr::subnet) {
            // The first address of the cluster CIDR can be in the pod's own subnet, which has no gateway.
            let routes = [
                pod.route_to(destination.address())?,
                pod.route_to(destination.last())?,
            ];
            if let Some(current) = routes
                .into_iter()
                .flatten()
                .find(|route| route.gateway.is_some())
            {
                let listed = Route {
                    destination,
                    gateway: None,
                    link: pod.link("lo")?.index,
                };
                // A kernel without policy routing puts this into the main table, where the next route replaces it.
                pod.add_route_in(PINNED_TABLE, &listed, RouteDetail::default())?;
                pod.add_route(
                    &Route {
                        destination,
                        ..current
                    },
                    RouteDetail::default(),
                )?;
            }
        }
        Ok(())
    })?
}

/// Keeps the replies from the pod's primary address, which is in one of `pod_cidrs`, on the current default route.
/// Connections that the pod opens follow the main table, even if they have that address.
pub fn pin_replies<A: Address>(netns: &Path, pod_cidrs: &[Cidr<A>]) -> Result<(), NetworkError> {
    run_in(netns, || {
        let mut pod = Netlink::open()?;
        let Some(current) = pod.route_to(distant_address::<A>())? else {
            return Ok(());
        };
        let default = Route {
            destination: Cidr::new(A::from_number(0), 0).expect("0 is a valid prefix length"),
            ..current
        };
        pod.add_route_in(REPLY_TABLE, &default, RouteDetail::default())?;

        for cidr in pod_cidrs {
            // The pods of one bridge reach each other without the gateway.
            pod.add_subnet_rule(*cidr, RouteHeader::RT_TABLE_MAIN)?;
            pod.add_unmarked_rule(*cidr, OUTBOUND_MARK, REPLY_TABLE)?;
        }

        // The mark makes the kernel route a packet again. The chain runs after those of the mesh.
        let script = format!(
            "table inet trireme_outbound {{}}
delete table inet trireme_outbound
table inet trireme_outbound {{
\tchain output {{
\t\ttype route hook output priority 200; policy accept;
\t\toifname {POD_INTERFACE:?} ct direction original meta mark set meta mark | {OUTBOUND_MARK:#x}
\t}}
}}
"
        );
        nft::apply("the pod's rules for outbound connections", &script)
    })?
}

/// Returns an address that only a default route covers: it is not private, link-local or multicast.
fn distant_address<A: Address>() -> A {
    A::from_number(1 << (A::BITS - 3))
}

/// Decides which network has the default route, once the secondary networks are attached. Returns `None` if the primary
/// network had none, and true if a secondary network has taken it.
///
/// A route that was taken is removed from the primary network for good, so that traffic for a VPN cannot fall back to it.
pub fn settle_default_route<A: Address>(netns: &Path) -> Result<Option<bool>, NetworkError> {
    run_in(netns, || {
        let mut pod = Netlink::open()?;
        let Some(primary) = pod.own_routes_in::<A>(REPLY_TABLE)?.pop() else {
            return Ok(None);
        };
        let current = pod.route_to(distant_address::<A>())?;
        // IPv6 merges two default routes into one, and spreads the connections over both.
        let is_taken = current.is_none_or(|route| route.link != primary.link)
            || pod.has_multipath_default_route::<A>()?;

        if is_taken {
            pod.delete_any_route(&primary)?;
        } else {
            let listed = Route {
                gateway: None,
                link: pod.link("lo")?.index,
                ..primary
            };
            pod.add_route_in(PINNED_TABLE, &listed, RouteDetail::default())?;
        }
        Ok(Some(is_taken))
    })?
}

/// Adds the routes of [`pin_routes`] and [`pin_replies`] again, via the gateway of `default`. Returns true if the pod has
/// such routes. They include the default route unless a secondary network has taken it.
pub(crate) fn restore_pinned_routes<A: Address>(
    pod: &mut Netlink,
    default: &Route<A>,
) -> Result<bool, NetworkError> {
    let listed = pod.own_routes_in::<A>(PINNED_TABLE)?;
    if listed.is_empty() {
        return Ok(false);
    }

    for entry in &listed {
        let route = Route {
            destination: entry.destination,
            ..*default
        };
        pod.add_route(&route, RouteDetail::default())?;
    }
    pod.add_route_in(REPLY_TABLE, default, RouteDetail::default())?;
    Ok(true)
}

/// Sets all interfaces of a network namespace down, so that their addresses can be used again.
pub fn disconnect(netns: &Path) -> Result<(), NetworkError> {
    run_in(netns, || {
        let mut pod = Netlink::open()?;
        pod.links()?
            .iter()
            .try_for_each(|link| pod.set_down(link.index))
    })?
}

/// Replaces the pod's default routes in the gateway's IP family.
pub fn set_default_route(
    netns: &Path,
    interface: &str,
    gateway: IpAddr,
) -> Result<(), NetworkError> {
    run_in(netns, || match gateway {
        IpAddr::V4(gateway) => replace_default_route(interface, gateway),
        IpAddr::V6(gateway) => replace_default_route(interface, gateway),
    })?
}

fn replace_default_route<A: Address>(interface: &str, gateway: A) -> Result<(), NetworkError> {
    let mut pod = Netlink::open()?;
    let route = Route {
        destination: Cidr::new(A::from_number(0), 0).expect("0 is a valid prefix length"),
        gateway: Some(gateway),
        link: pod.link(interface)?.index,
    };
    pod.delete_default_routes::<A>()?;
    pod.add_route(&route, RouteDetail::default())
}

/// Sends the replies to the node's probes, whose source addresses are link-local, through the pod's current gateways.
pub fn pin_probe_routes(netns: &Path) -> Result<(), NetworkError> {
    pin_routes(netns, &[Cidr::single(POD_GATEWAY)])?;
    run_in(netns, || {
        let mut pod = Netlink::open()?;
        let documentation_address = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
        match pod.route_to(documentation_address) {
            Ok(Some(default)) => pod.add_route(
                &Route {
                    destination: Cidr::single(POD_GATEWAY_IPV6),
                    ..default
                },
                RouteDetail::default(),
            ),
            // The lookup fails on a kernel without IPv6.
            Ok(None) | Err(_) => Ok(()),
        }
    })?
}

/// Restricts the IPv6 link-local address of a pod's primary interface to ICMPv6. Pods on a bridge could otherwise use it
/// to bypass NetworkPolicies and the mesh.
pub fn restrict_link_local(netns: &Path) -> Result<(), NetworkError> {
    const TRANSPORT: &str = "meta l4proto { tcp, udp, sctp }";
    let script = format!(
        "table ip6 trireme_link_local {{
\tchain input {{
\t\ttype filter hook prerouting priority -300; policy accept;
\t\tiifname {POD_INTERFACE:?} ip6 daddr {{ fe80::/10, ff02::/16 }} {TRANSPORT} drop
\t}}
\tchain output {{
\t\ttype filter hook output priority 0; policy accept;
\t\toifname {POD_INTERFACE:?} ip6 saddr fe80::/10 {TRANSPORT} drop
\t}}
}}
"
    );
    run_in(netns, || {
        if !sysctl::kernel_has_ipv6() {
            return Ok(());
        }
        nft::apply("the pod's rules for link-local addresses", &script)
    })?
}

/// Passes the traffic between the pods of a bridge through nftables, so that Services and NetworkPolicies apply to it.
pub fn filter_bridged_traffic() -> Result<(), NetworkError> {
    const IPV4: &str = "net/bridge/bridge-nf-call-iptables";
    const IPV6: &str = "net/bridge/bridge-nf-call-ip6tables";
    if sysctl::read(IPV4).is_none() {
        // If this fails, so does the next step.
        let _ = Command::new("modprobe").arg("br_netfilter").output();
    }
    sysctl::keep(IPV4, "1")?;
    sysctl::keep(IPV6, "1")
}
