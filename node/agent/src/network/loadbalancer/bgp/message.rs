//! BGP messages (RFC 4271), with four-octet AS numbers (RFC 6793) and communities (RFC 1997, RFC 8092).

use std::io;
use std::net::Ipv4Addr;
use tokio::io::{AsyncRead, AsyncReadExt};
use trireme_model::metallb::bgp::{Attributes, MAX_COMMUNITIES, Peer};
use trireme_network::Cidr;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_BYTES: usize = 19;
const MAX_MESSAGE_BYTES: usize = 4096;
const VERSION: u8 = 4;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;

const CAPABILITIES: u8 = 2;
const IPV4_UNICAST: [u8; 6] = [1, 4, 0, 1, 0, 1];
const FOUR_OCTET_ASN: u8 = 65;
/// Stands for an AS number that does not fit into two bytes.
const AS_TRANS: u16 = 23456;
const AS_SEQUENCE: u8 = 2;

// The flags and the type of each path attribute. All have a two-byte length.
const ORIGIN: [u8; 2] = [0x50, 1];
const AS_PATH: [u8; 2] = [0x50, 2];
const NEXT_HOP: [u8; 2] = [0x50, 3];
const LOCAL_PREF: [u8; 2] = [0x50, 5];
const COMMUNITIES: [u8; 2] = [0xd0, 8];
const LARGE_COMMUNITIES: [u8; 2] = [0xd0, 32];

/// The contents of a peer's OPEN message.
pub(super) struct Open {
    pub asn: u32,
    pub hold_time_s: u16,
    pub has_four_octet_asn: bool,
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    [
        &MARKER[..],
        &((HEADER_BYTES + body.len()) as u16).to_be_bytes(),
        &[kind],
        body,
    ]
    .concat()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

fn prefix(cidr: Cidr) -> Vec<u8> {
    [
        &[cidr.prefix()],
        &cidr.network().octets()[..cidr.prefix().div_ceil(8).into()],
    ]
    .concat()
}

pub(super) fn open(peer: &Peer, router_id: Ipv4Addr) -> Vec<u8> {
    let capabilities = [
        &IPV4_UNICAST[..],
        &[FOUR_OCTET_ASN, 4],
        &peer.local_asn.to_be_bytes(),
    ]
    .concat();
    let asn = u16::try_from(peer.local_asn).unwrap_or(AS_TRANS);
    let length = capabilities.len() as u8;
    let hold_time = peer.hold_time.as_secs() as u16;
    message(
        OPEN,
        &[
            &[VERSION][..],
            &asn.to_be_bytes(),
            &hold_time.to_be_bytes(),
            &router_id.octets(),
            &[length + 2, CAPABILITIES, length],
            &capabilities,
        ]
        .concat(),
    )
}

pub(super) fn keepalive() -> Vec<u8> {
    message(KEEPALIVE, &[])
}

pub(super) fn withdrawal(cidr: Cidr) -> Vec<u8> {
    message(
        UPDATE,
        &[with_length(&prefix(cidr)), with_length(&[])].concat(),
    )
}

pub(super) fn announcement(
    cidr: Cidr,
    attributes: &Attributes,
    next_hop: Ipv4Addr,
    local_asn: u32,
    peer: &Open,
) -> Vec<u8> {
    let mut encoded = Vec::new();
    let mut add =
        |kind: [u8; 2], value: &[u8]| encoded.extend(kind.into_iter().chain(with_length(value)));
    let asn = &local_asn.to_be_bytes()[if peer.has_four_octet_asn { 0 } else { 2 }..];
    let is_internal = local_asn == peer.asn;
    add(ORIGIN, &[0]);
    add(
        AS_PATH,
        &if is_internal {
            Vec::new()
        } else {
            [&[AS_SEQUENCE, 1], asn].concat()
        },
    );
    add(NEXT_HOP, &next_hop.octets());
    if is_internal {
        add(
            LOCAL_PREF,
            &attributes.local_pref.unwrap_or(100).to_be_bytes(),
        );
    }

    for (kind, length) in [(COMMUNITIES, 4), (LARGE_COMMUNITIES, 12)] {
        let value: Vec<u8> = attributes
            .communities
            .iter()
            .filter(|community| community.len() == length)
            .take(MAX_COMMUNITIES)
            .flatten()
            .copied()
            .collect();
        if !value.is_empty() {
            add(kind, &value);
        }
    }

    message(
        UPDATE,
        &[with_length(&[]), with_length(&encoded), prefix(cidr)].concat(),
    )
}

/// Splits a list of type-length-value fields.
fn fields(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let ([kind, length], rest) = bytes.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked((*length).into())?;
        bytes = rest;
        Some((*kind, value))
    })
}

/// Reads a message, and returns it if it is an OPEN. A NOTIFICATION is an error. The peer's routes are ignored.
pub(super) async fn read(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Open>> {
    let mut header = [0; HEADER_BYTES];
    input.read_exact(&mut header).await?;
    let [marker @ .., high, low, kind] = header;
    let length = usize::from(u16::from_be_bytes([high, low]));
    if marker != MARKER || !(HEADER_BYTES..=MAX_MESSAGE_BYTES).contains(&length) {
        return Err(io::Error::other("the peer sent an invalid BGP header"));
    }

    let mut body = vec![0; length - HEADER_BYTES];
    input.read_exact(&mut body).await?;
    match (kind, &body[..]) {
        (NOTIFICATION, [2, 2, ..]) => Err(io::Error::other("the peer expects another myASN")),
        (NOTIFICATION, [code, subcode, ..]) => Err(io::Error::other(format!(
            "the peer sent BGP error {code}, subcode {subcode}"
        ))),
        (OPEN, [VERSION, a, b, c, d, _, _, _, _, _, parameters @ ..]) => {
            let mut capabilities = fields(parameters)
                .filter(|(kind, _)| *kind == CAPABILITIES)
                .flat_map(|(_, value)| fields(value));
            let asn = capabilities
                .find(|(code, _)| *code == FOUR_OCTET_ASN)
                .and_then(|(_, value)| value.try_into().ok());
            Ok(Some(Open {
                asn: u32::from_be_bytes(asn.unwrap_or([0, 0, *a, *b])),
                hold_time_s: u16::from_be_bytes([*c, *d]),
                has_four_octet_asn: asn.is_some(),
            }))
        }
        _ => Ok(None),
    }
}
