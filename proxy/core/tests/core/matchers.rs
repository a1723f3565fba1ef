//! Tests of CIDRs, port ranges and regular expression rewrites.

use trireme_proxy_core::config::{Cidr, PortRanges, Regex};

#[test]
fn cidr_contains_addresses_in_range() {
    let cidr = |text: &str| text.parse::<Cidr>().expect("test input should be valid");
    for (prefix, address, expected) in [
        ("10.0.0.0/8", "10.255.0.1", true),
        ("10.0.0.0/8", "11.0.0.1", false),
        ("0.0.0.0/0", "1.2.3.4", true),
        ("1.2.3.4/32", "1.2.3.5", false),
        ("fd00::/8", "fd12::1", true),
        ("::/0", "::1", true),
        ("::/0", "1.2.3.4", false),
    ] {
        assert_eq!(
            cidr(prefix).contains(address.parse().expect("test input should be valid")),
            expected,
            "{prefix} {address}"
        );
    }
}

#[test]
fn port_ranges_are_half_open() {
    let mut ports = PortRanges::default();
    ports.add(3306, 3307);
    assert!(ports.contains(3306) && !ports.contains(3307));
}

#[test]
fn substitutions_follow_re2_syntax() {
    let regex = |text: &str| Regex::new(text).expect("test input should be valid");
    assert_eq!(
        regex("^/([a-z]+)/(.*)$").replace_all("/abc/d", r"/\2/\1\\"),
        r"/d/abc\"
    );
    assert_eq!(regex("a").replace_all("banana", "o"), "bonono");
    assert_eq!(regex("x").replace_all("banana", "o"), "banana");
    assert!(Regex::new("(").is_err());
    assert!(
        Regex::new("(a{1000}){1000}").is_err(),
        "the pattern should exceed the size limit"
    );
}
