//! Validation of IP addresses and CIDRs, with the strict rules of KEP-4858.

use std::net::IpAddr;

use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, name};

/// The field format of an optional IP address.
pub(crate) const ADDRESS: FieldFormat = FieldFormat::Name(strict);

const IPV4_MAPPED: &str = "must not be an IPv4-mapped IPv6 address";
const HOST_BITS: &str = "must not have bits set beyond the prefix length";

/// Returns true if the error is about a well-formed value that only the strict rules reject.
pub(crate) fn is_strictness_error(error: &FieldError) -> bool {
    [IPV4_MAPPED, HOST_BITS].contains(&error.detail.as_str())
}

/// Validates an IP address. An IPv4-mapped IPv6 address is rejected, because components disagree about its IP family.
pub(crate) fn strict(input: &str) -> Vec<String> {
    match input.parse() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            vec![IPV4_MAPPED.to_owned()]
        }
        _ => name::address(input),
    }
}

/// Validates a CIDR that names a subnet. Host bits are rejected, because they could also mean a single address.
pub(crate) fn strict_cidr(input: &str) -> Vec<String> {
    let problems = name::range(input);
    let parts = input.split_once('/').filter(|_| problems.is_empty());
    let Some((address, prefix)) = parts else {
        return problems;
    };
    let (bits, width) = match address.parse() {
        Ok(IpAddr::V4(address)) => (u128::from(address.to_bits()), 32),
        Ok(IpAddr::V6(address)) => (address.to_bits(), 128),
        Err(_) => return name::address(address),
    };
    let host_bits = u32::saturating_sub(width, prefix.parse().unwrap_or(width));
    if bits.trailing_zeros() < host_bits {
        return vec![HOST_BITS.to_owned()];
    }
    strict(address)
}

/// Checks that an IP address is routable: not unspecified, loopback or link-local.
pub(crate) fn routable(input: &str, path: &str, errors: &mut Errors) {
    for detail in strict(input) {
        errors.push(FieldError::invalid(path, input, detail));
    }
    let Ok(address) = input.parse::<IpAddr>() else {
        return;
    };
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let detail = if address.is_unspecified() {
        format!("may not be unspecified ({input})")
    } else if address.is_loopback() {
        "may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned()
    } else if link_local {
        "may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned()
    } else {
        return;
    };
    errors.push(FieldError::invalid(path, input, detail));
}
