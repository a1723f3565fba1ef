//! IP address ranges in CIDR notation (RFC 4632).
//!
//! Inputs are addresses with prefix lengths, or their text. Outputs are the addresses in a range and the relations
//! between ranges. `Cidr<Ipv4Addr>` and `Cidr<Ipv6Addr>` belong to one IP family, and `Cidr<IpAddr>` belongs to either.
//!
//! Invariant: a prefix is never longer than its address.
//!
//! Non-goals: address allocation, and the stricter syntax and the error messages of Kubernetes and Envoy.

#![forbid(unsafe_code)]

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// An IP address type that a [`Cidr`] can contain.
pub trait CidrAddress: Copy + fmt::Display + FromStr {
    /// The name of the IP family in error messages.
    const FAMILY: &'static str;
    /// An example of a valid CIDR for error messages.
    const EXAMPLE_CIDR: &'static str;

    /// Returns the length of the address in bits.
    fn bit_length(self) -> u8;

    /// Returns the address as an integer.
    fn to_integer(self) -> u128;

    /// Returns the address of the same IP family whose integer value is `integer`.
    #[must_use]
    fn with_integer(self, integer: u128) -> Self;
}

impl CidrAddress for Ipv4Addr {
    const FAMILY: &'static str = "IPv4";
    const EXAMPLE_CIDR: &'static str = "10.42.1.0/24";

    fn bit_length(self) -> u8 {
        32
    }

    fn to_integer(self) -> u128 {
        self.to_bits().into()
    }

    fn with_integer(self, integer: u128) -> Self {
        Ipv4Addr::from_bits(integer as u32)
    }
}

impl CidrAddress for Ipv6Addr {
    const FAMILY: &'static str = "IPv6";
    const EXAMPLE_CIDR: &'static str = "fd42:0:0:1::/64";

    fn bit_length(self) -> u8 {
        128
    }

    fn to_integer(self) -> u128 {
        self.to_bits()
    }

    fn with_integer(self, integer: u128) -> Self {
        Ipv6Addr::from_bits(integer)
    }
}

impl CidrAddress for IpAddr {
    const FAMILY: &'static str = "IP";
    const EXAMPLE_CIDR: &'static str = Ipv4Addr::EXAMPLE_CIDR;

    #[inline]
    fn bit_length(self) -> u8 {
        match self {
            IpAddr::V4(address) => address.bit_length(),
            IpAddr::V6(address) => address.bit_length(),
        }
    }

    #[inline]
    fn to_integer(self) -> u128 {
        match self {
            IpAddr::V4(address) => address.to_integer(),
            IpAddr::V6(address) => address.to_integer(),
        }
    }

    fn with_integer(self, integer: u128) -> Self {
        match self {
            IpAddr::V4(address) => address.with_integer(integer).into(),
            IpAddr::V6(address) => address.with_integer(integer).into(),
        }
    }
}

/// An address with a prefix length, as in `10.42.1.0/24`. The host bits are kept, so `10.42.1.7/24` identifies both an
/// address and its subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cidr<A = IpAddr> {
    address: A,
    prefix: u8,
}

impl<A: CidrAddress> serde::Serialize for Cidr<A> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, A: CidrAddress> serde::Deserialize<'de> for Cidr<A> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// The error for a string that is not a CIDR of the expected IP family.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not an {family} CIDR: expected address/prefix, for example {example}")]
pub struct CidrError {
    /// The rejected string.
    pub text: String,
    /// The expected IP family.
    pub family: &'static str,
    /// A valid CIDR of that family.
    pub example: &'static str,
}

impl<A: CidrAddress> Cidr<A> {
    /// Creates a CIDR. Returns `None` if the prefix is longer than the address.
    pub fn new(address: A, prefix: u8) -> Option<Cidr<A>> {
        (prefix <= address.bit_length()).then_some(Cidr { address, prefix })
    }

    /// Returns the CIDR that contains only `address` (/32 or /128).
    pub fn single(address: A) -> Cidr<A> {
        Cidr {
            address,
            prefix: address.bit_length(),
        }
    }

    /// Returns the address, with its host bits.
    pub fn address(&self) -> A {
        self.address
    }

    /// Returns the prefix length.
    pub fn prefix(&self) -> u8 {
        self.prefix
    }

