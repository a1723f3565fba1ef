//! The IP family of an address, a Service or an EndpointSlice.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpFamily {
    Ipv4,
    Ipv6,
}

impl IpFamily {
    pub fn of(address: &str) -> IpFamily {
        match address.contains(':') {
            true => IpFamily::Ipv6,
            false => IpFamily::Ipv4,
        }
    }

    /// Parses a Kubernetes IP family or address type. `FQDN` endpoints are treated as IPv4.
    pub fn from_name(name: &str) -> IpFamily {
        match name {
            "IPv6" => IpFamily::Ipv6,
            _ => IpFamily::Ipv4,
        }
    }
}
