//! A CIDR type that is generic over the IP family.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use crate::Address;

/// An address with a prefix length, as in `10.42.1.0/24`. The host bits are kept, so `10.42.1.7/24` identifies both an
/// address and its subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cidr<A = Ipv4Addr> {
    address: A,
    prefix: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not an {family} CIDR: expected address/prefix, for example {example}")]
pub struct CidrError {
    pub text: String,
    pub family: &'static str,
    pub example: &'static str,
}

impl<A: Address> Cidr<A> {
    /// Creates a CIDR. Returns `None` if the prefix length exceeds the address size.
    pub fn new(address: A, prefix: u8) -> Option<Cidr<A>> {
        (prefix <= A::BITS).then_some(Cidr { address, prefix })
    }

    /// Returns the CIDR that contains only this address (/32 or /128).
    pub fn single(address: A) -> Cidr<A> {
        Cidr {
            address,
            prefix: A::BITS,
        }
    }

    pub fn address(&self) -> A {
        self.address
    }

    pub fn prefix(&self) -> u8 {
        self.prefix
    }

    /// Returns the mask of the host bits.
    fn host_mask(&self) -> u128 {
        let fixed = u128::BITS - u32::from(A::BITS - self.prefix);
        u128::MAX.checked_shr(fixed).unwrap_or(0)
    }

    /// Returns the network address, which is the first address of the CIDR.
    pub fn network(&self) -> A {
        A::from_number(self.address.number() & !self.host_mask())
    }

    /// Returns the last address of the CIDR.
    pub fn last(&self) -> A {
        A::from_number(self.address.number() | self.host_mask())
    }

    pub fn contains(&self, address: A) -> bool {
        (address.number() ^ self.address.number()) & !self.host_mask() == 0
    }

    /// Returns the address at `offset` from the network address, or `None` if that is outside the CIDR.
    pub fn nth(&self, offset: u32) -> Option<A> {
        let address = self.network().number().checked_add(offset.into())?;
        (address <= self.last().number()).then(|| A::from_number(address))
    }

    /// Returns this CIDR with its host bits cleared.
    pub fn subnet(&self) -> Cidr<A> {
        Cidr {
            address: self.network(),
            prefix: self.prefix,
        }
    }
}

impl<A: Address> fmt::Display for Cidr<A> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.address, self.prefix)
    }
}

impl<A: Address> FromStr for Cidr<A> {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Cidr<A>, CidrError> {
        let parse = || {
            let (address, prefix) = text.split_once('/')?;
            Cidr::new(address.parse().ok()?, prefix.parse().ok()?)
        };
        parse().ok_or_else(|| CidrError {
            text: text.to_owned(),
            family: A::NAME,
            example: A::EXAMPLE,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    #[test]
    fn ipv4_bounds() {
        let range: Cidr = "10.42.1.7/24".parse().unwrap();
        assert_eq!(range.network(), Ipv4Addr::new(10, 42, 1, 0));
        assert_eq!(range.last(), Ipv4Addr::new(10, 42, 1, 255));
        assert!(range.contains(Ipv4Addr::new(10, 42, 1, 200)));
        assert!(!range.contains(Ipv4Addr::new(10, 42, 2, 0)));
        assert_eq!(range.nth(255), Some(Ipv4Addr::new(10, 42, 1, 255)));
        assert_eq!(range.nth(256), None);
        let all: Cidr = "0.0.0.0/0".parse().unwrap();
        assert!(all.contains(Ipv4Addr::BROADCAST));
        let one: Cidr = "1.2.3.4/32".parse().unwrap();
        assert_eq!((one.network(), one.last()), (one.address(), one.address()));
    }

    #[test]
    fn ipv6_bounds() {
        let ip = |text: &str| text.parse::<Ipv6Addr>().unwrap();
        let range: Cidr<Ipv6Addr> = "fd42:0:0:1::7/64".parse().unwrap();
        assert_eq!(range.network(), ip("fd42:0:0:1::"));
        assert_eq!(range.last(), ip("fd42:0:0:1:ffff:ffff:ffff:ffff"));
        assert_eq!(range.nth(258), Some(ip("fd42:0:0:1::102")));
        assert!(range.contains(ip("fd42:0:0:1:8000::")));
        assert!(!range.contains(ip("fd42:0:0:2::7")));
        assert_eq!(range.subnet().to_string(), "fd42:0:0:1::/64");
        let all: Cidr<Ipv6Addr> = "::/0".parse().unwrap();
        assert!(all.contains(ip("2001:db8::1")));
        let one = Cidr::single(ip("::1"));
        assert_eq!((one.network(), one.last()), (ip("::1"), ip("::1")));
        assert_eq!(one.nth(1), None);
    }

    #[test]
    fn rejects_invalid_cidrs() {
        for text in [
            "",
            "10.42.0.0",
            "10.42.0.0/33",
            "10.42.0/24",
            "fd00::/64",
            "10.42.0.0/x",
        ] {
            let error = text.parse::<Cidr>().unwrap_err();
            assert_eq!(error.text, text);
            assert!(error.to_string().contains("an IPv4 CIDR"), "{error}");
        }
        let error = "10.42.0.0/24".parse::<Cidr<Ipv6Addr>>().unwrap_err();
        assert!(error.to_string().contains("an IPv6 CIDR"), "{error}");
    }
}
