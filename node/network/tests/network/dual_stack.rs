//! Dual-stack tests with real packets: IPv6 pod addresses, routes, Services and network policies.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use trireme_network::policy::{AllowRule, Block, Direction, Peers, Policy, PolicyChain};
use trireme_network::{
    Addresses, Affinity, Endpoint, NodeRoutes, PeerRoute, PodNetwork, Policies, PolicyRules,
    Protocol, ServiceRule, ServiceRules, ServiceRulesConfig, run_in, topology,
};

use crate::lab::{
    DENIED_TIMEOUT, IO_TIMEOUT, Lab, Node, call, cidr, cidr6, ip, ip6, refused, require_root,
};

const SERVICES: &str = "fd43::/112";

/// Serves TCP on an IPv6 port in a namespace, replying with `name` and the client's address.
fn serve(namespace: &Path, port: u16, name: &'static str) {
    let listener = run_in(namespace, || {
        TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))
    });
    let listener = listener.unwrap().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let client = stream.peer_addr().unwrap().ip().to_canonical();
            let _ = stream.write_all(format!("{name} {client}").as_bytes());
        }
    });
}

fn open_udp(namespace: &Path, port: u16) -> UdpSocket {
    let socket = run_in(namespace, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)));
    let socket = socket.unwrap().unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    socket
}

