//! L2 segment lookup. An address can only be announced with ARP on an interface where it is directly reachable.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::NetworkError;
use crate::netlink::Netlink;

/// Maps each address to the index of the interface on which the address is directly reachable. Addresses behind a
/// router and the host's own addresses are omitted.
pub fn links_to(
    addresses: impl IntoIterator<Item = Ipv4Addr>,
) -> Result<BTreeMap<Ipv4Addr, u32>, NetworkError> {
    let mut netlink = Netlink::open()?;
    let loopback = netlink.link("lo")?.index;
    let mut links = BTreeMap::new();
    for address in addresses {
        if let Some(route) = netlink.route_to(address)?
            && route.gateway.is_none()
            && route.link != loopback
        {
            links.insert(address, route.link);
        }
    }
    Ok(links)
}

/// Maps interface names to their indexes, omitting those that do not exist.
pub fn links_named(
    names: impl IntoIterator<Item = String>,
) -> Result<BTreeMap<String, u32>, NetworkError> {
    let mut netlink = Netlink::open()?;
    let mut links = BTreeMap::new();
    for name in names {
        if let Some(link) = netlink.find_link(&name)? {
            links.insert(name, link.index);
        }
    }
    Ok(links)
}
