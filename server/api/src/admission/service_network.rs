//! The Service CIDRs of the server configuration.

use std::net::IpAddr;

use trireme_model::cidr::IpRange;

use crate::config::ConfigError;

/// The configured Service CIDRs, one per IP family. ClusterIPs are allocated from these before any additional
/// ServiceCIDR.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceNetwork {
    pub(super) primary: IpRange,
    pub(super) secondary: Option<IpRange>,
}

impl ServiceNetwork {
    /// Parses one CIDR, or two comma-separated CIDRs for dual-stack.
    pub fn parse(cidr: &str) -> Result<ServiceNetwork, ConfigError> {
        let invalid = |reason: &str| ConfigError::ServiceCidr {
            cidr: cidr.to_owned(),
            reason: reason.to_owned(),
        };
        let (first, second) = match cidr.split_once(',') {
            Some((first, second)) => (first, Some(second)),
            None => (cidr, None),
        };
        let read = |text: &str| {
            let range: IpRange = text.parse().map_err(invalid)?;
            match (range.is_ipv6(), range.prefix()) {
                (false, 8..=29) | (true, ..=124) => Ok(range),
                (false, _) => Err(invalid("the prefix length must be from 8 to 29")),
                (true, _) => Err(invalid("the IPv6 prefix length must be at most 124")),
            }
        };
        let first = read(first)?;
        let second = second.map(read).transpose()?;
        if second.is_some_and(|second| second.is_ipv6() == first.is_ipv6()) {
            return Err(invalid("the two CIDRs must be of different IP families"));
        }
        Ok(ServiceNetwork {
            primary: first,
            secondary: second,
        })
    }

    pub fn ranges(self) -> impl Iterator<Item = IpRange> {
        std::iter::once(self.primary).chain(self.secondary)
    }

    /// Returns the ClusterIP of the `kubernetes` Service.
    pub fn api_address(self) -> IpAddr {
        self.primary.at(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_cidr_bounds_and_parsing() {
        let network = ServiceNetwork::parse("10.43.7.9/16").unwrap();
        assert_eq!(network.primary.to_string(), "10.43.0.0/16");
        assert_eq!(network.api_address(), IpAddr::from([10, 43, 0, 1]));
        assert!(network.primary.is_allocatable([10, 43, 255, 254].into()));
        for outside in [
            [10, 43, 0, 0],
            [10, 43, 255, 255],
            [10, 44, 0, 1],
            [10, 42, 255, 255],
        ] {
            assert!(!network.primary.is_allocatable(outside.into()));
        }

        let both = ServiceNetwork::parse("10.43.0.0/16,fd43::/112").unwrap();
        assert_eq!(both.ranges().count(), 2);
        for six in ["fd43::/112", "fd43::/112,10.43.0.0/16"] {
            let address = ServiceNetwork::parse(six).unwrap().api_address();
            assert_eq!(address.to_string(), "fd43::1");
        }

        for wrong in [
            "10.43.0.0",
            "x/16",
            "10.43.0.0/40",
            "10.43.0.0/31",
            "fd43::/112,fd44::/112",
            "10.43.0.0/16,10.44.0.0/16",
            "10.43.0.0/16,fd43::/126",
            "10.43.0.0/16,fd43::/112,fd44::/112",
        ] {
            assert!(ServiceNetwork::parse(wrong).is_err(), "{wrong}");
        }
    }
}