/// Runs a command in a namespace and returns its stdout.
fn stdout_of(namespace: &Path, program: &str, arguments: &str) -> String {
    let mut command = Command::new(program);
    command.args(arguments.split(' '));
    let output = run_in(namespace, || command.output()).unwrap().unwrap();
    assert!(output.status.success(), "{program} {arguments}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Creates a dual-stack pod with the addresses `10.42.<number>.<last>` and `fd42:0:0:<number>::<last>`.
fn pod(node: &Node, number: u8, last: u8) -> PathBuf {
    let addresses = Addresses {
        first: ip(&format!("10.42.{number}.{last}")).into(),
        second: Some(ip6(&format!("fd42:0:0:{number}::{last}")).into()),
    };
    let uid = format!("pod-{number}-{last}");
    node.run(|| node.pods.setup(&uid, addresses)).unwrap()
}

/// Test fixture with two nodes and an external host on one L2 segment. The tests run up to three pods on the first
/// node, with addresses that end in 2, 3 and 4. They run one pod on the second node, with an address that ends in 2.
struct TwoNodes {
    one: Node,
    two: Node,
    outside: PathBuf,
    // Owns the test's network namespaces. This field is declared last, so that the namespaces are dropped after the
    // pods in them.
    _lab: Lab,
}

impl TwoNodes {
    fn new() -> TwoNodes {
        let mut lab = Lab::new();
        lab.bridge("br0", "10.99.0.1/24");
        let one = lab.node("one", "br0", "10.99.0.2/24", None);
        let two = lab.node("two", "br0", "10.99.0.3/24", None);
        let outside = lab.host("outside", "br0", "10.99.0.50/24", None);
        for node in [&one, &two] {
            node.run(PodNetwork::forward_ipv6).unwrap();
        }
        TwoNodes {
            one,
            two,
            outside,
            _lab: lab,
        }
    }

    /// Sets up the pod routes between the fixture's two nodes. `own` gives each node's own IPv6 address, or `None` if
    /// the node has only IPv4.
    fn route(&self, own: [Option<&str>; 2]) {
        let nodes = [&self.one, &self.two];
        for (number, node) in nodes.into_iter().enumerate() {
            let other = 1 - number;
            let peer = PeerRoute {
                node: "peer".into(),
                addresses: Addresses {
                    first: nodes[other].node_ip.into(),
                    second: own[other].map(|address| ip6(address).into()),
                },
                ipv4: Some(cidr(&format!("10.42.{other}.0/24"))),
                ipv6: Some(cidr6(&format!("fd42:0:0:{other}::/64"))),
            };
            let range = cidr(&format!("10.42.{number}.0/24"));
            let routes = NodeRoutes::new(node.node_ip)
                .with_ipv4(range, cidr("10.43.0.0/16"))
                .with_ipv6(cidr6(&format!("fd42:0:0:{number}::/64")), cidr6(SERVICES));
            let peers = [peer];
            let report = node.run(|| routes.sync(&peers)).unwrap();
            assert_eq!(report.failed, []);
            let report = node.run(|| routes.sync(&peers)).unwrap();
            assert_eq!((report.added, report.removed), (0, 0));
        }
    }
}

fn rules(number: u8) -> ServiceRules<Ipv6Addr> {
    ServiceRules::new(ServiceRulesConfig {
        node_ip: ip6(&format!("fd42:0:0:{number}::1")),
        pod_cidr: cidr6(&format!("fd42:0:0:{number}::/64")),
        cluster_cidr: cidr6("fd42::/56"),
        service_cidr: cidr6(SERVICES),
    })
}

fn service(address: &str, endpoints: &[&str]) -> ServiceRule<Ipv6Addr> {
    let endpoint = |address: &&str| Endpoint {
        address: ip6(address),
        port: 8080,
        local: cidr6("fd42::/64").contains(ip6(address)),
    };
    ServiceRule {
        name: address.to_owned(),
        protocol: Protocol::Tcp,
        cluster_ips: vec![ip6(address)],
        external_ips: Vec::new(),
        host_ips: Vec::new(),
        port: 80,
        node_port: None,
        at_loopback: false,
        endpoints: endpoints.iter().map(endpoint).collect(),
        local_only_endpoints: Vec::new(),
        affinity: Affinity::None,
        external_local: false,
        internal_local: false,
        restricted_ips: Vec::new(),
        service_only_ips: Vec::new(),
        sources: Vec::new(),
    }
}

/// Makes `calls` connections and counts the responses by server name.
fn count(from: &Path, address: &str, port: u16, calls: usize) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..calls {
        let (name, _) = call(from, address, port).unwrap();
        *counts.entry(name).or_insert(0) += 1;
    }
    counts
}

#[test]
fn both_pod_addresses_are_usable_immediately() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    lab.bridge("br0", "10.99.0.1/24");
    let node = lab.node("one", "br0", "10.99.0.2/24", None);
    node.run(PodNetwork::forward_ipv6).unwrap();
    let a = pod(&node, 0, 2);
    let b = pod(&node, 0, 3);
    // The address is usable immediately, without duplicate address detection or neighbor discovery.
    let output = stdout_of(&a, "ip", "-6 address show dev eth0");
    assert!(output.contains("fd42::2/128"), "{output}");
    assert!(!output.contains("tentative"), "{output}");
    serve(&b, 8080, "b");
    let call_b = |address: &str| call(&a, address, 8080).unwrap();
    assert_eq!(call_b("fd42::3"), ("b".into(), "fd42::2".into()));
    assert_eq!(call_b("10.42.0.3"), ("b".into(), "10.42.0.2".into()));
    assert!(call(&b, "::1", 8080).is_ok());
    // Setup is idempotent. If it is called with a different set of addresses, it recreates the pod's network.
    assert_eq!(pod(&node, 0, 3), b);
    assert!(call(&a, "fd42::3", 8080).is_ok());
    node.pod("pod-0-3", "10.42.0.3");
    assert!(!stdout_of(&b, "ip", "-6 address show").contains("fd42"));
}

