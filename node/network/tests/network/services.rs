//! Tests of Service load balancing with real packets.

mod udp_flows;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use trireme_network::{
    Affinity, Endpoint, NodeRoutes, PeerRoute, Protocol, ServiceRule, ServiceRules,
    ServiceRulesConfig, conntrack, run_in, topology,
};

use crate::lab::{Lab, Node, call, cidr, ip, refused, require_root, serve_tcp, serve_udp};

fn rules(node: &Node, pod_cidr: &str) -> ServiceRules {
    ServiceRules::new(ServiceRulesConfig {
        node_ip: node.node_ip,
        pod_cidr: cidr(pod_cidr),
        cluster_cidr: cidr("10.42.0.0/16"),
        service_cidr: cidr("10.43.0.0/16"),
    })
}

fn service(name: &str, address: &str, endpoints: &[(&str, bool)]) -> ServiceRule {
    ServiceRule {
        name: name.to_owned(),
        protocol: Protocol::Tcp,
        cluster_ips: vec![ip(address)],
        external_ips: Vec::new(),
        host_ips: Vec::new(),
        port: 80,
        node_port: None,
        at_loopback: false,
        endpoints: endpoints
            .iter()
            .map(|(address, local)| Endpoint {
                address: ip(address),
                port: 8080,
                local: *local,
            })
            .collect(),
        local_only_endpoints: Vec::new(),
        affinity: Affinity::None,
        external_local: false,
        internal_local: false,
        restricted_ips: Vec::new(),
        service_only_ips: Vec::new(),
        sources: Vec::new(),
    }
}

#[test]
fn load_balancer_source_ranges_are_enforced() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    let mut sync = |sources: &[&str]| {
        let desired = ServiceRule {
            external_ips: vec![two.first.node_ip],
            restricted_ips: vec![two.first.node_ip],
            sources: sources.iter().map(|range| cidr(range)).collect(),
            ..service("web", "10.43.0.10", &[("10.42.0.3", true)])
        };
        two.first.run(|| kernel.sync(&[desired])).unwrap()
    };

    let reaches = || call(&two.outside, "10.99.0.2", 80).is_ok();
    sync(&[]);
    assert!(reaches());
    assert!(sync(&["10.42.0.0/16"]).rebuilt);
    assert!(!reaches());

    // `loadBalancerSourceRanges` does not restrict traffic to the Service's cluster IP.
    assert!(call(&two.a, "10.43.0.10", 80).is_ok());
    sync(&[
        "10.99.0.0/24",
        "10.99.0.50/32",
        "10.99.0.0/24",
        "192.168.0.0/16",
    ]);
    assert!(reaches());
    assert!(
        !sync(&[
            "10.99.0.0/24",
            "10.99.0.50/32",
            "10.99.0.0/24",
            "192.168.0.0/16"
        ])
        .rebuilt
    );
}

fn count(from: &Path, address: &str, port: u16, calls: usize) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..calls {
        *counts
            .entry(call(from, address, port).unwrap().0)
            .or_insert(0) += 1;
    }
    counts
}

/// Two nodes. The pods `a`, `b` and `c` run on the first node, and `d` runs on the second. Every pod except `a` runs a
/// server.
struct TwoNodes {
    first: Node,
    second: Node,
    a: std::path::PathBuf,
    b: std::path::PathBuf,
    outside: std::path::PathBuf,
    // Owns the test's network namespaces. This field is declared last, so that the namespaces are dropped after the
    // pods in them.
    _lab: Lab,
}

fn two_nodes() -> TwoNodes {
    let mut lab = Lab::new();
    lab.bridge("br0", "10.99.0.1/24");
    run_in(&lab.machine, || {
        topology::share_uplink("lab", cidr("10.99.0.0/24"))
    })
    .unwrap()
    .unwrap();

    // The nodes have no default route and must still reach Services.
    let one = lab.node("one", "br0", "10.99.0.2/24", None);
    let two = lab.node("two", "br0", "10.99.0.3/24", None);
    let outside = lab.host("outside", "br0", "10.99.0.50/24", None);
    let a = one.pod("a", "10.42.0.2");
    let b = one.pod("b", "10.42.0.3");
    let c = one.pod("c", "10.42.0.4");
    let d = two.pod("d", "10.42.1.2");
    serve_tcp(&b, 8080, "b");
    serve_tcp(&c, 8080, "c");
    serve_tcp(&d, 8080, "d");
    serve_udp(&b, 8080, "b");
    serve_udp(&c, 8080, "c");

    let routes = |node: &Node, own, peer: &Node, range| {
        let peer = PeerRoute {
            node: "peer".into(),
            addresses: peer.node_ip.into(),
            ipv4: Some(cidr(range)),
            ipv6: None,
        };
        let routes = NodeRoutes::new(node.node_ip).with_ipv4(cidr(own), cidr("10.43.0.0/16"));
        node.run(|| routes.sync(&[peer])).unwrap();
    };
    routes(&one, "10.42.0.0/24", &two, "10.42.1.0/24");
    routes(&two, "10.42.1.0/24", &one, "10.42.0.0/24");
    TwoNodes {
        first: one,
        second: two,
        a,
        b,
        outside,
        _lab: lab,
    }
}

