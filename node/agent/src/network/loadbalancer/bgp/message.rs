//! BGP messages (RFC 4271), with four-octet AS numbers (RFC 6793) and communities (RFC 1997, RFC 8092).

use super::notification::{Code, Notification};
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use trireme_model::metallb::bgp::{Attributes, MAX_COMMUNITIES, Peer};
use trireme_network::Cidr;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_BYTES: usize = 19;
pub(super) const MAX_MESSAGE_BYTES: usize = 4096;
const VERSION: u8 = 4;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
/// Ignored, because this speaker does not offer the capability (RFC 2918).
const ROUTE_REFRESH: u8 = 5;

const CAPABILITIES: u8 = 2;
/// Introduces optional parameters with two-byte lengths (RFC 9072).
const EXTENDED_PARAMETERS: u8 = 255;
const IPV4_UNICAST: [u8; 6] = [1, 4, 0, 1, 0, 1];
const FOUR_OCTET_ASN: u8 = 65;
/// Stands for an AS number that does not fit into two bytes.
const AS_TRANS: u16 = 23456;
const AS_SEQUENCE: u8 = 2;
/// The length of the AS path of a route of last resort. It exceeds the detour between two racks of a Clos network.
const LAST_RESORT_PATH_LENGTH: u8 = 8;
const DEFAULT_LOCAL_PREF: u32 = 100;

// The flags and the type of each path attribute. All have a two-byte length.
const ORIGIN: [u8; 2] = [0x50, 1];
const AS_PATH: [u8; 2] = [0x50, 2];
const NEXT_HOP: [u8; 2] = [0x50, 3];
const LOCAL_PREF: [u8; 2] = [0x50, 5];
const COMMUNITIES: [u8; 2] = [0xd0, 8];
const LARGE_COMMUNITIES: [u8; 2] = [0xd0, 32];

/// A message from the peer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message {
    Open(Open),
    Keepalive,
    Notification(Code),
    /// The peer's routes, or its request for ours. Both are ignored.
    Routes,
}

/// The contents of a peer's OPEN message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Open {
    asn: u32,
    pub hold_time_s: u16,
    identifier: Ipv4Addr,
    has_four_octet_asn: bool,
}

