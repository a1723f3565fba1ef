//! Parses rtnetlink replies and their attributes.

use super::{Link, ROUTE_PROTOCOL, Route};
use crate::{Address, Cidr};

/// The `IFLA_*` and `RTA_*` constants from the kernel headers that are needed for parsing.
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_MASTER: u16 = 10;
const IFLA_IFALIAS: u16 = 20;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;

pub(super) struct Reply {
    pub kind: u16,
    pub body: Vec<u8>,
}

pub(crate) struct MessageHeader {
    pub kind: u16,
    pub flags: u16,
    pub sequence: u32,
    /// In a notification, the netlink port whose request has caused it.
    pub port: u32,
}

/// Splits the first netlink message from a datagram. Returns its header, its body and the remaining bytes.
pub(crate) fn split_message(bytes: &[u8]) -> Option<(MessageHeader, &[u8], &[u8])> {
    let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
    let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
    let sequence = u32::from_ne_bytes(bytes.get(8..12)?.try_into().ok()?);
    let flags = u16::from_ne_bytes(bytes.get(6..8)?.try_into().ok()?);
    let port = u32::from_ne_bytes(bytes.get(12..16)?.try_into().ok()?);
    let body = bytes.get(16..length)?;
    let next = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    let header = MessageHeader {
        kind,
        flags,
        sequence,
        port,
    };
    Some((header, body, next))
}

pub(crate) fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(rest.get(..2)?.try_into().ok()?));
        let kind = u16::from_ne_bytes(rest.get(2..4)?.try_into().ok()?) & 0x3fff;
        let value = rest.get(4..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

pub(super) fn number(value: &[u8]) -> Option<u32> {
    value.try_into().ok().map(u32::from_ne_bytes)
}

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value.strip_suffix(&[0]).unwrap_or(value)).into_owned()
}

/// Returns the name of the interface in a link message.
pub(crate) fn link_name(body: &[u8]) -> Option<String> {
    let (_, name) = attributes(body.get(16..)?).find(|(kind, _)| *kind == IFLA_IFNAME)?;
    Some(text(name))
}

pub(super) fn read_link(reply: &Reply) -> Option<Link> {
    if reply.kind != libc::RTM_NEWLINK {
        return None;
    }
    let mut link = Link {
        index: number(reply.body.get(4..8)?)?,
        is_up: number(reply.body.get(8..12)?)? & libc::IFF_UP as u32 != 0,
        ..Link::default()
    };
    for (kind, value) in attributes(reply.body.get(16..)?) {
        match kind {
            IFLA_IFNAME => link.name = text(value),
            IFLA_ADDRESS => link.hardware = value.try_into().ok(),
            IFLA_MASTER => link.has_controller = true,
            IFLA_MTU => link.mtu = number(value)?,
            IFLA_IFALIAS => link.alias = Some(text(value)),
            _ => {}
        }
    }
    Some(link)
}

/// Parses a route from an rtnetlink reply. If `own_table` is set, returns `None` unless the route is in that routing
/// table and its `protocol` field marks it as created by Trireme.
pub(super) fn read_route<A: Address>(reply: &Reply, own_table: Option<u8>) -> Option<Route<A>> {
    if reply.kind != libc::RTM_NEWROUTE {
        return None;
    }
    let header = reply.body.get(..12)?;
    let prefix = header[1];
    let table = header[4];
    let found_protocol = header[5];
    if own_table
        .is_some_and(|required_table| required_table != table || found_protocol != ROUTE_PROTOCOL)
    {
        return None;
    }
    let mut destination = A::from_number(0);
    let mut gateway = None;
    let mut link = 0;
    for (kind, value) in attributes(reply.body.get(12..)?) {
        match kind {
            RTA_DST => destination = A::read(value)?,
            RTA_GATEWAY => gateway = A::read(value),
            RTA_OIF => link = number(value)?,
            _ => {}
        }
    }
    Some(Route {
        destination: Cidr::new(destination, prefix)?,
        gateway,
        link,
    })
}

/// Returns the preferred source address in a route message.
pub(super) fn read_route_source<A: Address>(reply: &Reply) -> Option<A> {
    let (_, value) =
        attributes(reply.body.get(12..)?).find(|(kind, _)| *kind == libc::RTA_PREFSRC)?;
    A::read(value)
}