#[test]
fn connections_are_spread_evenly_and_updates_are_incremental() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    let mut sync = |desired: &[ServiceRule]| two.first.run(|| kernel.sync(desired)).unwrap();
    let all = [
        ("10.42.0.3", true),
        ("10.42.0.4", true),
        ("10.42.1.2", false),
    ];
    let report = sync(&[service("web", "10.43.0.10", &all)]);
    assert!(report.rebuilt);
    assert_eq!(report.conflicts, Vec::<String>::new());

    // Each of the 3 endpoints should get about 100 of the 300 connections. The standard deviation is 8.2, and the test
    // allows five standard deviations.
    for from in [&two.a, &two.first.namespace] {
        let counts = count(from, "10.43.0.10", 80, 300);
        assert_eq!(counts.len(), 3, "{counts:?}");
        assert!(
            counts.values().all(|count| (59..=141).contains(count)),
            "{counts:?}"
        );
    }

    // Pod-to-pod traffic keeps its source address.
    assert_eq!(call(&two.a, "10.43.0.10", 80).unwrap().1, "10.42.0.2");
    // Removing an endpoint changes only two nftables map elements. The element that selects the Service's
    // load-balancing chain is replaced, and the endpoint's own element is deleted.
    let report = sync(&[service("web", "10.43.0.10", &all[..2])]);
    assert!(!report.rebuilt);
    assert_eq!((report.added, report.removed), (1, 2));
    assert_eq!(count(&two.a, "10.43.0.10", 80, 40).len(), 2);

    // A sync without changes does nothing.
    let report = sync(&[service("web", "10.43.0.10", &all[..2])]);
    assert_eq!(
        (report.added, report.removed, report.rebuilt),
        (0, 0, false)
    );

    // Add a second Service and remove all endpoints of the first Service. Connections to the first Service are then
    // rejected immediately.
    let report = sync(&[
        service("web", "10.43.0.10", &[]),
        service("other", "10.43.0.11", &all[2..]),
    ]);
    assert!(!report.rebuilt);
    assert!(refused(&two.a, "10.43.0.10", 80));
    assert!(refused(&two.first.namespace, "10.43.0.10", 80));
    assert_eq!(call(&two.a, "10.43.0.11", 80).unwrap().0, "d");

    // An unknown port and an unknown Service IP are rejected.
    assert!(refused(&two.a, "10.43.0.11", 81));
    assert!(refused(&two.a, "10.43.9.9", 80));
    assert!(refused(&two.first.namespace, "10.43.9.9", 80));

    // If the table is deleted externally, the next change rebuilds it.
    two.first
        .run(|| {
            std::process::Command::new("nft")
                .args(["delete", "table", "ip", "trireme"])
                .status()
        })
        .unwrap();

    let report = sync(&[service("web", "10.43.0.10", &all)]);
    assert!(report.rebuilt);
    assert_eq!(count(&two.a, "10.43.0.10", 80, 60).len(), 3);
    // If two Services have the same address, the first one wins.
    let report = sync(&[
        service("web", "10.43.0.10", &all[..1]),
        service("thief", "10.43.0.10", &all[1..]),
    ]);
    assert_eq!(report.conflicts.len(), 1);
    assert_eq!(
        count(&two.a, "10.43.0.10", 80, 20)
            .keys()
            .collect::<Vec<_>>(),
        ["b"]
    );

    // A Service cannot take over another Service's cluster IP or load balancer IP by listing it in `externalIPs`, even
    // if its rule comes first.
    let balancer_ip = ip("10.43.0.77");
    let mut thief = service("a-thief", "10.43.0.12", &all[1..]);
    thief.external_ips = vec![ip("10.43.0.10"), balancer_ip];

    let mut web = service("web", "10.43.0.10", &all[..1]);
    web.external_ips = vec![balancer_ip];
    web.restricted_ips = vec![balancer_ip];
    assert_eq!(sync(&[thief, web]).conflicts.len(), 2);
    for address in ["10.43.0.10", "10.43.0.77"] {
        let reached: Vec<_> = count(&two.a, address, 80, 20).into_keys().collect();
        assert_eq!(reached, ["b"], "{address}");
    }

    two.first.run(ServiceRules::clear).unwrap();
    two.first.run(ServiceRules::clear).unwrap();
    let tables = two
        .first
        .run(|| {
            std::process::Command::new("nft")
                .args(["list", "tables"])
                .output()
        })
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&tables.stdout), "");
}

