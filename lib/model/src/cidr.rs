//! The CIDRs from which nodes get pod CIDRs and Services get cluster IPs.
//!
//! A cluster has one pod CIDR and one Service CIDR per IP family. [`Ipv6`] holds the IPv6 pod CIDR and the IPv6 Service
//! CIDR, which can be added to a running IPv4 cluster.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use trireme_cidr::Cidr;

/// Node annotation that holds the cluster's IPv6 CIDRs, if any. Nodes that joined before IPv6 was enabled learn the
/// CIDRs from this annotation.
pub const IPV6_ANNOTATION: &str = "trireme.dev/ipv6";

/// The Node annotation that lists the cluster's additional IPv4 pod CIDRs, separated by commas.
pub const ADDITIONAL_CIDRS_ANNOTATION: &str = "trireme.dev/additional-cluster-cidrs";

/// Name of the default ServiceCIDR, which holds the CIDRs from the server flags.
pub const DEFAULT_SERVICE_CIDR: &str = "kubernetes";

/// The IPAddress label that identifies the address's manager. Its value is [`ALLOCATOR`] for Service cluster IPs.
pub const MANAGED_BY_LABEL: &str = "ipaddress.kubernetes.io/managed-by";
pub const ALLOCATOR: &str = "ipallocator.k8s.io";

/// Prefix length of each node's IPv6 pod CIDR.
pub const NODE_PREFIX_IPV6: u8 = 64;

/// An IPv4 or IPv6 CIDR, with the host bits cleared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IpRange(Cidr);

impl IpRange {
    pub fn is_ipv6(&self) -> bool {
        self.0.address().is_ipv6()
    }

    /// Returns the API name of the IP family.
    pub fn family(&self) -> &'static str {
        if self.is_ipv6() { "IPv6" } else { "IPv4" }
    }

    pub fn prefix(&self) -> u8 {
        self.0.prefix()
    }

    /// Returns the offset of the CIDR's last address from its first address, which is the number of addresses minus
    /// one.
    pub fn last(&self) -> u128 {
        self.0.host_mask()
    }

    /// Returns the address at an offset, which must be within the CIDR.
    pub fn at(&self, offset: u128) -> IpAddr {
        let address = self.0.nth(offset & self.last());
        address.expect("the masked offset is within the CIDR")
    }

    /// Returns the offset of an address, or `None` if it is outside the CIDR.
    pub fn offset_of(&self, address: IpAddr) -> Option<u128> {
        self.0.offset_of(address)
    }

    /// Returns true if the address can be allocated to a Service. The network address and the last address (the IPv4
    /// broadcast address) are excluded.
    pub fn is_allocatable(&self, address: IpAddr) -> bool {
        let offset = self.offset_of(address);
        offset.is_some_and(|offset| offset > 0 && offset < self.last())
    }

    /// Returns true if the two CIDRs overlap.
    pub fn overlaps(&self, other: &IpRange) -> bool {
        self.0.overlaps(&other.0)
    }

    /// Splits this CIDR into subnets of prefix length `prefix`, and returns them in order. The iterator is empty if
    /// `prefix` is shorter than this CIDR's own prefix length.
    pub fn subnets(self, prefix: u8) -> impl Iterator<Item = IpRange> {
        let first = Cidr::new(self.0.network(), prefix).filter(|_| prefix >= self.prefix());
        let next = move |subnet: &Cidr| {
            let offset = self.0.offset_of(subnet.last())?.checked_add(1)?;
            Cidr::new(self.0.nth(offset)?, prefix)
        };
        std::iter::successors(first, next).map(IpRange)
    }
}

impl fmt::Display for IpRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl FromStr for IpRange {
    /// Description of the parse error.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<IpRange, &'static str> {
        let (address, prefix) = text.split_once('/').ok_or("missing prefix length")?;
        let address = address.parse().map_err(|_| "invalid IP address")?;
        let prefix = prefix.parse().map_err(|_| "invalid prefix length")?;
        let cidr =
            Cidr::new(address, prefix).ok_or("the prefix length exceeds the address length")?;
        Ok(IpRange(cidr.subnet()))
    }
}

/// The IPv6 pod and Service CIDRs of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6 {
    pub pods: IpRange,
    pub services: IpRange,
}

impl fmt::Display for Ipv6 {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{},{}", self.pods, self.services)
    }
}

