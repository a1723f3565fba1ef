//! The CIDR type of this crate, which belongs to one IP family.

use std::net::Ipv4Addr;

pub use trireme_cidr::CidrError;

/// An address with a prefix length, as in `10.42.1.0/24`. The IP family is IPv4 by default.
pub type Cidr<A = Ipv4Addr> = trireme_cidr::Cidr<A>;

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