#[test]
fn cross_node_ipv6_works_with_or_without_node_ipv6() {
    if !require_root() {
        return;
    }
    let two = TwoNodes::new();
    let a = pod(&two.one, 0, 2);
    let b = pod(&two.two, 1, 2);
    serve(&b, 8080, "b");

    let route = || stdout_of(&two.one.namespace, "ip", "-6 route show fd42:0:0:1::/64");
    two.route([None, None]);
    assert!(route().contains("trireme-vxlan"), "{}", route());
    let assert_connectivity = || {
        let from = |at: &Path| call(at, "fd42:0:0:1::2", 8080).unwrap();
        assert_eq!(from(&a), ("b".into(), "fd42::2".into()));
        assert_eq!(from(&two.one.namespace), ("b".into(), "fd42::1".into()));
    };
    assert_connectivity();

    // Send enough data for several full-sized packets. The first packets exceed the VXLAN MTU.
    let large = run_in(&b, || TcpListener::bind("[::]:9000"));
    let large = large.unwrap().unwrap();
    let sink = thread::spawn(move || {
        let mut bytes = Vec::new();
        let (mut stream, _) = large.accept().unwrap();
        stream.read_to_end(&mut bytes).unwrap();
        bytes.len()
    });
    let address: SocketAddr = "[fd42:0:0:1::2]:9000".parse().unwrap();
    let stream = run_in(&a, || TcpStream::connect_timeout(&address, IO_TIMEOUT));
    stream.unwrap().unwrap().write_all(&[7; 200_000]).unwrap();
    assert_eq!(sink.join().unwrap(), 200_000);

    // Nodes that have IPv6 addresses route directly instead of through VXLAN.
    for (node, last) in [(&two.one, 2), (&two.two, 3)] {
        let add = format!("-6 address add fd99::{last}/64 dev eth0 nodad");
        stdout_of(&node.namespace, "ip", &add);
    }

    two.route([Some("fd99::2"), Some("fd99::3")]);
    assert!(route().contains("via fd99::3 dev eth0"), "{}", route());
    assert_connectivity();
    two.one.run(NodeRoutes::clear).unwrap();
    assert_eq!(route(), "");
    let left = two.one.run(|| topology::link_exists("trireme-vxlan"));
    assert!(!left.unwrap());
}

#[test]
fn services_route_to_ipv6_endpoints() {
    if !require_root() {
        return;
    }
    let two = TwoNodes::new();
    two.route([None, None]);

    let a = pod(&two.one, 0, 2);
    let b = pod(&two.one, 0, 3);
    let c = pod(&two.one, 0, 4);
    let d = pod(&two.two, 1, 2);
    for (at, name) in [(&b, "b"), (&c, "c"), (&d, "d")] {
        serve(at, 8080, name);
    }

    for (node, last) in [(&two.one.namespace, 2), (&two.outside, 50)] {
        let add = format!("-6 address add fd99::{last}/64 dev eth0 nodad");
        stdout_of(node, "ip", &add);
    }
    let all = ["fd42::3", "fd42::4", "fd42:0:0:1::2"];
    let mut kernel = rules(0);
    let mut sync =
        |expected: &[ServiceRule<Ipv6Addr>]| two.one.run(|| kernel.sync(expected)).unwrap();
    let web = ServiceRule {
        node_port: Some(30080),
        external_ips: vec![ip6("2001:db8::7")],
        ..service("fd43::10", &all)
    };
    assert!(sync(&[web]).rebuilt);

    // Each of the 3 endpoints should get about 100 of the 300 connections. The standard deviation is 8.2, and the test
    // allows five standard deviations.
    let counts = count(&a, "fd43::10", 80, 300);
    let even = counts.values().all(|count| (59..=141).contains(count));
    assert!(counts.len() == 3 && even, "{counts:?}");
    assert_eq!(call(&a, "fd43::10", 80).unwrap().1, "fd42::2");
    assert_eq!(count(&two.one.namespace, "fd43::10", 80, 40).len(), 3);

    // Connect through the node port and through an external IP.
    assert_eq!(count(&two.outside, "fd99::2", 30080, 40).len(), 3);
    assert_eq!(count(&a, "2001:db8::7", 80, 40).len(), 3);
    // Removing an endpoint is an incremental update. The remaining endpoint reaches itself (hairpin).
    let less = sync(&[service("fd43::10", &all[..1])]);
    assert!(!less.rebuilt && less.removed > 0, "{less:?}");
    assert_eq!(
        call(&b, "fd43::10", 80).unwrap(),
        ("b".into(), "fd42::1".into())
    );

    // Connections to a Service without endpoints, to an unknown port and to an unknown Service IP are all rejected
    // immediately, both from pods and from the node.
    sync(&[service("fd43::10", &[])]);
    for from in [&a, &two.one.namespace] {
        for (address, port) in [("fd43::10", 80), ("fd43::10", 81), ("fd43::99", 80)] {
            assert!(refused(from, address, port), "{address} {port}");
        }
    }

    // `loadBalancerSourceRanges` restricts access to the load balancer IP.
    let mut guarded = |source: &str| {
        let own = vec![ip6("fd99::2")];
        sync(&[ServiceRule {
            external_ips: own.clone(),
            restricted_ips: own,
            sources: vec![cidr6(source)],
            ..service("fd43::10", &all)
        }]);
        let address = "[fd99::2]:80".parse().unwrap();
        let result = run_in(&two.outside, || {
            TcpStream::connect_timeout(&address, DENIED_TIMEOUT)
        });
        result.unwrap().is_ok()
    };
    assert!(guarded("fd99::/64"));
    assert!(!guarded("2001:db8::/32"));
    two.one.run(ServiceRules::clear).unwrap();
    assert_eq!(stdout_of(&two.one.namespace, "nft", "list tables"), "");
}