/// Parses `<pod CIDR>,<Service CIDR>`.
impl FromStr for Ipv6 {
    /// Description of the parse error.
    type Err = String;

    fn from_str(text: &str) -> Result<Ipv6, String> {
        let (pods, services) = text
            .split_once(',')
            .ok_or("expected a pod CIDR and a Service CIDR, separated by a comma")?;
        let read = |text: &str, shortest: u8, longest: u8| -> Result<IpRange, String> {
            let invalid = |reason: &str| format!("{text:?}: {reason}");
            let range: IpRange = text.trim().parse().map_err(invalid)?;
            if !range.is_ipv6() {
                return Err(invalid("not an IPv6 CIDR"));
            }
            if !(shortest..=longest).contains(&range.prefix()) {
                let bounds = format!("the prefix length must be from {shortest} to {longest}");
                return Err(invalid(&bounds));
            }
            Ok(range)
        };
        let ipv6 = Ipv6 {
            pods: read(pods, 16, NODE_PREFIX_IPV6)?,
            services: read(services, 16, 124)?,
        };
        if ipv6.pods.overlaps(&ipv6.services) {
            return Err(format!(
                "the pod CIDR {pods} and the Service CIDR {services} overlap"
            ));
        }
        Ok(ipv6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> IpRange {
        text.parse().expect(text)
    }

    fn address(text: &str) -> IpAddr {
        text.parse().expect(text)
    }

    #[test]
    fn offsets_start_at_the_network_address() {
        for (text, canonical, last) in [
            ("10.43.7.9/16", "10.43.0.0/16", "10.43.255.255"),
            ("0.0.0.0/0", "0.0.0.0/0", "255.255.255.255"),
            ("10.0.0.7/32", "10.0.0.7/32", "10.0.0.7"),
            ("fd43::99/112", "fd43::/112", "fd43::ffff"),
            ("::/0", "::/0", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"),
        ] {
            let range = range(text);
            assert_eq!(range.to_string(), canonical);
            assert_eq!(range.at(range.last()), address(last));
            assert_eq!(range.offset_of(address(last)), Some(range.last()));
            assert_eq!(range.offset_of(range.at(0)), Some(0));
        }
        let services = range("fd43::/112");
        assert_eq!(services.at(5), address("fd43::5"));
        for outside in ["fd43::1:0", "fd42::5", "10.43.0.5"] {
            assert_eq!(services.offset_of(address(outside)), None, "{outside}");
        }
        for input in [
            "10.43.0.0",
            "x/16",
            "10.43.0.0/33",
            "fd43::/129",
            "fd43::/x",
        ] {
            assert!(input.parse::<IpRange>().is_err(), "{input}");
        }
    }

    #[test]
    fn subnets_cover_the_cidr() {
        let parts = |text: &str, prefix| {
            let parts = range(text).subnets(prefix);
            parts.map(|part| part.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(parts("10.42.0.0/23", 24), ["10.42.0.0/24", "10.42.1.0/24"]);
        assert_eq!(
            parts("fd42::/62", 64),
            [
                "fd42::/64",
                "fd42:0:0:1::/64",
                "fd42:0:0:2::/64",
                "fd42:0:0:3::/64"
            ]
        );
        assert_eq!(parts("10.42.0.0/24", 24), ["10.42.0.0/24"]);
        assert_eq!(parts("10.42.0.0/25", 24), [""; 0]);
        assert_eq!(parts("10.42.0.0/16", 64), [""; 0]);
        let last = range("fd42::/48").subnets(64).nth(65_535);
        assert_eq!(last, Some(range("fd42:0:0:ffff::/64")));
    }

    #[test]
    fn ipv6_needs_a_pod_cidr_and_a_service_cidr() {
        let text = "fd42::/56,fd43::/112";
        let ipv6: Ipv6 = text.parse().unwrap();
        assert_eq!(ipv6.to_string(), text);
        for (input, reason) in [
            ("fd42::/56", "a pod CIDR and a Service CIDR"),
            ("10.42.0.0/16,fd43::/112", "not an IPv6 CIDR"),
            ("fd42::/80,fd43::/112", "from 16 to 64"),
            ("fd42::/56,fd43::/127", "from 16 to 124"),
            ("fd42::/56,fd42::/112", "overlap"),
            ("fd42::/56,fd43::", "missing prefix length"),
        ] {
            let error = input.parse::<Ipv6>().unwrap_err();
            assert!(error.contains(reason), "{input}: {error}");
        }
    }
}
