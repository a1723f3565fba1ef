//! Tests of DNS resolution by name and record type.

use super::*;

fn port(name: &str, port: u16) -> PortRecord {
    PortRecord {
        name: name.into(),
        protocol: Protocol::Tcp,
        port,
    }
}

fn endpoint(address: &str, hostname: Option<&str>) -> EndpointRecord {
    EndpointRecord {
        address: address.parse().unwrap(),
        hostname: hostname.map(str::to_owned),
        ports: vec![port("web", 8080)],
    }
}

fn service(name: &str, address: ServiceAddress, endpoints: Vec<EndpointRecord>) -> ServiceRecord {
    ServiceRecord {
        namespace: "shop".into(),
        name: name.into(),
        address,
        ports: vec![port("web", 80)],
        endpoints,
    }
}

fn snapshot() -> Snapshot {
    let external = |target: &str| ServiceAddress::ExternalName(target.into());
    Snapshot::new(
        "cluster.local",
        [
            service(
                "web",
                ServiceAddress::Cluster(vec!["10.43.0.10".parse().unwrap()]),
                vec![],
            ),
            service(
                "db",
                ServiceAddress::Headless,
                vec![
                    endpoint("10.42.0.5", Some("db-0")),
                    endpoint("10.42.1.6", None),
                ],
            ),
            // A second Service that selects the same pods as `db`. It gives one of those pods a different hostname, and
            // it has two more endpoints that share a hostname.
            service(
                "mirror",
                ServiceAddress::Headless,
                vec![
                    endpoint("10.42.0.5", Some("first")),
                    endpoint("10.42.1.6", None),
                    endpoint("10.42.1.7", Some("rest")),
                    endpoint("10.42.1.8", Some("rest")),
                ],
            ),
            service("none", ServiceAddress::Headless, vec![]),
            service("inner", external("web.shop.svc.cluster.local"), vec![]),
            service("outer", external("example.org"), vec![]),
            service("loop", external("loop.shop.svc.cluster.local"), vec![]),
        ],
    )
}

#[test]
fn cluster_names_fail_instead_of_being_absent_until_the_services_are_known() {
    let unknown = Snapshot::unknown("cluster.local");
    assert_eq!(
        query_in(&unknown, "web.shop.svc.cluster.local.", RecordType::A),
        "ServFail"
    );
    assert_eq!(
        query_in(&unknown, "example.org.", RecordType::A),
        "elsewhere"
    );
}

fn query(name: &str, kind: RecordType) -> String {
    query_in(&snapshot(), name, kind)
}

/// Resolves a query and formats the response code, followed by each record as "type data".
fn query_in(snapshot: &Snapshot, name: &str, kind: RecordType) -> String {
    let name = Name::from_ascii(name).unwrap();
    match resolve(snapshot, &name, kind, 0) {
        Resolution::Authoritative(reply) => {
            let mut text = vec![format!("{:?}", reply.code)];
            text.extend(
                reply
                    .answers
                    .iter()
                    .map(|record| format!("{} {}", record.record_type(), record.data)),
            );
            if reply.soa_record.is_some() {
                text.push("+SOA".into());
            }
            text.extend(
                reply
                    .additionals
                    .iter()
                    .map(|record| format!("({} {})", record.name, record.data)),
            );
            text.join(" | ")
        }
        Resolution::Alias { aliases, target } => format!("alias {} to {target}", aliases.len()),
        Resolution::Forward => "elsewhere".into(),
    }
}

#[test]
fn services_have_addresses() {
    assert_eq!(
        query("web.shop.svc.cluster.local.", RecordType::A),
        "NoError | A 10.43.0.10"
    );
    assert_eq!(
        query("WEB.Shop.svc.Cluster.Local.", RecordType::A),
        "NoError | A 10.43.0.10"
    );
    assert_eq!(
        query("web.shop.svc.cluster.local.", RecordType::AAAA),
        "NoError | +SOA"
    );
    assert_eq!(
        query("web.shop.svc.cluster.local.", RecordType::MX),
        "NoError | +SOA"
    );
    assert_eq!(
        query("web.other.svc.cluster.local.", RecordType::A),
        "NXDomain | +SOA"
    );

    // A pod's resolver first tries an external name with each cluster search domain appended. Cluster DNS must answer
    // those queries with NXDOMAIN.
    assert_eq!(
        query("example.org.shop.svc.cluster.local.", RecordType::A),
        "NXDomain | +SOA"
    );
    assert_eq!(
        query("example.org.cluster.local.", RecordType::AAAA),
        "NXDomain | +SOA"
    );
    assert_eq!(query("example.org.", RecordType::A), "elsewhere");

    // Names such as `svc.cluster.local` have no records, but other names exist below them. These empty non-terminals
    // get an empty answer instead of NXDOMAIN.
    for name in [
        "cluster.local.",
        "svc.cluster.local.",
        "shop.svc.cluster.local.",
        "_tcp.web.shop.svc.cluster.local.",
    ] {
        assert_eq!(query(name, RecordType::A), "NoError | +SOA", "{name}");
    }
}

