//! Name validation: re-exports [`trireme_formats::name`] and adds CIDR validation, which needs [`crate::cidr`].

pub use trireme_formats::name::*;

pub const INVALID_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

pub fn range(text: &str) -> Vec<String> {
    let error = text.parse::<crate::cidr::IpRange>().err();
    Vec::from_iter(error.map(|_| INVALID_CIDR.to_owned()))
}