#[test]
fn ipv6_session_affinity() {
    if !require_root() {
        return;
    }
    let two = TwoNodes::new();
    let a = pod(&two.one, 0, 2);
    let b = pod(&two.one, 0, 3);
    let c = pod(&two.one, 0, 4);
    two.route([None, None]);
    serve(&b, 8080, "b");
    serve(&c, 8080, "c");

    let sticky = |endpoints: &[&str]| ServiceRule {
        affinity: Affinity::ClientIp { timeout_s: 100 },
        ..service("fd43::11", endpoints)
    };
    let endpoint_seen = || {
        let counts = count(&a, "fd43::11", 80, 10);
        assert_eq!(counts.len(), 1, "{counts:?}");
        counts.into_keys().next().unwrap()
    };
    let mut kernel = rules(0);
    let mut sync = |expected| two.one.run(|| kernel.sync(&[expected])).unwrap();
    sync(sticky(&["fd42::3", "fd42::4"]));

    let first = endpoint_seen();
    // Reordering the endpoints changes their indexes, but not the affinity.
    assert!(!sync(sticky(&["fd42::4", "fd42::3"])).rebuilt);
    assert_eq!(endpoint_seen(), first);

    // Simulate an agent restart, which rebuilds the Service nftables table. The client must keep its session affinity.
    let mut kernel = rules(0);
    let mut sync = |expected| two.one.run(|| kernel.sync(&[expected])).unwrap();
    assert!(sync(sticky(&["fd42::3", "fd42::4"])).rebuilt);
    assert_eq!(endpoint_seen(), first);

    // A client whose endpoint is removed gets another endpoint and keeps using the new endpoint.
    let left = if first == "b" { "fd42::4" } else { "fd42::3" };
    sync(sticky(&[left]));
    let second = endpoint_seen();
    assert_ne!(second, first);
    sync(sticky(&["fd42::3", "fd42::4"]));
    assert_eq!(endpoint_seen(), second);
}

