//! The Kubernetes CEL libraries for IP addresses and CIDRs.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

/// A CIDR: an IP address and a prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cidr {
    pub address: IpAddr,
    pub prefix_len: u8,
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_len)
    }
}

impl Cidr {
    fn parse(text: &str) -> Result<Cidr, String> {
        let parse_error = |error: &str| format!("netip.ParsePrefix({text:?}): {error}");
        let Some((address, bits)) = text.rsplit_once('/') else {
            return Err(parse_error("no '/'"));
        };
        let address = parse(address).map_err(|error| parse_error(&error))?;
        let max_bits = if address.is_ipv4() { 32 } else { 128 };
        let is_canonical = !bits.starts_with(['+', '0']) || bits == "0";
        match bits.parse() {
            Ok(bits) if bits <= max_bits && is_canonical => Ok(Cidr {
                address,
                prefix_len: bits,
            }),
            _ => Err(parse_error(&format!("bad bits after slash: {bits:?}"))),
        }
    }

    fn masked(self) -> Cidr {
        let address = match self.address {
            IpAddr::V4(address) => {
                let mask = u32::MAX
                    .checked_shl(32 - u32::from(self.prefix_len))
                    .unwrap_or(0);
                IpAddr::V4(Ipv4Addr::from(u32::from(address) & mask))
            }
            IpAddr::V6(address) => {
                let mask = u128::MAX
                    .checked_shl(128 - u32::from(self.prefix_len))
                    .unwrap_or(0);
                IpAddr::V6(Ipv6Addr::from(u128::from(address) & mask))
            }
        };
        Cidr { address, ..self }
    }

    fn contains(self, address: IpAddr) -> bool {
        let other = Cidr { address, ..self };
        self.address.is_ipv4() == address.is_ipv4() && self.masked() == other.masked()
    }
}

/// Parses an IP address. The error messages match those of Kubernetes and Go's `netip`.
fn parse(text: &str) -> Result<IpAddr, String> {
    if text.contains('%') {
        return Err(format!(
            "IP address {text:?} with zone value is not allowed"
        ));
    }
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))
        }
        Ok(address) => Ok(address),
        Err(_) => Err(format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
        )),
    }
}

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let name = call.name.as_str();
    let network = |text: &str| {
        Cidr::parse(text).map_err(|error| {
            EvalError::Error(format!(
                "network address parse error during conversion from string: {error}"
            ))
        })
    };
    Ok(match (name, values.as_slice()) {
        ("ip", [Value::String(text)]) => Value::Ip(parse(text).map_err(EvalError::Error)?),
        ("isIP", [Value::String(text)]) => Value::Bool(parse(text).is_ok()),
        ("ip.isCanonical", [Value::String(text)]) => {
            let address = parse(text).map_err(EvalError::Error)?;
            Value::Bool(address.to_string() == **text)
        }
        ("cidr", [Value::String(text)]) => Value::Cidr(network(text)?),
        ("isCIDR", [Value::String(text)]) => Value::Bool(Cidr::parse(text).is_ok()),
        ("ip", [Value::Cidr(cidr)]) => Value::Ip(cidr.address),
        ("prefixLength", [Value::Cidr(cidr)]) => Value::Int(i64::from(cidr.prefix_len)),
        ("masked", [Value::Cidr(cidr)]) => Value::Cidr(cidr.masked()),
        ("containsIP", [Value::Cidr(cidr), Value::Ip(address)]) => {
            Value::Bool(cidr.contains(*address))
        }
        ("containsIP", [Value::Cidr(cidr), Value::String(text)]) => {
            Value::Bool(cidr.contains(parse(text).map_err(EvalError::Error)?))
        }
        ("containsCIDR", [Value::Cidr(cidr), other]) => {
            let other = match other {
                Value::Cidr(other) => *other,
                Value::String(text) => network(text)?,
                _ => return no_such_overload(call, &values),
            };
            Value::Bool(cidr.prefix_len <= other.prefix_len && cidr.contains(other.address))
        }
        (_, [Value::Ip(address)]) => match ip_property(name, *address) {
            Some(value) => value,
            None => return no_such_overload(call, &values),
        },
        _ => return no_such_overload(call, &values),
    })
}

/// Evaluates a method of `net.IP` that takes no arguments. Returns `None` for an unknown method.
fn ip_property<'a>(name: &str, address: IpAddr) -> Option<Value<'a>> {
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let link_local_multicast = match address {
        IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
        IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
    };
    let broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    Some(match name {
        "family" => Value::Int(if address.is_ipv4() { 4 } else { 6 }),
        "isUnspecified" => Value::Bool(address.is_unspecified()),
        "isLoopback" => Value::Bool(address.is_loopback()),
        "isLinkLocalMulticast" => Value::Bool(link_local_multicast),
        "isLinkLocalUnicast" => Value::Bool(link_local),
        "isGlobalUnicast" => Value::Bool(
            !(address.is_unspecified()
                || address.is_loopback()
                || address.is_multicast()
                || link_local
                || broadcast),
        ),
        _ => return None,
    })
}