#[test]
fn hairpin_and_session_affinity() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    let own = service("own", "10.43.0.10", &[("10.42.0.3", true)]);
    let mut sticky = service(
        "sticky",
        "10.43.0.11",
        &[
            ("10.42.0.3", true),
            ("10.42.0.4", true),
            ("10.42.1.2", false),
        ],
    );
    sticky.affinity = Affinity::ClientIp { timeout_s: 100 };
    two.first
        .run(|| kernel.sync(&[own, sticky.clone()]))
        .unwrap();
    assert_eq!(
        call(&two.b, "10.43.0.10", 80).unwrap(),
        ("b".into(), "10.99.0.2".into())
    );
    assert_eq!(count(&two.a, "10.43.0.11", 80, 30).len(), 1);
    // Session affinity also works on another node.
    let mut elsewhere = rules(&two.second, "10.42.1.0/24");
    two.second.run(|| elsewhere.sync(&[sticky])).unwrap();
    assert_eq!(count(&two.second.namespace, "10.43.0.11", 80, 30).len(), 1);
}

#[test]
fn session_affinity_survives_scaling() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    let all = [
        ("10.42.0.3", true),
        ("10.42.0.4", true),
        ("10.42.1.2", false),
    ];

    // Prepare the same endpoints in a rotated order, so that each one gets a different index. Session affinity must not
    // depend on the index.
    let rotated = [all[1], all[2], all[0]];
    let sticky = |endpoints: &[(&str, bool)], timeout_s: u32| ServiceRule {
        affinity: Affinity::ClientIp { timeout_s },
        node_port: Some(30080),
        ..service("sticky", "10.43.0.11", endpoints)
    };
    let mut sync = |desired: ServiceRule| two.first.run(|| kernel.sync(&[desired])).unwrap();
    let endpoint_seen = |from: &Path, address: &str, port: u16| {
        let counts = count(from, address, port, 10);
        assert_eq!(counts.len(), 1, "{counts:?}");
        counts.into_keys().next().unwrap()
    };
    let inside = || endpoint_seen(&two.a, "10.43.0.11", 80);
    let outside = || endpoint_seen(&two.outside, "10.99.0.2", 30080);
    sync(sticky(&all, 100));

    let first = (inside(), outside());
    assert!(!sync(sticky(&rotated, 100)).rebuilt);
    assert_eq!((inside(), outside()), first);
    // Affinity survives table rebuilds, whether they are caused by adding many endpoints or by an agent restart.
    let many: Vec<String> = (5..30).map(|last| format!("10.42.0.{last}")).collect();
    let many = many.iter().map(|address| (address.as_str(), true));
    let many: Vec<_> = many.chain(rotated).collect();
    assert!(sync(sticky(&many, 100)).rebuilt);
    assert_eq!((inside(), outside()), first);

    let mut kernel = rules(&two.first, "10.42.0.0/24");
    let mut sync = |desired: ServiceRule| two.first.run(|| kernel.sync(&[desired])).unwrap();
    assert!(sync(sticky(&rotated, 100)).rebuilt);
    assert_eq!((inside(), outside()), first);

    // A client whose endpoint is removed immediately gets another endpoint and keeps using the new endpoint.
    let address_of = |name: &str| match name {
        "b" => "10.42.0.3",
        "c" => "10.42.0.4",
        _ => "10.42.1.2",
    };
    let mut remaining = all.to_vec();
    remaining.retain(|(address, _)| *address != address_of(&first.0));
    sync(sticky(&remaining, 100));

    let second = inside();
    assert_ne!(second, first.0);
    sync(sticky(&all, 1));
    assert_eq!(inside(), second);

    // A client that is idle for longer than the timeout gets a new random endpoint.
    let has_affinity_entry = || {
        let map = ["list", "map", "ip", "trireme", "affinity"];
        let listed = two
            .first
            .run(|| std::process::Command::new("nft").args(map).output());
        let text = String::from_utf8_lossy(&listed.unwrap().stdout).into_owned();
        text.contains("10.42.0.2 . 10.43.0.11")
    };
    assert!(has_affinity_entry());
    while has_affinity_entry() {
        std::thread::yield_now();
    }

    let third = inside();
    // After the affinity entry expires, the random choice among three endpoints may pick the previous endpoint again.
    // Try up to forty times, because forty identical choices in a row are practically impossible.
    let changed = (0..40).any(|_| {
        while has_affinity_entry() {
            std::thread::yield_now();
        }
        inside() != third
    });
    assert!(changed, "the client always got endpoint {third}");
}