#[test]
fn ipv6_udp_flows_follow_endpoint_changes() {
    if !require_root() {
        return;
    }
    let two = TwoNodes::new();
    let a = pod(&two.one, 0, 2);
    let b = pod(&two.one, 0, 3);
    let c = pod(&two.one, 0, 4);
    two.route([None, None]);
    for (at, name) in [(&b, "b"), (&c, "c")] {
        let socket = open_udp(at, 8080);
        thread::spawn(move || {
            let mut buffer = [0; 10];
            while let Ok((_, client)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(name.as_bytes(), client);
            }
        });
    }

    // This flow begins before the node port exists.
    for (node, last) in [(&two.one.namespace, 2), (&two.outside, 50)] {
        let add = format!("-6 address add fd99::{last}/64 dev eth0 nodad");
        stdout_of(node, "ip", &add);
    }
    let mut kernel = rules(0);
    let no_services: [ServiceRule<Ipv6Addr>; 0] = [];
    two.one.run(|| kernel.sync(&no_services)).unwrap();
    let outside = open_udp(&two.outside, 0);
    outside.connect("[fd99::2]:30080").unwrap();
    outside.send(b"?").unwrap();
    outside.recv(&mut [0; 10]).unwrap_err();

    let echo = |endpoint: &str| ServiceRule {
        protocol: Protocol::Udp,
        node_port: Some(30080),
        ..service("fd43::10", &[endpoint])
    };
    let mut sync = |endpoint: &str| {
        let expected = echo(endpoint);
        two.one.run(|| kernel.sync(&[expected])).unwrap()
    };

    // The UDP client always sends from the same source port, so its conntrack entry would never expire on its own.
    let client = open_udp(&a, 0);
    let query = || {
        client.send_to(b"?", "[fd43::10]:80").unwrap();
        let mut buffer = [0; 10];
        let (length, _) = client.recv_from(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    sync("fd42::3");
    assert_eq!(query(), "b");
    outside.send(b"?").unwrap();
    outside.recv(&mut [0; 10]).unwrap();

    let report = sync("fd42::4");
    assert_eq!((report.flushed_flows, report.flush_failed), (2, None));
    assert_eq!(query(), "c");

    // The Service is deleted while the agent is down.
    let report = two.one.run(|| rules(0).sync(&no_services)).unwrap();
    assert_eq!((report.flushed_flows, report.flush_failed), (1, None));
}

#[test]
fn policies_are_enforced_for_ipv6() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    lab.bridge("br0", "10.99.0.1/24");

    let node = lab.node("one", "br0", "10.99.0.2/24", None);
    node.run(PodNetwork::forward_ipv6).unwrap();
    let pods: Vec<PathBuf> = (2..5).map(|last| pod(&node, 0, last)).collect();
    for (at, name) in pods.iter().zip(["a", "b", "c"]) {
        serve(at, 8080, name);
    }

    let address = |pod: usize| ip6(&format!("fd42::{}", pod + 2));
    let reaches = |from: usize, to: usize| {
        let to: SocketAddr = (address(to), 8080).into();
        let result = run_in(&pods[from], || {
            TcpStream::connect_timeout(&to, DENIED_TIMEOUT)
        });
        result.unwrap().is_ok()
    };
    let to_b = |peers: Peers<Ipv6Addr>| Policies {
        chains: vec![PolicyChain {
            direction: Direction::Ingress,
            policies: vec![Policy {
                pods: [address(1)].into(),
                allowed: vec![AllowRule {
                    peers: Some(peers),
                    ports: None,
                }],
            }],
        }],
        groups: vec![[address(0)].into()],
        ports: Vec::new(),
    };

    let by_group = Peers {
        groups: vec![0],
        blocks: Vec::new(),
    };
    let by_block = Peers {
        groups: Vec::new(),
        blocks: vec![Block {
            range: cidr6("fd42::/64"),
            except: vec![cidr6("fd42::2/128")],
        }],
    };
    let mut kernel = PolicyRules::default();
    for peers in [by_group, by_block, Peers::default()] {
        let policies = to_b(peers);
        node.run(|| kernel.sync(&policies)).unwrap();
        for from in 0..3 {
            for to in 0..3 {
                let expected = policies.allows(address(from), address(to), Protocol::Tcp, 8080);
                assert_eq!(reaches(from, to), expected, "{from} to {to}: {policies:#?}");
            }
        }
    }

    // IPv6 policies do not affect IPv4 traffic.
    assert!(call(&pods[0], "10.42.0.3", 8080).is_ok());
    node.run(|| kernel.sync(&Policies::default())).unwrap();
    assert!(reaches(0, 1));
    assert_eq!(stdout_of(&node.namespace, "nft", "list tables"), "");
}
