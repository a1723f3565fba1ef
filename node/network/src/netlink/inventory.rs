//! A snapshot of the kernel's routing state, to find out what differs from the desired state and what a sync has changed.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_route::neighbour::NeighbourMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::reply::{Reply, number};
use super::{Link, Netlink, ROUTE_PROTOCOL, attributes};
use crate::NetworkError;

/// The `FRA_PROTOCOL` attribute of a routing rule.
const RULE_PROTOCOL: u16 = 21;

/// An object in the kernel's routing state. Interfaces are identified by their index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    /// A route with Trireme's protocol number.
    Route {
        table: u8,
        destination: IpAddr,
        prefix: u8,
        gateway: Option<IpAddr>,
        source: Option<IpAddr>,
        link: u32,
    },
    /// A routing rule with Trireme's protocol number.
    Rule {
        family: u8,
        table: u8,
    },
    Address {
        link: u32,
        address: IpAddr,
    },
    /// A permanent entry of a neighbour table, or of a VXLAN interface's forwarding database.
    Neighbour {
        link: u32,
        address: IpAddr,
        hardware: [u8; 6],
    },
}

impl fmt::Display for Entry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Entry::Route {
                destination,
                prefix,
                ..
            } => write!(out, "the route to {destination}/{prefix}"),
            Entry::Rule { table, .. } => write!(out, "the routing rule for table {table}"),
            Entry::Address { address, .. } => write!(out, "the address {address}"),
            Entry::Neighbour { address, .. } => write!(out, "the neighbour entry for {address}"),
        }
    }
}

pub(crate) struct Inventory {
    pub links: Vec<Link>,
    pub entries: BTreeSet<Entry>,
}

impl Netlink {
    pub fn inventory(&mut self) -> Result<Inventory, NetworkError> {
        let mut forwarding_entries = NeighbourMessage::default();
        forwarding_entries.header.family = AddressFamily::Bridge;
        let requests = [
            RouteNetlinkMessage::GetRoute(Default::default()),
            RouteNetlinkMessage::GetRule(Default::default()),
            RouteNetlinkMessage::GetAddress(Default::default()),
            RouteNetlinkMessage::GetNeighbour(Default::default()),
            RouteNetlinkMessage::GetNeighbour(forwarding_entries),
        ];

        let mut entries = BTreeSet::new();
        for request in requests {
            match self.request(request, NLM_F_DUMP) {
                Ok(replies) => entries.extend(replies.iter().filter_map(read_entry)),
                // A kernel without policy routing has no rules.
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {}
                Err(error) => return Err(NetworkError::netlink("list the routing state")(error)),
            }
        }
        Ok(Inventory {
            links: self.links()?,
            entries,
        })
    }

    /// Returns true if an interface has the address.
    pub fn has_address(&mut self, link: u32, address: IpAddr) -> Result<bool, NetworkError> {
        Ok(self
            .address_entries()?
            .contains(&Entry::Address { link, address }))
    }

    /// Returns the addresses of all interfaces.
    pub fn addresses(&mut self) -> Result<BTreeSet<IpAddr>, NetworkError> {
        let entries = self.address_entries()?.into_iter();
        let addresses = entries.filter_map(|entry| match entry {
            Entry::Address { address, .. } => Some(address),
            _ => None,
        });
        Ok(addresses.collect())
    }

    fn address_entries(&mut self) -> Result<Vec<Entry>, NetworkError> {
        let replies = self
            .request(
                RouteNetlinkMessage::GetAddress(Default::default()),
                NLM_F_DUMP,
            )
            .map_err(NetworkError::netlink("list the addresses"))?;
        Ok(replies.iter().filter_map(read_entry).collect())
    }
}

fn read_entry(reply: &Reply) -> Option<Entry> {
    let body = reply.body.as_slice();
    let header_bytes = if reply.kind == libc::RTM_NEWADDR {
        8
    } else {
        12
    };
    let (header, rest) = body.split_at_checked(header_bytes)?;
    let attribute = |wanted: u16| Some(attributes(rest).find(|(kind, _)| *kind == wanted)?.1);
    let address = |wanted: u16| {
        let bytes = attribute(wanted)?;
        <[u8; 4]>::try_from(bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
            .ok()
    };
    let is_permanent = || u16::from_ne_bytes([header[8], header[9]]) & libc::NUD_PERMANENT != 0;

    match reply.kind {
        libc::RTM_NEWROUTE if header[5] == ROUTE_PROTOCOL => Some(Entry::Route {
            table: header[4],
            destination: address(libc::RTA_DST)?,
            prefix: header[1],
            gateway: address(libc::RTA_GATEWAY),
            source: address(libc::RTA_PREFSRC),
            link: number(attribute(libc::RTA_OIF)?)?,
        }),
        libc::RTM_NEWRULE if attribute(RULE_PROTOCOL)? == [ROUTE_PROTOCOL] => Some(Entry::Rule {
            family: header[0],
            table: header[4],
        }),
        libc::RTM_NEWADDR => Some(Entry::Address {
            link: number(&header[4..8])?,
            // On a point-to-point link, `IFA_ADDRESS` is the peer's address.
            address: address(libc::IFA_LOCAL).or_else(|| address(libc::IFA_ADDRESS))?,
        }),
        libc::RTM_NEWNEIGH if is_permanent() => Some(Entry::Neighbour {
            link: number(&header[4..8])?,
            address: address(libc::NDA_DST)?,
            hardware: attribute(libc::NDA_LLADDR)?.try_into().ok()?,
        }),
        _ => None,
    }
}
