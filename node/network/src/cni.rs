//! The routes and sysctls that pods need next to the work of CNI plugins.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use crate::netlink::{Netlink, Route, RouteDetail};
use crate::{Address, Cidr, NetworkError, run_in, sysctl};

/// Adds routes that keep traffic to `destinations` on its current path when the pod's default route changes.
pub fn pin_routes<A: Address>(netns: &Path, destinations: &[Cidr<A>]) -> Result<(), NetworkError> {
    run_in(netns, || {
        let mut pod = Netlink::open()?;
        for destination in destinations.iter().map(Cidr::subnet) {
            if let Some(current) = pod.route_to(destination.address())? {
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

/// Replaces the pod's default route in the gateway's IP family.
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
    pod.add_route(&route, RouteDetail::default())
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
