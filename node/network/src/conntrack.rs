//! Deletes stale UDP conntrack entries whose endpoint was removed, as kube-proxy does. It uses ctnetlink directly, so
//! the `conntrack` tool is not required.

use std::net::Ipv4Addr;

use crate::netfilter::{Messages, NLM_F_ACK, NLM_F_DUMP, Netfilter};
use crate::netlink::attributes;
use crate::{Address, NetworkError};

/// Constants from `linux/netfilter/nfnetlink_conntrack.h`.
const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
/// The conntrack netlink attribute types for source and destination addresses, each as `[IPv4, IPv6]`. The kernel names
/// are `CTA_IP_V4_SRC`, `CTA_IP_V6_SRC`, `CTA_IP_V4_DST` and `CTA_IP_V6_DST`. A conntrack tuple contains only the
/// attributes of its own IP family.
const CTA_IP_SRC: [u16; 2] = [1, 3];
const CTA_IP_DST: [u16; 2] = [2, 4];
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const NESTED: u16 = libc::NLA_F_NESTED as u16;
const UDP: u8 = 17;

/// A UDP conntrack entry. It holds the client's address and port, the destination before DNAT, and the source of the
/// replies, which is the destination after DNAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpFlow<A = Ipv4Addr> {
    pub client: A,
    pub client_port: u16,
    pub destination: A,
    pub destination_port: u16,
    pub reply_source: A,
    pub reply_source_port: u16,
}

/// Deletes the UDP conntrack entries of one IP family for which `stale` returns true, and returns the number of deleted
/// entries. The next packet of an affected flow is evaluated against the current nftables rules.
pub fn delete_stale_udp<A: Address>(
    stale: impl Fn(&UdpFlow<A>) -> bool,
) -> Result<usize, NetworkError> {
    let mut netfilter =
        Netfilter::open().map_err(NetworkError::netlink("open a conntrack netlink socket"))?;
    let mut found: Vec<Vec<u8>> = Vec::new();
    let mut request = Messages::default();
    request.message(
        NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_GET,
        NLM_F_DUMP,
        A::FAMILY_NUMBER,
        0,
        |_| {},
    );
    netfilter
        .dump(&request, |body| {
            if let Some((flow, original)) = body.get(4..).and_then(read_flow)
                && stale(&flow)
            {
                found.push(original.to_vec());
            }
        })
        .map_err(NetworkError::netlink("list conntrack entries"))?;

    let mut deleted = 0;
    for original in &found {
        let mut request = Messages::default();
        request.message(
            NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_DELETE,
            NLM_F_ACK,
            A::FAMILY_NUMBER,
            0,
            |bytes| {
                crate::netfilter::attribute(bytes, CTA_TUPLE_ORIG | NESTED, original);
            },
        );
        match netfilter.transact(&request, request.sequence) {
            Ok(()) => deleted += 1,
            // The conntrack entry expired between being listed and being deleted, which is not an error.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            Err(error) => return Err(NetworkError::netlink("delete a conntrack entry")(error)),
        }
    }
    Ok(deleted)
}

/// Parses a UDP conntrack entry. Also returns the raw original tuple, which identifies the entry for deletion.
fn read_flow<A: Address>(body: &[u8]) -> Option<(UdpFlow<A>, &[u8])> {
    let (_, original) = attributes(body).find(|(kind, _)| *kind == CTA_TUPLE_ORIG)?;
    let (_, reply) = attributes(body).find(|(kind, _)| *kind == CTA_TUPLE_REPLY)?;
    let original_tuple = read_tuple(original)?;
    let reply_tuple = read_tuple(reply)?;
    let flow = UdpFlow {
        client: original_tuple.source,
        client_port: original_tuple.source_port,
        destination: original_tuple.destination,
        destination_port: original_tuple.destination_port,
        reply_source: reply_tuple.source,
        reply_source_port: reply_tuple.source_port,
    };
    Some((flow, original))
}

struct Tuple<A> {
    source: A,
    destination: A,
    source_port: u16,
    destination_port: u16,
}

fn read_tuple<A: Address>(bytes: &[u8]) -> Option<Tuple<A>> {
    let part = |attribute_kind: u16| {
        attributes(bytes)
            .find(|(kind, _)| *kind == attribute_kind)
            .map(|(_, value)| value)
    };
    let addresses = part(CTA_TUPLE_IP)?;
    let ports = part(CTA_TUPLE_PROTO)?;
    let address = |attribute_kind: [u16; 2]| {
        let (_, value) = attributes(addresses).find(|(kind, _)| attribute_kind.contains(kind))?;
        A::read(value)
    };
    let number = |attribute_kind: u16| {
        attributes(ports)
            .find(|(kind, _)| *kind == attribute_kind)
            .map(|(_, value)| value)
    };
    if number(CTA_PROTO_NUM)?.first() != Some(&UDP) {
        return None;
    }

    let port = |attribute_kind: u16| {
        number(attribute_kind)?
            .try_into()
            .ok()
            .map(u16::from_be_bytes)
    };
    Some(Tuple {
        source: address(CTA_IP_SRC)?,
        destination: address(CTA_IP_DST)?,
        source_port: port(CTA_PROTO_SRC_PORT)?,
        destination_port: port(CTA_PROTO_DST_PORT)?,
    })
}
