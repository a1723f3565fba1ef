//! The Kubernetes CEL libraries for IP addresses and CIDRs.

use std::net::IpAddr;

use trireme_cidr::Cidr;

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

/// An invalid IP address. The messages match those of Kubernetes and Go's `netip`.
#[derive(Debug, thiserror::Error)]
enum IpError {
    #[error("IP address {text:?} with zone value is not allowed")]
    Zone { text: String },
    #[error("IPv4-mapped IPv6 address {text:?} is not allowed")]
    Ipv4Mapped { text: String },
    #[error(
        "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
    )]
    Syntax { text: String },
}

/// An invalid CIDR. The messages match those of Kubernetes and Go's `netip`.
#[derive(Debug, thiserror::Error)]
#[error(
    "network address parse error during conversion from string: netip.ParsePrefix({text:?}): {problem}"
)]
struct CidrError {
    text: String,
    problem: CidrProblem,
}

#[derive(Debug, thiserror::Error)]
enum CidrProblem {
    #[error("no '/'")]
    NoSlash,
    #[error(transparent)]
    Address(IpError),
    #[error("bad bits after slash: {bits:?}")]
    PrefixLength { bits: String },
}

impl From<IpError> for EvalError {
    fn from(error: IpError) -> EvalError {
        EvalError::Error(error.to_string())
    }
}

impl From<CidrError> for EvalError {
    fn from(error: CidrError) -> EvalError {
        EvalError::Error(error.to_string())
    }
}

fn parse_ip(text: &str) -> Result<IpAddr, IpError> {
    if text.contains('%') {
        return Err(IpError::Zone { text: text.into() });
    }
    match text.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            Err(IpError::Ipv4Mapped { text: text.into() })
        }
        Ok(address) => Ok(address),
        Err(_) => Err(IpError::Syntax { text: text.into() }),
    }
}

/// Parses a CIDR. Unlike [`Cidr`]'s own parser, this rejects a prefix length with a sign or a leading zero.
fn parse_cidr(text: &str) -> Result<Cidr, CidrError> {
    let invalid = |problem| CidrError {
        text: text.into(),
        problem,
    };
    let (address, bits) = text
        .rsplit_once('/')
        .ok_or_else(|| invalid(CidrProblem::NoSlash))?;
    let address = parse_ip(address).map_err(|error| invalid(CidrProblem::Address(error)))?;

    let is_canonical = !bits.starts_with(['+', '0']) || bits == "0";
    let prefix = bits.parse().ok().filter(|_| is_canonical);
    prefix
        .and_then(|prefix| Cidr::new(address, prefix))
        .ok_or_else(|| invalid(CidrProblem::PrefixLength { bits: bits.into() }))
}

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let name = call.name.as_str();
    Ok(match (name, values.as_slice()) {
        ("ip", [Value::String(text)]) => Value::Ip(parse_ip(text)?),
        ("isIP", [Value::String(text)]) => Value::Bool(parse_ip(text).is_ok()),
        ("ip.isCanonical", [Value::String(text)]) => {
            let address = parse_ip(text)?;
            Value::Bool(address.to_string() == **text)
        }
        ("cidr", [Value::String(text)]) => Value::Cidr(parse_cidr(text)?),
        ("isCIDR", [Value::String(text)]) => Value::Bool(parse_cidr(text).is_ok()),
        ("ip", [Value::Cidr(cidr)]) => Value::Ip(cidr.address()),
        ("prefixLength", [Value::Cidr(cidr)]) => Value::Int(i64::from(cidr.prefix())),
        ("masked", [Value::Cidr(cidr)]) => Value::Cidr(cidr.subnet()),
        ("containsIP", [Value::Cidr(cidr), Value::Ip(address)]) => {
            Value::Bool(cidr.contains(*address))
        }
        ("containsIP", [Value::Cidr(cidr), Value::String(text)]) => {
            Value::Bool(cidr.contains(parse_ip(text)?))
        }
        ("containsCIDR", [Value::Cidr(cidr), other]) => {
            let other = match other {
                Value::Cidr(other) => *other,
                Value::String(text) => parse_cidr(text)?,
                _ => return no_such_overload(call, &values),
            };
            Value::Bool(cidr.prefix() <= other.prefix() && cidr.contains(other.address()))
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