#[test]
fn host_ports_apply_only_to_node_addresses() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    two.first
        .run(|| {
            std::process::Command::new("ip")
                .args(["address", "add", "10.99.0.77/24", "dev", "eth0"])
                .status()
        })
        .unwrap();

    let pod = |name: &str, address: &str| ServiceRule {
        cluster_ips: Vec::new(),
        external_local: true,
        ..service(name, "10.43.0.10", &[(address, true)])
    };
    let anywhere = ServiceRule {
        node_port: Some(80),
        at_loopback: true,
        ..pod("anywhere", "10.42.0.3")
    };

    // This host port has two `hostIP` values. Only the first is an address of this node; the second belongs to the
    // other node.
    let here = ServiceRule {
        host_ips: vec![ip("10.99.0.77"), ip("10.99.0.3")],
        port: 81,
        ..pod("here", "10.42.0.4")
    };

    // This host port has the `hostIP` 127.0.0.1, so only the node itself can reach it.
    let inside = ServiceRule {
        host_ips: vec![ip("127.0.0.1")],
        port: 82,
        ..pod("inside", "10.42.0.4")
    };
    let service = ServiceRule {
        node_port: Some(83),
        ..pod("service", "10.42.0.4")
    };
    serve_tcp(&two.second.namespace, 81, "two");

    let desired = [anywhere, here, inside, service];
    two.first.run(|| kernel.sync(&desired)).unwrap();
    let seen = |from: &Path, address: &str, port: u16| call(from, address, port).unwrap();
    for address in ["10.99.0.2", "10.99.0.77"] {
        let found = seen(&two.outside, address, 80);
        assert_eq!(found, ("b".into(), "10.99.0.50".into()));
        assert_eq!(seen(&two.first.namespace, address, 80).0, "b");
    }

    assert_eq!(seen(&two.outside, "10.99.0.77", 81).0, "c");
    assert!(refused(&two.outside, "10.99.0.2", 81));
    // A `hostIP` that belongs to another host is not intercepted.
    assert_eq!(seen(&two.first.namespace, "10.99.0.3", 81).0, "two");

    // A connection to a host port on 127.0.0.1 is SNATed to the node's IP, so that the pod can reply to it.
    let own = ("b".to_owned(), "10.99.0.2".to_owned());
    assert_eq!(seen(&two.first.namespace, "127.0.0.1", 80), own);
    assert_eq!(seen(&two.first.namespace, "127.0.0.1", 82).0, "c");
    assert!(refused(&two.outside, "10.99.0.2", 82));
    assert_eq!(seen(&two.outside, "10.99.0.2", 83).0, "c");
    for port in [81, 83] {
        assert!(refused(&two.first.namespace, "127.0.0.1", port));
    }
}