/// Returns DNS test data with two dual-stack Services: a ClusterIP Service and a headless Service.
fn dual_stack() -> Snapshot {
    let addresses = ["fd43::10", "10.43.0.10"].map(|text| text.parse().unwrap());
    let web = service("web", ServiceAddress::Cluster(addresses.to_vec()), vec![]);
    let pods = [
        endpoint("10.42.0.5", Some("db-0")),
        endpoint("10.42.1.6", None),
        endpoint("fd42::5", Some("db-0")),
        endpoint("fd42:0:0:1::6", None),
    ];
    let db = service("db", ServiceAddress::Headless, pods.to_vec());
    Snapshot::new("cluster.local", [web, db])
}

#[test]
fn dual_stack_has_a_and_aaaa_records() {
    let snapshot = dual_stack();
    let lookup = |name: &str, kind| query_in(&snapshot, name, kind);
    let web = "web.shop.svc.cluster.local.";
    assert_eq!(lookup(web, RecordType::A), "NoError | A 10.43.0.10");
    assert_eq!(lookup(web, RecordType::AAAA), "NoError | AAAA fd43::10");
    assert_eq!(
        lookup(web, RecordType::ANY),
        "NoError | A 10.43.0.10 | AAAA fd43::10"
    );
    assert_eq!(
        lookup("db.shop.svc.cluster.local.", RecordType::AAAA),
        "NoError | AAAA fd42::5 | AAAA fd42:0:0:1::6"
    );
    for (name, address) in [
        ("db-0.db.shop.svc", "fd42::5"),
        ("fd42-0-0-1--6.db.shop.svc", "fd42:0:0:1::6"),
        ("fd42-0-0-1--7.shop.pod", "fd42:0:0:1::7"),
    ] {
        let name = format!("{name}.cluster.local.");
        assert_eq!(
            lookup(&name, RecordType::AAAA),
            format!("NoError | AAAA {address}")
        );
    }

    assert_eq!(
        lookup("10-42-1-6.db.shop.svc.cluster.local.", RecordType::AAAA),
        "NoError | +SOA"
    );

    // A pod with a hostname is one SRV target, even if it has several addresses.
    let ports = lookup("_web._tcp.db.shop.svc.cluster.local.", RecordType::SRV);
    assert_eq!(ports.matches(" db-0.db.shop.svc").count(), 1, "{ports}");
    assert_eq!(ports.matches("SRV 0").count(), 3, "{ports}");
}

#[test]
fn ipv6_reverse_lookup() {
    let snapshot = dual_stack();
    let reverse = |address: &str| {
        let address: Ipv6Addr = address.parse().unwrap();
        let digits = format!("{:032x}", u128::from(address));
        let digits: Vec<String> = digits.chars().rev().map(String::from).collect();
        let name = format!("{}.ip6.arpa.", digits.join("."));
        query_in(&snapshot, &name, RecordType::PTR)
    };
    assert_eq!(
        reverse("fd43::10"),
        "NoError | PTR web.shop.svc.cluster.local."
    );
    assert_eq!(
        reverse("fd42::5"),
        "NoError | PTR db-0.db.shop.svc.cluster.local."
    );
    assert_eq!(reverse("2001:db8::1"), "elsewhere");
    let partial = query_in(&snapshot, "3.4.d.f.ip6.arpa.", RecordType::PTR);
    assert_eq!(partial, "elsewhere");
}

#[test]
fn headless_services_resolve_to_pods() {
    assert_eq!(
        query("db.shop.svc.cluster.local.", RecordType::A),
        "NoError | A 10.42.0.5 | A 10.42.1.6"
    );
    assert_eq!(
        query("db-0.db.shop.svc.cluster.local.", RecordType::A),
        "NoError | A 10.42.0.5"
    );
    assert_eq!(
        query("10-42-1-6.db.shop.svc.cluster.local.", RecordType::A),
        "NoError | A 10.42.1.6"
    );
    assert_eq!(
        query("db-1.db.shop.svc.cluster.local.", RecordType::A),
        "NXDomain | +SOA"
    );
    assert_eq!(
        query("none.shop.svc.cluster.local.", RecordType::A),
        "NXDomain | +SOA"
    );
    assert_eq!(
        query("10-42-7-8.shop.pod.cluster.local.", RecordType::A),
        "NoError | A 10.42.7.8"
    );
    assert_eq!(
        query("10-42-7.shop.pod.cluster.local.", RecordType::A),
        "NXDomain | +SOA"
    );
}

