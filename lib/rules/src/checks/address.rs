//! Validation of endpoint IP addresses.

use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

/// Checks that an IP address is routable: not unspecified, loopback or link-local.
pub(crate) fn routable(input: &str, path: &str, errors: &mut Errors) {
    let Ok(address) = input.parse::<std::net::IpAddr>() else {
        for detail in name::address(input) {
            errors.push(FieldError::invalid(path, input, detail));
        }
        return;
    };
    let link_local = match address {
        std::net::IpAddr::V4(address) => address.is_link_local(),
        std::net::IpAddr::V6(address) => address.is_unicast_link_local(),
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
