//! Host ports on 127.0.0.1. The kernel drops packets with a loopback address on a pod's veth unless `route_localnet` is
//! set for that veth, so this module sets it. Packets with a loopback address that arrive from any other interface are
//! still blocked by the `from_elsewhere` chain of the Service table.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use super::ServiceRule;
use crate::netlink::Netlink;
use crate::pod::LINK_PREFIX;
use crate::{Address, NetworkError, sysctl};

/// Sets `route_localnet` on the veth of each pod that is reachable through a port on 127.0.0.1. If this fails, it is
/// retried at the next change of the Service rules.
pub(super) fn enable<A: Address, R: Borrow<ServiceRule<A>>>(rules: &[R]) {
    let served = rules.iter().map(Borrow::borrow).filter(|rule| {
        let on_node_port = rule.at_loopback && rule.node_port.is_some();
        let mut host_ips = rule.host_ips.iter().map(|ip| -> IpAddr { (*ip).into() });
        on_node_port || host_ips.any(|ip| ip.is_loopback())
    });
    let pods: BTreeSet<A> = served
        .flat_map(|rule| rule.endpoints.iter().map(|endpoint| endpoint.address))
        .collect();
    if !pods.is_empty()
        && let Err(error) = set_route_localnet(&pods)
    {
        tracing::warn!(%error, "failed to enable route_localnet; host ports are not reachable on 127.0.0.1");
    }
}

fn set_route_localnet<A: Address>(pods: &BTreeSet<A>) -> Result<(), NetworkError> {
    let mut netlink = Netlink::open()?;
    for pod in pods {
        let Some(route) = netlink.route_to(*pod)? else {
            continue;
        };
        // Only change pod veths, never an interface that carries other traffic.
        if let Some(link) = netlink.link_by_index(route.link)?
            && link.name.starts_with(LINK_PREFIX)
        {
            let setting = format!("net/ipv4/conf/{}/route_localnet", link.name);
            sysctl::keep(&setting, "1")?;
        }
    }
    Ok(())
}