    /// Returns the mask of the host bits, which is also the offset of the last address from the first.
    pub fn host_mask(&self) -> u128 {
        let host_bits = u32::from(self.address.bit_length() - self.prefix);
        u128::MAX.checked_shr(u128::BITS - host_bits).unwrap_or(0)
    }

    /// Returns the network address, which is the first address of the CIDR.
    pub fn network(&self) -> A {
        let first = self.address.to_integer() & !self.host_mask();
        self.address.with_integer(first)
    }

    /// Returns the last address of the CIDR.
    pub fn last(&self) -> A {
        let last = self.address.to_integer() | self.host_mask();
        self.address.with_integer(last)
    }

    /// Returns this CIDR with its host bits cleared.
    #[must_use]
    pub fn subnet(&self) -> Cidr<A> {
        Cidr {
            address: self.network(),
            prefix: self.prefix,
        }
    }

    /// Returns true if `address` is in this CIDR. An address of the other IP family never is.
    pub fn contains(&self, address: A) -> bool {
        let differing_bits = address.to_integer() ^ self.address.to_integer();
        address.bit_length() == self.address.bit_length() && differing_bits & !self.host_mask() == 0
    }

    /// Returns true if the two CIDRs have an address in common.
    pub fn overlaps(&self, other: &Cidr<A>) -> bool {
        self.contains(other.address) || other.contains(self.address)
    }

    /// Returns the address at `offset` from the network address, or `None` if that is outside the CIDR.
    pub fn nth(&self, offset: u128) -> Option<A> {
        let integer = self.network().to_integer() | offset;
        (offset <= self.host_mask()).then(|| self.address.with_integer(integer))
    }

    /// Returns the offset of `address` from the network address, or `None` if it is outside the CIDR.
    pub fn offset_of(&self, address: A) -> Option<u128> {
        self.contains(address)
            .then(|| address.to_integer() & self.host_mask())
    }
}

impl<A: CidrAddress> fmt::Display for Cidr<A> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.address, self.prefix)
    }
}

impl<A: CidrAddress> FromStr for Cidr<A> {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Cidr<A>, CidrError> {
        let parse = || {
            let (address, prefix) = text.split_once('/')?;
            Cidr::new(address.parse().ok()?, prefix.parse().ok()?)
        };
        parse().ok_or_else(|| CidrError {
            text: text.to_owned(),
            family: A::FAMILY,
            example: A::EXAMPLE_CIDR,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(text: &str) -> Cidr {
        text.parse().unwrap()
    }

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn bounds_and_offsets_agree_for_every_prefix_length() {
        for member in [address("203.0.113.77"), address("2001:db8::abcd:77")] {
            for prefix in 0..=member.bit_length() {
                let range = Cidr::new(member, prefix).unwrap();
                assert_eq!(range.nth(0), Some(range.network()));
                assert_eq!(range.nth(range.host_mask()), Some(range.last()));
                assert_eq!(range.nth(range.offset_of(member).unwrap()), Some(member));
                assert_eq!(
                    range.host_mask().count_ones(),
                    u32::from(member.bit_length() - prefix)
                );
            }
        }
    }

    #[test]
    fn addresses_outside_the_range_have_no_offset() {
        let range = cidr("10.42.1.7/24");
        assert_eq!(range.subnet().to_string(), "10.42.1.0/24");
        assert_eq!(range.nth(256), None);
        assert_eq!(range.offset_of(address("10.42.2.0")), None);
        assert_eq!(range.offset_of(address("10.42.0.255")), None);
    }

    #[test]
    fn ranges_overlap_only_within_one_ip_family() {
        assert!(cidr("10.0.0.0/8").overlaps(&cidr("10.42.1.7/24")));
        assert!(cidr("10.42.1.7/24").overlaps(&cidr("10.0.0.0/8")));
        assert!(!cidr("10.0.0.0/8").overlaps(&cidr("11.0.0.0/8")));
        assert!(!cidr("0.0.0.0/0").overlaps(&cidr("::/0")));
    }

    #[test]
    fn malformed_text_is_rejected() {
        for text in ["10.0.0.0", "10.0.0.0/33", "::/129", "10.0.0/8", "10.0.0.0/"] {
            assert!(text.parse::<Cidr>().is_err(), "{text}");
        }
        assert!("::/0".parse::<Cidr<Ipv4Addr>>().is_err());
    }
}