#[test]
fn node_ports_serve_external_clients() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut at_one = rules(&two.first, "10.42.0.0/24");
    let mut at_two = rules(&two.second, "10.42.1.0/24");
    let at = |rule: &ServiceRule, pods: &str| {
        let mut rule = rule.clone();
        for endpoint in &mut rule.endpoints {
            endpoint.local = cidr(pods).contains(endpoint.address);
        }
        rule
    };

    let mut web = service(
        "web",
        "10.43.0.10",
        &[("10.42.0.3", true), ("10.42.1.2", false)],
    );
    web.node_port = Some(30080);
    web.external_ips = vec![ip("203.0.113.7")];
    two.first
        .run(|| at_one.sync(&[at(&web, "10.42.0.0/24")]))
        .unwrap();
    two.second
        .run(|| at_two.sync(&[at(&web, "10.42.1.0/24")]))
        .unwrap();
    for node in ["10.99.0.2", "10.99.0.3"] {
        let counts = count(&two.outside, node, 30080, 40);
        assert_eq!(counts.len(), 2, "{node}: {counts:?}");
        assert!(refused(&two.outside, node, 30081));
    }

    // The node SNATs node port traffic to its own address, even if the endpoint is a pod on another node.
    let through_one = |_| call(&two.outside, "10.99.0.2", 30080).unwrap();
    let to_d = (0..60)
        .map(through_one)
        .find(|(name, _)| name == "d")
        .unwrap();
    assert_eq!(to_d.1, "10.99.0.2");

    // Connect to the node port from a pod and from the node itself, and to an external IP.
    assert_eq!(count(&two.a, "10.99.0.2", 30080, 40).len(), 2);
    assert_eq!(count(&two.first.namespace, "10.99.0.2", 30080, 40).len(), 2);
    assert_eq!(count(&two.a, "203.0.113.7", 80, 40).len(), 2);

    // `externalTrafficPolicy: Local` uses only local endpoints and preserves the client's address.
    web.external_local = true;
    two.first
        .run(|| at_one.sync(&[at(&web, "10.42.0.0/24")]))
        .unwrap();
    two.second
        .run(|| at_two.sync(&[at(&web, "10.42.1.0/24")]))
        .unwrap();
    for _ in 0..10 {
        assert_eq!(
            call(&two.outside, "10.99.0.2", 30080).unwrap(),
            ("b".into(), "10.99.0.50".into())
        );
        assert_eq!(
            call(&two.outside, "10.99.0.3", 30080).unwrap(),
            ("d".into(), "10.99.0.50".into())
        );
    }

    // The cluster IP still reaches all endpoints.
    assert_eq!(count(&two.a, "10.43.0.10", 80, 40).len(), 2);
    // With `externalTrafficPolicy: Local`, a node that has no local endpoint drops external packets, so that load
    // balancers try another node.
    web.endpoints
        .retain(|endpoint| endpoint.address == ip("10.42.1.2"));
    two.first
        .run(|| at_one.sync(&[at(&web, "10.42.0.0/24")]))
        .unwrap();

    let address = (ip("10.99.0.2"), 30080).into();
    let result = run_in(&two.outside, || {
        TcpStream::connect_timeout(&address, Duration::from_secs(1))
    });
    let error = result.unwrap().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);

    // Connections from the node and its pods do not pass through a load balancer that could try another node, so they
    // are sent to the remote endpoint.
    for affinity in [Affinity::None, Affinity::ClientIp { timeout_s: 60 }] {
        web.affinity = affinity;
        two.first
            .run(|| at_one.sync(&[at(&web, "10.42.0.0/24")]))
            .unwrap();
        for (address, port) in [("10.99.0.2", 30080), ("203.0.113.7", 80)] {
            let seen = call(&two.a, address, port).unwrap();
            assert_eq!(seen, ("d".into(), "10.42.0.2".into()));
        }
        let seen = call(&two.first.namespace, "10.99.0.2", 30080).unwrap();
        assert_eq!(seen, ("d".into(), "10.99.0.2".into()));
        let result = run_in(&two.outside, || {
            TcpStream::connect_timeout(&address, Duration::from_millis(200))
        });
        assert!(result.unwrap().is_err());
    }
}

#[test]
fn service_only_ip_rejects_other_ports() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    let pool = ip("10.99.0.200");
    let web = ServiceRule {
        external_ips: vec![pool],
        service_only_ips: vec![pool],
        external_local: true,
        // The Service has one ready endpoint, which is on another node. It also has a terminating local endpoint, which
        // still serves the traffic that `externalTrafficPolicy: Local` keeps on this node.
        local_only_endpoints: vec![Endpoint {
            address: ip("10.42.0.3"),
            port: 8080,
            local: true,
        }],
        ..service("web", "10.43.0.10", &[("10.42.1.2", false)])
    };
    two.first.run(|| kernel.sync(&[web])).unwrap();

    // On the external host, route the load balancer IP to the first node. This has the same effect as the node
    // announcing that IP with ARP.
    let route = ["route", "add", "10.99.0.200/32", "via", "10.99.0.2"];
    let added = run_in(&two.outside, || {
        std::process::Command::new("ip").args(route).status()
    });
    assert!(added.unwrap().unwrap().success());

    let seen = call(&two.outside, "10.99.0.200", 80).unwrap();
    assert_eq!(seen, ("b".into(), "10.99.0.50".into()));
    assert_eq!(call(&two.a, "10.43.0.10", 80).unwrap().0, "d");
    for from in [&two.outside, &two.a, &two.first.namespace] {
        assert!(refused(from, "10.99.0.200", 81));
    }
}