#[test]
fn answers_rotate() {
    let name = Name::from_ascii("db.shop.svc.cluster.local.").unwrap();
    let first = |rotation| match resolve(&snapshot(), &name, RecordType::A, rotation) {
        Resolution::Authoritative(reply) => reply.answers[0].data.to_string(),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        [first(0), first(1), first(2)],
        ["10.42.0.5", "10.42.1.6", "10.42.0.5"]
    );
}

#[test]
fn named_ports_have_srv_records() {
    assert_eq!(
        query("_web._tcp.web.shop.svc.cluster.local.", RecordType::SRV),
        "NoError | SRV 0 100 80 web.shop.svc.cluster.local. | (web.shop.svc.cluster.local. 10.43.0.10)"
    );
    assert_eq!(
        query("_web._tcp.db.shop.svc.cluster.local.", RecordType::SRV),
        "NoError | SRV 0 50 8080 db-0.db.shop.svc.cluster.local. | SRV 0 50 8080 10-42-1-6.db.shop.svc.cluster.local. \
         | (db-0.db.shop.svc.cluster.local. 10.42.0.5) | (10-42-1-6.db.shop.svc.cluster.local. 10.42.1.6)"
    );
    assert_eq!(
        query("_web._tcp.web.shop.svc.cluster.local.", RecordType::A),
        "NoError | +SOA"
    );
    assert_eq!(
        query("_web._udp.web.shop.svc.cluster.local.", RecordType::SRV),
        "NXDomain | +SOA"
    );
    assert_eq!(
        query("_ftp._tcp.web.shop.svc.cluster.local.", RecordType::SRV),
        "NXDomain | +SOA"
    );
}

#[test]
fn shared_hostname_is_one_srv_target() {
    let response = query("_web._tcp.mirror.shop.svc.cluster.local.", RecordType::SRV);
    let rest = "rest.mirror.shop.svc.cluster.local.";
    assert_eq!(
        response.matches(&format!("8080 {rest}")).count(),
        1,
        "{response}"
    );
    for address in ["10.42.1.7", "10.42.1.8"] {
        assert!(
            response.contains(&format!("({rest} {address})")),
            "{response}"
        );
    }
    assert_eq!(
        query(rest, RecordType::A),
        "NoError | A 10.42.1.7 | A 10.42.1.8"
    );
}

#[test]
fn unnamed_port_has_no_srv_record() {
    let mut plain = service(
        "plain",
        ServiceAddress::Cluster(vec!["10.43.0.11".parse().unwrap()]),
        vec![],
    );
    plain.ports[0].name.clear();
    let snapshot = Snapshot::new("cluster.local", [plain]);
    let resolved = |name: &str, kind: RecordType| match resolve(
        &snapshot,
        &Name::from_ascii(name).unwrap(),
        kind,
        0,
    ) {
        Resolution::Authoritative(reply) => (reply.code, reply.answers.len()),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        resolved("__._tcp.plain.shop.svc.cluster.local.", RecordType::SRV),
        (ResponseCode::NXDomain, 0)
    );
    assert_eq!(
        resolved("plain.shop.svc.cluster.local.", RecordType::A),
        (ResponseCode::NoError, 1)
    );
}

#[test]
fn ipv4_reverse_lookup() {
    assert_eq!(
        query("10.0.43.10.in-addr.arpa.", RecordType::PTR),
        "NoError | PTR web.shop.svc.cluster.local."
    );
    assert_eq!(
        query("5.0.42.10.in-addr.arpa.", RecordType::PTR),
        "NoError | PTR db-0.db.shop.svc.cluster.local. | PTR first.mirror.shop.svc.cluster.local."
    );
    assert_eq!(
        query("6.1.42.10.in-addr.arpa.", RecordType::PTR),
        "NoError | PTR 10-42-1-6.db.shop.svc.cluster.local. | PTR 10-42-1-6.mirror.shop.svc.cluster.local."
    );
    assert_eq!(
        query("5.0.42.10.in-addr.arpa.", RecordType::A),
        "NoError | +SOA"
    );
    assert_eq!(
        query("1.2.0.192.in-addr.arpa.", RecordType::PTR),
        "elsewhere"
    );
}

#[test]
fn external_names_are_aliases() {
    assert_eq!(
        query("inner.shop.svc.cluster.local.", RecordType::A),
        "NoError | CNAME web.shop.svc.cluster.local. | A 10.43.0.10"
    );
    assert_eq!(
        query("outer.shop.svc.cluster.local.", RecordType::A),
        "alias 1 to example.org."
    );
    assert_eq!(
        query("outer.shop.svc.cluster.local.", RecordType::CNAME),
        "NoError | CNAME example.org."
    );
    assert!(query("loop.shop.svc.cluster.local.", RecordType::A).starts_with("ServFail"));
}
