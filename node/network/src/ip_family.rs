//! IP family abstraction for IPv4, IPv6 and dual-stack, including the kernel's and nft's names for each family.

use std::fmt::Debug;
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use trireme_cidr::CidrAddress;

/// An IP address of one family. Code that supports both families is generic over this trait, with IPv4 as the default.
pub trait Address: CidrAddress + Ord + Hash + Debug + Into<IpAddr> + Send + Sync + 'static {
    /// Address length in bits.
    const BITS: u8;
    /// The kernel's address family number (`AF_INET` or `AF_INET6`), which nftables also uses.
    const FAMILY_NUMBER: u8;
    /// The nftables table family: `ip` or `ip6`.
    const NFT_FAMILY: &'static str;

    /// Creates an address from an integer of at most [`Address::BITS`] bits.
    fn from_number(number: u128) -> Self;

    /// Appends the address in network byte order.
    fn write(self, bytes: &mut Vec<u8>);

    /// Parses the bytes that [`Address::write`] produces.
    fn read(bytes: &[u8]) -> Option<Self>;

    /// Converts an `IpAddr`. Returns `None` if it belongs to the other family.
    fn from_ip(address: IpAddr) -> Option<Self>;

    /// Returns the address of this IP family from a pod's or node's dual-stack addresses, or `None` if there is none in
    /// this family.
    fn select(addresses: &Addresses) -> Option<Self> {
        addresses.iter().find_map(Self::from_ip)
    }

    /// Translates nft rules written for IPv4 to this family.
    fn translate_rules(rules: String) -> String;
}

/// The addresses of a pod or node: at most one per IP family, with the cluster's primary family first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Addresses {
    pub first: IpAddr,
    /// The address of the secondary IP family, in a dual-stack cluster.
    pub second: Option<IpAddr>,
}

impl Addresses {
    /// Parses a pod's or node's addresses from strings. The first valid address becomes the primary one. The next valid
    /// address of the other IP family, if any, becomes the secondary one. Invalid strings are skipped.
    pub fn read<'a>(texts: impl IntoIterator<Item = &'a str>) -> Option<Addresses> {
        let mut all = texts.into_iter().filter_map(|text| text.parse().ok());
        let first: IpAddr = all.next()?;
        let second = all.find(|other| other.is_ipv4() != first.is_ipv4());
        Some(Addresses { first, second })
    }

    pub fn iter(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.first).chain(self.second)
    }

    pub fn ipv4(&self) -> Option<Ipv4Addr> {
        Ipv4Addr::select(self)
    }

    pub fn ipv6(&self) -> Option<Ipv6Addr> {
        Ipv6Addr::select(self)
    }
}

impl<A: Into<IpAddr>> From<A> for Addresses {
    fn from(only: A) -> Addresses {
        Addresses {
            first: only.into(),
            second: None,
        }
    }
}

impl Address for Ipv4Addr {
    const BITS: u8 = 32;
    const FAMILY_NUMBER: u8 = libc::AF_INET as u8;
    const NFT_FAMILY: &'static str = "ip";

    fn from_number(number: u128) -> Ipv4Addr {
        Ipv4Addr::from(number as u32)
    }

    fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend(self.octets());
    }

    fn read(bytes: &[u8]) -> Option<Ipv4Addr> {
        <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from)
    }

    fn from_ip(address: IpAddr) -> Option<Ipv4Addr> {
        match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        }
    }

    fn translate_rules(rules: String) -> String {
        rules
    }
}

/// Text substitutions that translate nft rules from IPv4 to IPv6. Some replace nft keywords. The others replace a
/// special IPv4 address with the IPv6 address that has the same role. These addresses are the loopback address, the
/// link-local range (which contains the cluster DNS address), the source address of the mesh proxy's connections to the
/// application, and the pods' default gateway.
///
/// Each pattern for a single address starts with a space. The space prevents a match inside an IPv4-mapped address,
/// such as `::ffff:127.0.0.1`, that came from an API object.
const IPV6_SUBSTITUTIONS: [(&str, &str); 11] = [
    ("table ip ", "table ip6 "),
    ("element ip ", "element ip6 "),
    ("ip saddr", "ip6 saddr"),
    ("ip daddr", "ip6 daddr"),
    ("dnat ip to", "dnat ip6 to"),
    ("ipv4_addr", "ipv6_addr"),
    ("127.0.0.0/8", "::1"),
    (" 127.0.0.1 ", " ::1 "),
    (" 127.0.0.6 ", " ::6 "),
    ("169.254.0.0/16", "{ fe80::/10, fd74:7269:7265::a }"),
    (" 169.254.1.1", " fe80::1"),
];

