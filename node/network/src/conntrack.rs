//! Deletes the conntrack entries of removed endpoints and peers, and of reused pod IPs. It uses ctnetlink directly, so the
//! `conntrack` tool is not required.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::netfilter::{Messages, NLM_F_ACK, NLM_F_DUMP, Netfilter, attribute};
use crate::netlink::attributes;
use crate::{Address, NetworkError, Protocol};

/// Constants from `linux/netfilter/nfnetlink_conntrack.h`.
const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_STATUS_MASK: u16 = 26;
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
/// Status bits from `linux/netfilter/nf_conntrack_common.h`.
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_DST_NAT: u32 = 1 << 5;

/// Selects the entries of a protocol in which the bits of `status_mask` equal `status`.
#[derive(Clone, Copy)]
struct Selector {
    /// `None` selects all protocols.
    protocol: Option<Protocol>,
    status: u32,
    status_mask: u32,
}

const ALL: Selector = Selector {
    protocol: None,
    status: 0,
    status_mask: 0,
};
const ALL_UDP: Selector = Selector {
    protocol: Some(Protocol::Udp),
    ..ALL
};
const UNANSWERED_UDP_WITHOUT_DNAT: Selector = Selector {
    protocol: Some(Protocol::Udp),
    status: 0,
    status_mask: IPS_DST_NAT | IPS_SEEN_REPLY,
};
const UNANSWERED_TCP: Selector = Selector {
    protocol: Some(Protocol::Tcp),
    status: IPS_DST_NAT,
    status_mask: IPS_DST_NAT | IPS_SEEN_REPLY,
};

/// One endpoint of a Service's address and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Translation {
    /// `None` for a node port, which has all addresses of the node.
    pub address: Option<IpAddr>,
    pub port: u16,
    pub endpoint: SocketAddr,
}

/// A conntrack entry. It holds the client's address and port, the destination before DNAT, and the source of the
/// replies, which is the destination after DNAT. The ports are zero in a protocol without ports, such as ICMP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow<A = Ipv4Addr> {
    pub client: A,
    pub client_port: u16,
    pub destination: A,
    pub destination_port: u16,
    pub reply_source: A,
    pub reply_source_port: u16,
}

impl<A: Address> Flow<A> {
    pub(crate) fn has_dnat(&self) -> bool {
        self.destination != self.reply_source || self.destination_port != self.reply_source_port
    }

    fn is_from_or_to(&self, address: A) -> bool {
        self.client == address || self.reply_source == address
    }

    pub(crate) fn uses_any(&self, translations: &BTreeSet<Translation>) -> bool {
        [Some(self.destination.into()), None]
            .into_iter()
            .any(|address| {
                translations.contains(&Translation {
                    address,
                    port: self.destination_port,
                    endpoint: SocketAddr::new(self.reply_source.into(), self.reply_source_port),
                })
            })
    }
}

/// Deletes the UDP conntrack entries of one IP family for which `stale` returns true, and returns the number of deleted
/// entries. The next packet of an affected flow is evaluated against the current nftables rules.
pub fn delete_stale_udp<A: Address>(
    stale: impl Fn(&Flow<A>) -> bool,
) -> Result<usize, NetworkError> {
    delete(ALL_UDP, &stale)
}

/// Deletes the UDP entries that have neither DNAT nor a reply, and returns their number. They include the flows that began
/// while the Service table was missing, which would otherwise never reach an endpoint.
pub fn delete_untranslated_udp() -> Result<usize, NetworkError> {
    let ipv4 = delete::<Ipv4Addr>(UNANSWERED_UDP_WITHOUT_DNAT, &|_| true)?;
    let ipv6 = delete::<Ipv6Addr>(UNANSWERED_UDP_WITHOUT_DNAT, &|_| true)?;
    Ok(ipv4 + ipv6)
}

/// Deletes the entries of the TCP connections that `removed` endpoints have never answered, and returns their number.
/// Such an entry lasts two minutes, and sends each new connection with the same source port to the same endpoint.
/// Established connections are kept, so that they can finish.
///
/// The kernel scans its whole table, so the caller must limit the rate of calls.
pub fn delete_unanswered_tcp(removed: &BTreeSet<Translation>) -> Result<usize, NetworkError> {
    let mut deleted = 0;
    if removed
        .iter()
        .any(|translation| translation.endpoint.is_ipv4())
    {
        deleted += delete::<Ipv4Addr>(UNANSWERED_TCP, &|flow| flow.uses_any(removed))?;
    }
    if removed
        .iter()
        .any(|translation| translation.endpoint.is_ipv6())
    {
        deleted += delete::<Ipv6Addr>(UNANSWERED_TCP, &|flow| flow.uses_any(removed))?;
    }
    Ok(deleted)
}

/// Deletes all entries from or to a new pod's address, and returns their number. They belong to an earlier pod with that
/// address, and NetworkPolicies do not filter the packets of an existing entry.
pub fn delete_flows_of(address: IpAddr) -> Result<usize, NetworkError> {
    match address {
        IpAddr::V4(address) => delete(ALL, &|flow| flow.is_from_or_to(address)),
        IpAddr::V6(address) => delete(ALL, &|flow| flow.is_from_or_to(address)),
    }
}

fn delete<A: Address>(
    selector: Selector,
    stale: &dyn Fn(&Flow<A>) -> bool,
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
        |bytes| {
            // Kernels before 5.15 ignore this filter, so `read_flow` also applies it.
            if selector.status_mask != 0 {
                attribute(bytes, CTA_STATUS, &selector.status.to_be_bytes());
                attribute(bytes, CTA_STATUS_MASK, &selector.status_mask.to_be_bytes());
            }
        },
    );
    netfilter
        .dump(&request, |body| {
            if let Some((flow, original)) =
                body.get(4..).and_then(|entry| read_flow(entry, selector))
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
                attribute(bytes, CTA_TUPLE_ORIG | NESTED, original);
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

/// Parses an entry if it is selected. Also returns the raw original tuple, which identifies the entry for deletion.
fn read_flow<A: Address>(body: &[u8], selector: Selector) -> Option<(Flow<A>, &[u8])> {
    let (_, status) = attributes(body).find(|(kind, _)| *kind == CTA_STATUS)?;
    if u32::from_be_bytes(status.try_into().ok()?) & selector.status_mask != selector.status {
        return None;
    }

    let (_, original) = attributes(body).find(|(kind, _)| *kind == CTA_TUPLE_ORIG)?;
    let (_, reply) = attributes(body).find(|(kind, _)| *kind == CTA_TUPLE_REPLY)?;
    let original_tuple = read_tuple(original, selector.protocol)?;
    let reply_tuple = read_tuple(reply, selector.protocol)?;
    let flow = Flow {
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

fn read_tuple<A: Address>(bytes: &[u8], protocol: Option<Protocol>) -> Option<Tuple<A>> {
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
    let protocol_number = *number(CTA_PROTO_NUM)?.first()?;
    if protocol.is_some_and(|protocol| protocol.number() != protocol_number) {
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
        source_port: port(CTA_PROTO_SRC_PORT).unwrap_or(0),
        destination_port: port(CTA_PROTO_DST_PORT).unwrap_or(0),
    })
}
