//! Wire format of L2 election messages. Nodes use these messages to ask each other which addresses they announce.
//!
//! A reply must echo the query's random nonce, so an off-path host cannot forge a reply. All addresses are encoded as
//! IPv6 addresses; an IPv4 address uses the IPv4-mapped form.

use std::net::{IpAddr, Ipv6Addr};

/// Limit on addresses per datagram, which avoids IP fragmentation.
pub(super) const MAX_ADDRESSES: usize = 64;
/// Size of the largest valid datagram.
pub(super) const MAX_MESSAGE_BYTES: usize = HEADER_BYTES + MAX_ADDRESSES * ENTRY_BYTES;

/// Protocol identifier and format version.
const MAGIC: [u8; 4] = *b"TRI\x01";
const HEADER_BYTES: usize = 13;
const ENTRY_BYTES: usize = 17;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Query,
    Reply,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub kind: Kind,
    /// The query's nonce, which the reply echoes.
    pub nonce: u64,
    /// The load balancer IPs that the query or reply is about. Each has a flag that is true if the sender of this
    /// message announces that IP.
    pub addresses: Vec<(IpAddr, bool)>,
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.push(match self.kind {
            Kind::Query => 1,
            Kind::Reply => 2,
        });
        bytes.extend(self.nonce.to_be_bytes());
        for (address, is_held) in &self.addresses {
            let address = match address {
                IpAddr::V4(address) => address.to_ipv6_mapped(),
                IpAddr::V6(address) => *address,
            };
            bytes.extend(address.octets());
            bytes.push(u8::from(*is_held));
        }
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Message> {
        let (head, entries) = bytes.split_at_checked(HEADER_BYTES)?;
        let (magic, head) = head.split_at(MAGIC.len());
        if magic != MAGIC || entries.len() % ENTRY_BYTES != 0 || bytes.len() > MAX_MESSAGE_BYTES {
            return None;
        }
        let (kind, number) = head.split_first()?;
        let entry = |entry: &[u8]| {
            let (address, is_held) = entry.split_first_chunk::<16>()?;
            Some((
                Ipv6Addr::from(*address).to_canonical(),
                *is_held.first()? != 0,
            ))
        };
        Some(Message {
            kind: match kind {
                1 => Kind::Query,
                2 => Kind::Reply,
                _ => return None,
            },
            nonce: u64::from_be_bytes(number.try_into().ok()?),
            addresses: entries
                .chunks(ENTRY_BYTES)
                .map(entry)
                .collect::<Option<_>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut message = Message {
            kind: Kind::Query,
            nonce: 0x0102_0304_0506_0708,
            addresses: vec![
                (address("192.0.2.7"), true),
                (address("2001:db8::7"), false),
            ],
        };
        assert_eq!(Message::decode(&message.encode()), Some(message.clone()));
        message.kind = Kind::Reply;
        message.addresses.clear();
        assert_eq!(Message::decode(&message.encode()), Some(message.clone()));
        message.addresses = vec![(address("192.0.2.7"), true); MAX_ADDRESSES];
        assert_eq!(message.encode().len(), MAX_MESSAGE_BYTES);
        assert!(Message::decode(&message.encode()).is_some());
        message.addresses.push((address("192.0.2.8"), true));
        assert_eq!(Message::decode(&message.encode()), None);
    }

    #[test]
    fn rejects_malformed_messages() {
        let message = Message {
            kind: Kind::Reply,
            nonce: 1,
            addresses: vec![(IpAddr::V6(Ipv6Addr::LOCALHOST), true)],
        };
        let bytes = message.encode();
        for length in (0..bytes.len()).filter(|length| *length != HEADER_BYTES) {
            assert_eq!(Message::decode(&bytes[..length]), None, "{length}");
        }
        for index in 0..5 {
            let mut bytes = bytes.clone();
            bytes[index] ^= 0x40;
            assert_eq!(Message::decode(&bytes), None, "{index}");
        }
    }
}
