use serde_json::json;

use super::*;

const SERVERS: &str = "
Corp.example.:53 lab.example {  # Both offices
    errors
    cache 30
    forward . 192.0.2.53 dns://[2001:db8::53]:5353 {
        policy sequential
    }
}
nas.example {
    hosts {
        192.0.2.7 files.nas.example nas.example
        2001:db8::7 nas.example
        fallthrough
    }
}";

fn rules(key: &str, text: &str) -> Rules {
    Rules::from_config_map(&json!({"data": {key: text}}))
}

#[test]
fn zones_and_hosts_are_read_from_server_blocks() {
    let found = rules("corp.server", SERVERS);
    let resolvers = ["192.0.2.53:53", "[2001:db8::53]:5353"].map(|text| text.parse().unwrap());
    assert_eq!(
        Vec::from_iter(found.zones.keys()),
        ["corp.example", "lab.example"]
    );
    assert_eq!(found.zones["corp.example"], resolvers);
    assert_eq!(found.hosts["nas.example"].len(), 2);
    assert_eq!(found.hosts["files.nas.example"].len(), 1);
    assert_eq!(found.warnings, [""; 0]);

    let from_windows = format!("\u{feff}{}", SERVERS.replace('\n', "\r\n"));
    assert_eq!(rules("corp.server", &from_windows), found);
}

#[test]
fn an_override_applies_to_all_names() {
    let found = rules(
        "a.override",
        "forward . 192.0.2.1\nforward own.example /etc/resolv.conf",
    );
    assert_eq!(found.zones[""].len(), 1);
    assert_eq!(found.zones["own.example"], []);
}

#[test]
fn each_part_without_an_effect_gets_a_warning() {
    for (key, text, part) in [
        ("a.txt", "", "neither .server nor .override"),
        ("a.server", "a.example {\nforward . 192.0.2.1", "braces"),
        ("a.server", &"{ ".repeat(100_000), "braces"),
        ("a.server", "a.example:5353 {\nlog\n}", "a.example:5353"),
        (
            "a.server",
            "a.example {\nforward b.example 192.0.2.1\n}",
            "forward b.example",
        ),
        (
            "a.server",
            "a.example {\nhosts {\n192.0.2.1 aa.example\n}\n}",
            "aa.example",
        ),
        ("a.override", "rewrite name a b", "rewrite name a b"),
        ("a.override", "forward . tls://192.0.2.1", "tls://192.0.2.1"),
        ("a.override", "hosts /etc/coredns/NodeHosts", "NodeHosts"),
    ] {
        let found = rules(key, text);
        assert!(found.zones.is_empty() && found.hosts.is_empty(), "{part}");
        assert!(
            matches!(&found.warnings[..], [warning] if warning.contains(part)),
            "{:?}",
            found.warnings
        );
    }
}
