//! What nodes ask each other: which of these addresses do you answer for?
//!
//! A question has a number that only its addressee can repeat, so nobody who does not see it can answer in a node's place.
//! Addresses are written as IPv6 has them, IPv4's as mapped ones.

use std::net::{IpAddr, Ipv6Addr};

/// Addresses in one datagram, so that it never has to be cut.
pub(super) const ADDRESSES_MAX: usize = 64;
/// The largest datagram that means something.
pub(super) const BYTES_MAX: usize = HEAD_BYTES + ADDRESSES_MAX * ENTRY_BYTES;

/// Whose this is, and the form's version.
const MAGIC: [u8; 4] = *b"TRI\x01";
const HEAD_BYTES: usize = 13;
const ENTRY_BYTES: usize = 17;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Question,
    Answer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub kind: Kind,
    /// An answer has its question's.
    pub number: u64,
    /// Each with whether the sender answers for it.
    pub addresses: Vec<(IpAddr, bool)>,
}

impl Message {
    pub fn write(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.push(match self.kind {
            Kind::Question => 1,
            Kind::Answer => 2,
        });
        bytes.extend(self.number.to_be_bytes());
        for (address, held) in &self.addresses {
            let address = match address {
                IpAddr::V4(address) => address.to_ipv6_mapped(),
                IpAddr::V6(address) => *address,
            };
            bytes.extend(address.octets());
            bytes.push(u8::from(*held));
        }
        bytes
    }

    pub fn read(bytes: &[u8]) -> Option<Message> {
        let (head, entries) = bytes.split_at_checked(HEAD_BYTES)?;
        let (magic, head) = head.split_at(MAGIC.len());
        if magic != MAGIC || entries.len() % ENTRY_BYTES != 0 || bytes.len() > BYTES_MAX {
            return None;
        }
        let (kind, number) = head.split_first()?;
        let entry = |entry: &[u8]| {
            let (address, held) = entry.split_first_chunk::<16>()?;
            Some((Ipv6Addr::from(*address).to_canonical(), *held.first()? != 0))
        };
        Some(Message {
            kind: match kind {
                1 => Kind::Question,
                2 => Kind::Answer,
                _ => return None,
            },
            number: u64::from_be_bytes(number.try_into().ok()?),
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
    fn what_is_written_is_read() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut message = Message {
            kind: Kind::Question,
            number: 0x0102_0304_0506_0708,
            addresses: vec![
                (address("192.0.2.7"), true),
                (address("2001:db8::7"), false),
            ],
        };
        assert_eq!(Message::read(&message.write()), Some(message.clone()));
        message.kind = Kind::Answer;
        message.addresses.clear();
        assert_eq!(Message::read(&message.write()), Some(message.clone()));
        message.addresses = vec![(address("192.0.2.7"), true); ADDRESSES_MAX];
        assert_eq!(message.write().len(), BYTES_MAX);
        assert!(Message::read(&message.write()).is_some());
        message.addresses.push((address("192.0.2.8"), true));
        assert_eq!(Message::read(&message.write()), None);
    }

    #[test]
    fn other_bytes_mean_nothing() {
        let message = Message {
            kind: Kind::Answer,
            number: 1,
            addresses: vec![(IpAddr::V6(Ipv6Addr::LOCALHOST), true)],
        };
        let bytes = message.write();
        for length in (0..bytes.len()).filter(|length| *length != HEAD_BYTES) {
            assert_eq!(Message::read(&bytes[..length]), None, "{length}");
        }
        for place in 0..5 {
            let mut bytes = bytes.clone();
            bytes[place] ^= 0x40;
            assert_eq!(Message::read(&bytes), None, "{place}");
        }
    }
}