impl Address for Ipv6Addr {
    const BITS: u8 = 128;
    const FAMILY_NUMBER: u8 = libc::AF_INET6 as u8;
    const NFT_FAMILY: &'static str = "ip6";

    fn from_number(number: u128) -> Ipv6Addr {
        Ipv6Addr::from(number)
    }

    fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend(self.octets());
    }

    fn read(bytes: &[u8]) -> Option<Ipv6Addr> {
        <[u8; 16]>::try_from(bytes).ok().map(Ipv6Addr::from)
    }

    fn from_ip(address: IpAddr) -> Option<Ipv6Addr> {
        match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(address),
        }
    }

    fn translate_rules(rules: String) -> String {
        let translate = |rules: String, (ipv4, ipv6): &(&str, &str)| rules.replace(ipv4, ipv6);
        IPV6_SUBSTITUTIONS.iter().fold(rules, translate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_round_trip<A: Address>(text: &str) {
        let Ok(address) = text.parse::<A>() else {
            panic!("{text} should be a valid address");
        };
        assert_eq!(A::from_number(address.to_integer()), address);
        let mut bytes = Vec::new();
        address.write(&mut bytes);
        assert_eq!(bytes.len() * 8, usize::from(A::BITS));
        assert_eq!(A::read(&bytes), Some(address));
        assert_eq!(A::read(&bytes[1..]), None);
    }

    #[test]
    fn addresses_round_trip() {
        for text in ["0.0.0.0", "10.42.0.5", "255.255.255.255"] {
            assert_round_trip::<Ipv4Addr>(text);
        }
        for text in ["::", "fd42:0:0:1::5", "ffff:ffff::ffff"] {
            assert_round_trip::<Ipv6Addr>(text);
        }
    }

    #[test]
    fn rules_are_translated_to_ipv6() {
        let rule = "table ip t { ip saddr 10.0.0.0/8 dnat ip to ip daddr map @m }".to_owned();
        assert_eq!(Ipv4Addr::translate_rules(rule.clone()), rule);
        assert_eq!(
            Ipv6Addr::translate_rules(rule),
            "table ip6 t { ip6 saddr 10.0.0.0/8 dnat ip6 to ip6 daddr map @m }"
        );
    }

    #[test]
    fn substitutions_match_address_constants() {
        use crate::{dns, intercept, pod};
        let word = |text: &dyn std::fmt::Display| {
            Ipv6Addr::translate_rules(format!(" {text} "))
                .trim()
                .to_owned()
        };
        assert_eq!(word(&pod::POD_GATEWAY), pod::POD_GATEWAY_IPV6.to_string());
        let source = intercept::PASS_THROUGH_SOURCE_IPV6.to_string();
        assert_eq!(word(&intercept::PASS_THROUGH_SOURCE), source);
        for mapped in ["::ffff:127.0.0.1", "::ffff:127.0.0.6", "::ffff:169.254.1.1"] {
            assert_eq!(word(&mapped), mapped);
        }
        assert!(word(&"169.254.0.0/16").contains(&dns::SERVER_ADDRESS_IPV6.to_string()));
    }

    #[test]
    fn keeps_first_address_of_each_family() {
        let read = |texts: &[&str]| {
            let all = Addresses::read(texts.iter().copied())?.iter();
            Some(
                all.map(|address| address.to_string())
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        let found = read(&["", "fd42::5", "fd42::6", "10.42.0.5", "10.42.0.6"]);
        assert_eq!(found.as_deref(), Some("fd42::5 10.42.0.5"));
        assert_eq!(read(&["10.42.0.5"; 2]).as_deref(), Some("10.42.0.5"));
        assert_eq!(read(&["name"]), None);
    }
}