#[test]
fn a_reused_source_port_leaves_a_removed_tcp_endpoint() {
    if !require_root() {
        return;
    }
    for affinity in [Affinity::None, Affinity::ClientIp { timeout_s: 100 }] {
        let two = two_nodes();
        let mut kernel = rules(&two.first, "10.42.0.0/24");
        let mut sync = |endpoints: &[(&str, bool)]| {
            let rule = ServiceRule {
                node_port: Some(30080),
                affinity,
                ..service("web", "10.43.0.10", endpoints)
            };
            two.first
                .run(|| kernel.sync(&[rule]))
                .unwrap()
                .removed_tcp_endpoints
        };
        let delete = |removed| {
            two.first
                .run(|| conntrack::delete_unanswered_tcp(&removed))
                .unwrap()
        };
        let clients = [
            (&two.a, "10.43.0.10", 80),
            (&two.outside, "10.99.0.2", 30080),
        ];
        let assert_unanswered = || {
            for (client, address, port) in clients {
                let connect = || {
                    // The client has only one source port.
                    std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40000")
                        .unwrap();
                    TcpStream::connect_timeout(
                        &(ip(address), port).into(),
                        Duration::from_millis(200),
                    )
                };
                assert!(run_in(client, connect).unwrap().is_err());
            }
        };

        let lost = ("10.42.1.99", false);
        let healthy = ("10.42.0.3", true);
        sync(&[lost]);
        assert_unanswered();
        assert!(sync(&[healthy, lost]).is_empty());
        let removed = sync(&[healthy]);
        assert_unanswered();

        assert_eq!(delete(removed), clients.len());
        for (client, address, port) in clients {
            assert_eq!(call(client, address, port).unwrap().0, "b");
        }
        // The entries of answered connections stay.
        assert_eq!(delete(sync(&[])), 0);
    }
}

#[test]
fn one_endpoint_among_thousands_is_cheap_to_change() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    lab.bridge("br0", "10.99.0.1/24");

    let node = lab.node("one", "br0", "10.99.0.2/24", None);
    let mut kernel = rules(&node, "10.42.0.0/24");
    let mut all: Vec<ServiceRule> = (0..1000u32)
        .map(|number| {
            let address = Ipv4Addr::from(u32::from(ip("10.43.1.0")) + number).to_string();
            let endpoints: Vec<String> = (0..5)
                .map(|endpoint| {
                    Ipv4Addr::from(u32::from(ip("10.42.1.0")) + number * 5 + endpoint).to_string()
                })
                .collect();
            let endpoints: Vec<(&str, bool)> = endpoints
                .iter()
                .map(|address| (address.as_str(), false))
                .collect();
            service(&format!("s{number}"), &address, &endpoints)
        })
        .collect();
    node.run(|| {
        let started = Instant::now();
        let report = kernel.sync(&all).unwrap();
        let whole = started.elapsed();
        assert_eq!((report.added, report.rebuilt), (6000, true));
        all[500].endpoints[2].port = 9090;
        let started = Instant::now();
        let report = kernel.sync(&all).unwrap();
        let one = started.elapsed();
        assert_eq!((report.added, report.removed, report.rebuilt), (1, 1, false));
        // Changing every Service at once is still a single netlink transaction.
        for service in &mut all {
            service.endpoints[0].port = 9091;
        }
        let started = Instant::now();
        let report = kernel.sync(&all).unwrap();
        let thousand = started.elapsed();
        assert_eq!((report.added, report.removed, report.rebuilt), (1000, 1000, false));
        eprintln!("1,000 Services with 5 endpoints each: full sync {whole:?}, one endpoint changed {one:?}, 1,000 \
             endpoints changed {thousand:?}");
        ServiceRules::clear().unwrap();
    });
}