impl Open {
    /// Checks the message against the configuration (RFC 4271, section 6.2, and RFC 6286).
    pub fn check(&self, peer: &Peer, router_id: Ipv4Addr) -> Result<(), Notification> {
        if self.asn != peer.peer_asn {
            let reason = format!(
                "the peer has AS {}, but peerASN is {}",
                self.asn, peer.peer_asn
            );
            return Err(Notification::new(Code::BAD_PEER_AS, reason));
        }
        if matches!(self.hold_time_s, 1 | 2) {
            let reason = "the peer's hold time must be 0, or at least 3 seconds";
            return Err(Notification::new(Code::UNACCEPTABLE_HOLD_TIME, reason));
        }
        let is_internal = self.asn == peer.local_asn;
        if self.identifier.is_unspecified() || (is_internal && self.identifier == router_id) {
            let reason = format!(
                "the peer's router ID {} is invalid, or is this node's",
                self.identifier
            );
            return Err(Notification::new(Code::BAD_IDENTIFIER, reason));
        }
        if !self.has_four_octet_asn && peer.local_asn > u16::MAX.into() {
            let reason = "the peer supports only AS numbers up to 65535";
            let capability = [&[FOUR_OCTET_ASN, 4][..], &peer.local_asn.to_be_bytes()].concat();
            return Err(
                Notification::new(Code::UNSUPPORTED_CAPABILITY, reason).with_data(&capability)
            );
        }
        Ok(())
    }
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

pub(super) fn notification(notification: &Notification) -> Vec<u8> {
    let Code(code, subcode) = notification.code;
    message(
        NOTIFICATION,
        &[&[code, subcode][..], &notification.data].concat(),
    )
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
    let (path_length, local_pref) = match attributes.is_last_resort {
        true => (LAST_RESORT_PATH_LENGTH, 0),
        false => (1, attributes.local_pref.unwrap_or(DEFAULT_LOCAL_PREF)),
    };
    add(ORIGIN, &[0]);
    add(
        AS_PATH,
        &if is_internal {
            Vec::new()
        } else {
            [
                vec![AS_SEQUENCE, path_length],
                asn.repeat(path_length.into()),
            ]
            .concat()
        },
    );
    add(NEXT_HOP, &next_hop.octets());
    if is_internal {
        add(LOCAL_PREF, &local_pref.to_be_bytes());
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

/// Checks the header at the start of `bytes`, and returns the length of its message. Returns `None` if the header is
/// incomplete.
pub(super) fn length(bytes: &[u8]) -> Result<Option<usize>, Notification> {
    let Some(&[ref marker @ .., high, low, kind]) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let invalid = |code| Notification::new(code, "the peer sent an invalid BGP header");
    if *marker != MARKER {
        return Err(invalid(Code::NOT_SYNCHRONIZED));
    }
    let valid_lengths = match kind {
        OPEN => 29..=MAX_MESSAGE_BYTES,
        UPDATE | ROUTE_REFRESH => 23..=MAX_MESSAGE_BYTES,
        NOTIFICATION => 21..=MAX_MESSAGE_BYTES,
        KEEPALIVE => HEADER_BYTES..=HEADER_BYTES,
        _ => return Err(invalid(Code::BAD_MESSAGE_TYPE).with_data(&[kind])),
    };
    let length = usize::from(u16::from_be_bytes([high, low]));
    match valid_lengths.contains(&length) {
        true => Ok(Some(length)),
        false => Err(invalid(Code::BAD_MESSAGE_LENGTH).with_data(&[high, low])),
    }
}

/// Parses a complete message whose header [`length`] has accepted.
pub(super) fn parse(bytes: &[u8]) -> Result<Message, Notification> {
    let body = &bytes[HEADER_BYTES..];
    match bytes[HEADER_BYTES - 1] {
        OPEN => parse_open(body).map(Message::Open),
        KEEPALIVE => Ok(Message::Keepalive),
        NOTIFICATION => Ok(Message::Notification(Code(body[0], body[1]))),
        UPDATE => split_counted(body, 2)
            .and_then(|(_withdrawn, rest)| split_counted(rest, 2))
            .map(|_| Message::Routes)
            .ok_or_else(|| {
                Notification::new(
                    Code::MALFORMED_ATTRIBUTES,
                    "the peer sent a malformed UPDATE",
                )
            }),
        _ => Ok(Message::Routes),
    }
}

fn parse_open(body: &[u8]) -> Result<Open, Notification> {
    let malformed = || Notification::new(Code::MALFORMED_OPEN, "the peer sent a malformed OPEN");
    let (fixed, rest) = body.split_first_chunk::<9>().ok_or_else(malformed)?;
    let [
        version,
        asn_high,
        asn_low,
        hold_high,
        hold_low,
        identifier @ ..,
    ] = *fixed;
    if version != VERSION {
        let reason = format!("the peer speaks BGP version {version}");
        return Err(Notification::new(Code::UNSUPPORTED_VERSION, reason).with_data(&[0, VERSION]));
    }

    let (length_bytes, rest) = match rest {
        [_, EXTENDED_PARAMETERS, extended @ ..] => (2, extended),
        _ => (1, rest),
    };
    let (parameters, _) = split_counted(rest, length_bytes).ok_or_else(malformed)?;
    let mut four_octet_asn = None;
    for (kind, value) in fields(parameters, length_bytes).ok_or_else(malformed)? {
        if kind != CAPABILITIES {
            let reason = format!("the peer sent the unknown OPEN parameter {kind}");
            return Err(Notification::new(Code::UNSUPPORTED_PARAMETER, reason));
        }
        for (capability, value) in fields(value, 1).ok_or_else(malformed)? {
            if capability == FOUR_OCTET_ASN {
                four_octet_asn = Some(value.try_into().map_err(|_| malformed())?);
            }
        }
    }
    Ok(Open {
        asn: u32::from_be_bytes(four_octet_asn.unwrap_or([0, 0, asn_high, asn_low])),
        hold_time_s: u16::from_be_bytes([hold_high, hold_low]),
        identifier: identifier.into(),
        has_four_octet_asn: four_octet_asn.is_some(),
    })
}

/// Splits off a value that is preceded by its length. Returns the value and the remaining bytes.
fn split_counted(bytes: &[u8], length_bytes: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(length_bytes)?;
    let length = length
        .iter()
        .fold(0, |length, byte| length << 8 | usize::from(*byte));
    rest.split_at_checked(length)
}

/// Splits a list of type-length-value fields. Returns `None` if the last one is truncated.
fn fields(mut bytes: &[u8], length_bytes: usize) -> Option<Vec<(u8, &[u8])>> {
    let mut fields = Vec::new();
    while let Some((kind, rest)) = bytes.split_first() {
        let (value, rest) = split_counted(rest, length_bytes)?;
        fields.push((*kind, value));
        bytes = rest;
    }
    Some(fields)
}
