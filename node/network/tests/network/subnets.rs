//! Tests of Services and pods across subnets, behind a router that forwards only the hosts' own addresses.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use trireme_network::policy::{AllowRule, Block, Direction, Peers, Policy, PolicyChain};
use trireme_network::{
    Address, Addresses, Affinity, Endpoint, NodeRoutes, PeerRoute, PodNetwork, Policies,
    PolicyRules, Protocol, ServiceRule, ServiceRules, ServiceRulesConfig, run_in,
};

use crate::lab::{DENIED_TIMEOUT, IO_TIMEOUT, Lab, Node, call, cidr, cidr6, ip, ip6, require_root};

/// Size of a large reply. It consists of many full-sized TCP segments, each of which exceeds the tunnel's MTU.
const LARGE_REPLY_BYTES: usize = 200_000;

const ROUTER: &str = "
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
nft -f - <<END
table inet router {
    counter leaked {}
    chain prerouting {
        type filter hook prerouting priority -400;
        ip saddr 10.42.0.0/15 counter name leaked drop
        ip daddr 10.42.0.0/15 counter name leaked drop
        ip6 saddr fd42::/15 counter name leaked drop
        ip6 daddr fd42::/15 counter name leaked drop
    }
}
END";

fn shell(namespace: &Path, script: &str) -> String {
    let output = run_in(namespace, || {
        Command::new("sh").args(["-ec", script]).output()
    });
    let output = output.unwrap().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Starts a TCP server on `port` for both IPv4 and IPv6. For each connection, it sends the text that `reply` returns
/// for the client's address.
fn serve(namespace: &Path, port: u16, reply: fn(IpAddr) -> String) {
    let listener = run_in(namespace, || {
        TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))
    });
    let listener = listener.unwrap().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            if let Ok(client) = stream.peer_addr() {
                let _ = stream.write_all(reply(client.ip().to_canonical()).as_bytes());
            }
        }
    });
}

fn service<A: Address>(cluster_ip: A, node_port: u16, endpoint: Endpoint<A>) -> ServiceRule<A> {
    ServiceRule {
        name: node_port.to_string(),
        protocol: Protocol::Tcp,
        cluster_ips: vec![cluster_ip],
        external_ips: Vec::new(),
        host_ips: Vec::new(),
        port: node_port - 30000,
        node_port: Some(node_port),
        at_loopback: false,
        endpoints: vec![endpoint],
        local_only_endpoints: Vec::new(),
        affinity: Affinity::None,
        external_local: false,
        internal_local: false,
        restricted_ips: Vec::new(),
        service_only_ips: Vec::new(),
        sources: Vec::new(),
    }
}

/// Returns Services of one IP family, each with an endpoint on node 1:
///
/// - Port 80: an ordinary Service with a load balancer.
/// - Port 81: a Service with `externalTrafficPolicy: Local`.
/// - Port 82: a Service whose endpoint sends a large reply.
/// - Port 83: a Service whose endpoint is on the host network.
fn services<A: Address>(
    [cluster_ip, balancer, pod, host]: [A; 4],
    local: bool,
) -> Vec<ServiceRule<A>> {
    let endpoint = |address, port| Endpoint {
        address,
        port,
        local,
    };
    vec![
        ServiceRule {
            external_ips: vec![balancer],
            ..service(cluster_ip, 30080, endpoint(pod, 8080))
        },
        ServiceRule {
            external_local: true,
            ..service(cluster_ip, 30081, endpoint(pod, 8080))
        },
        service(cluster_ip, 30082, endpoint(pod, 8082)),
        service(cluster_ip, 30083, endpoint(host, 8083)),
    ]
}

/// Two dual-stack nodes with one pod each, and an external client. Each of the three machines is in its own subnet.
struct Subnets {
    nodes: [Node; 2],
    pods: [PathBuf; 2],
    client: PathBuf,
    // Owns the test's network namespaces. This field is declared last, so that the namespaces are dropped after the
    // pods in them.
    lab: Lab,
}

impl Subnets {
    fn new() -> Subnets {
        let mut lab = Lab::new();
        for n in 0..3 {
            lab.bridge(&format!("br{n}"), &format!("10.98.{n}.1/24"));
            let address = format!("ip address add fd98:{n}::1/64 dev br{n} nodad");
            shell(&lab.machine, &address);
        }

        shell(&lab.machine, ROUTER);
        let nodes = [0, 1].map(|n| {
            let address = format!("10.98.{n}.2/24");
            let gateway = format!("10.98.{n}.1");
            lab.node(
                &format!("n{n}"),
                &format!("br{n}"),
                &address,
                Some(&gateway),
            )
        });
        let client = lab.host("client", "br2", "10.98.2.2/24", Some("10.98.2.1"));
        let machines = [&nodes[0].namespace, &nodes[1].namespace, &client];
        for (n, machine) in machines.into_iter().enumerate() {
            let address = format!("ip address add fd98:{n}::2/64 dev eth0 nodad");
            shell(
                machine,
                &format!("{address}; ip route add default via fd98:{n}::1"),
            );
        }

        let balancers =
            "ip route add 192.0.2.7 via 10.98.0.2; ip route add 2001:db8::7 via fd98::2";
        shell(&lab.machine, balancers);
        let pods = [0, 1].map(|n| Self::start_node(&nodes[n], n));
        serve(&pods[1], 8080, |client| format!("pod {client}"));
        serve(&pods[1], 8082, |_| "x".repeat(LARGE_REPLY_BYTES) + " end");
        serve(&nodes[1].namespace, 8083, |client| format!("host {client}"));
        Subnets {
            nodes,
            pods,
            client,
            lab,
        }
    }

    fn routes(n: usize) -> NodeRoutes {
        NodeRoutes::new(ip(&format!("10.98.{n}.2")))
            .with_ipv4(cidr(&format!("10.42.{n}.0/24")), cidr("10.43.0.0/16"))
            .with_ipv6(cidr6(&format!("fd42:0:0:{n}::/64")), cidr6("fd43::/112"))
    }

    /// Configures test node number `n` with the same routes and Service rules that the node agent would install.
    /// Returns the network namespace of the node's pod.
    fn start_node(node: &Node, n: usize) -> PathBuf {
        let both = |ipv4: String, ipv6: String| Addresses::read([&*ipv4, &*ipv6]).unwrap();
        let other = 1 - n;
        let peers = [PeerRoute {
            node: "peer".into(),
            addresses: both(format!("10.98.{other}.2"), format!("fd98:{other}::2")),
            ipv4: Some(cidr(&format!("10.42.{other}.0/24"))),
            ipv6: Some(cidr6(&format!("fd42:0:0:{other}::/64"))),
        }];
        node.run(|| {
            PodNetwork::forward_ipv6().unwrap();
            for _ in 0..2 {
                assert_eq!(Self::routes(n).sync(&peers).unwrap().failed, []);
            }
            let addresses = ["10.43.0.10", "192.0.2.7", "10.42.1.2", "10.98.1.2"];
            let mut ipv4 = ServiceRules::new(ServiceRulesConfig {
                node_ip: node.node_ip,
                pod_cidr: cidr(&format!("10.42.{n}.0/24")),
                cluster_cidr: cidr("10.42.0.0/16"),
                service_cidr: cidr("10.43.0.0/16"),
            });
            ipv4.sync(&services(addresses.map(ip), n == 1)).unwrap();
            let addresses = ["fd43::10", "2001:db8::7", "fd42:0:0:1::2", "fd98:1::2"];
            let mut ipv6 = ServiceRules::new(ServiceRulesConfig {
                node_ip: ip6(&format!("fd42:0:0:{n}::1")),
                pod_cidr: cidr6(&format!("fd42:0:0:{n}::/64")),
                cluster_cidr: cidr6("fd42::/56"),
                service_cidr: cidr6("fd43::/112"),
            });
            ipv6.sync(&services(addresses.map(ip6), n == 1)).unwrap();
            let pod = both(format!("10.42.{n}.2"), format!("fd42:0:0:{n}::2"));
            node.pods.setup("pod", pod).unwrap()
        })
    }

    fn assert_no_leak(&self) {
        let counter = shell(&self.lab.machine, "nft list counter inet router leaked");
        assert!(counter.contains("packets 0 "), "{counter}");
    }

    /// Checks that the servers on the second node are reachable over every network path under test, such as node ports
    /// and load balancer IPs. Also checks which client address the server sees on each path.
    fn assert_reachable(&self) {
        let client = &self.client;
        let node = &self.nodes[0].namespace;
        let pod = &self.pods[0];
        for (from, address, port, expected_client) in [
            (client, "10.98.0.2", 30080, "10.98.0.2"),
            (client, "10.98.1.2", 30080, "10.98.1.2"),
            (client, "192.0.2.7", 80, "10.98.0.2"),
            (client, "10.98.1.2", 30081, "10.98.2.2"),
            (client, "10.98.0.2", 30082, "end"),
            (client, "10.98.0.2", 30083, "10.98.0.2"),
            (node, "10.43.0.10", 80, "10.98.0.2"),
            (node, "10.42.1.2", 8080, "10.42.0.1"),
            (node, "10.98.0.2", 30081, "10.98.0.2"),
            (node, "10.98.1.2", 30081, "10.98.0.2"),
            (pod, "10.43.0.10", 80, "10.42.0.2"),
            (pod, "10.43.0.10", 83, "10.98.0.2"),
            (pod, "10.98.1.2", 30081, "10.98.0.2"),
            (&self.pods[1], "10.98.0.2", 30080, "10.98.0.2"),
            (client, "fd98::2", 30080, "fd42::1"),
            (client, "2001:db8::7", 80, "fd42::1"),
            (client, "fd98:1::2", 30081, "fd98:2::2"),
            (client, "fd98::2", 30082, "end"),
            (client, "fd98::2", 30083, "fd98::2"),
            (node, "fd43::10", 80, "fd42::1"),
            (node, "fd43::10", 83, "fd98::2"),
            (node, "fd42:0:0:1::2", 8080, "fd42::1"),
            (pod, "fd43::10", 80, "fd42::2"),
        ] {
            let reply = call(from, address, port).map_err(|error| error.to_string());
            let reply = reply.map(|(_, client)| client);
            assert_eq!(
                reply.as_deref(),
                Ok(expected_client),
                "{from:?} to {address} {port}"
            );
        }
        self.assert_no_leak();
    }
}

#[test]
fn services_work_across_subnets_with_any_reverse_path_filter() {
    if !require_root() {
        return;
    }
    let subnets = Subnets::new();
    subnets.assert_reachable();
    for strict in ["trireme-vxlan", "eth0", "tp*", "all", "*"] {
        let script = format!(
            "cd /proc/sys/net/ipv4/conf
            for f in */rp_filter; do echo 0 > $f; done
            for f in {strict}/rp_filter; do echo 1 > $f; done"
        );
        for node in &subnets.nodes {
            shell(&node.namespace, &script);
        }
        subnets.assert_reachable();
    }
}

#[test]
fn replies_to_any_source_address_of_a_node_use_the_tunnel() {
    if !require_root() {
        return;
    }
    let subnets = Subnets::new();
    let node = &subnets.nodes[0].namespace;
    shell(node, "ip address add 10.98.0.3/24 dev eth0");

    let bind = |namespace: &Path, address: SocketAddr| {
        let socket = run_in(namespace, || UdpSocket::bind(address));
        let socket = socket.unwrap().unwrap();
        socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        socket
    };
    let server = bind(&subnets.pods[1], "[::]:53".parse().unwrap());
    for (source, pod) in [
        ("10.98.0.2:0", "10.42.1.2:53"),
        ("10.98.0.3:0", "10.42.1.2:53"),
        ("[fd98::2]:0", "[fd42:0:0:1::2]:53"),
    ] {
        let client = bind(node, source.parse().unwrap());
        client.send_to(b"?", pod).unwrap();
        let (_, from) = server.recv_from(&mut [0; 1]).unwrap();
        server.send_to(b"!", from).unwrap();
        assert!(client.recv(&mut [0; 1]).is_ok(), "from {source}");
    }

    // Simulate an external client that reaches cluster IPs directly, by routing the Service CIDR to a node.
    shell(
        &subnets.lab.machine,
        "ip route add 10.43.0.0/16 via 10.98.0.2",
    );

    let exempt = "nft insert rule inet router prerouting ip daddr 10.43.0.10 accept
        nft insert rule inet router prerouting ip saddr 10.43.0.10 accept";
    shell(&subnets.lab.machine, exempt);
    assert!(call(&subnets.client, "10.43.0.10", 80).is_ok());

    // A packet for the IP of a deleted pod must be dropped. It must not leak out of the cluster through the node's
    // default route.
    let client = bind(node, (Ipv4Addr::UNSPECIFIED, 0).into());
    client.send_to(b"?", "10.42.1.99:53").unwrap();
    assert!(call(node, "10.42.1.2", 8080).is_ok());
    subnets.assert_no_leak();
}

#[test]
fn network_policy_matches_the_address_of_the_forwarding_node() {
    if !require_root() {
        return;
    }
    let subnets = Subnets::new();
    let mut rules = PolicyRules::default();
    let mut allow_only = |block: &str| {
        let peers = Peers {
            groups: Vec::new(),
            blocks: vec![Block {
                range: cidr(block),
                except: Vec::new(),
            }],
        };
        let policies = Policies {
            chains: vec![PolicyChain {
                direction: Direction::Ingress,
                policies: vec![Policy {
                    pods: [ip("10.42.1.2")].into(),
                    allowed: vec![AllowRule {
                        peers: Some(peers),
                        ports: None,
                    }],
                }],
            }],
            ..Policies::default()
        };
        subnets.nodes[1].run(|| rules.sync(&policies)).unwrap();
    };
    allow_only("10.98.0.2/32");
    assert!(call(&subnets.client, "10.98.0.2", 30080).is_ok());

    // A NetworkPolicy that allows only the cluster's pod CIDR must block an external client that connects through a
    // node port.
    allow_only("10.42.0.0/16");
    let node_port = "10.98.0.2:30080".parse().unwrap();
    let denied = run_in(&subnets.client, || {
        TcpStream::connect_timeout(&node_port, DENIED_TIMEOUT)?.read(&mut [0; 1])
    });
    assert!(denied.unwrap().is_err());
    assert!(call(&subnets.pods[0], "10.43.0.10", 80).is_ok());
}

#[test]
fn routing_rules_are_removed_with_the_last_peer_and_on_leave() {
    if !require_root() {
        return;
    }
    let subnets = Subnets::new();
    let state = |node: &Node| {
        let script = "ip -4 rule; ip -6 rule; ip route show table all";
        let output = shell(&node.namespace, script);
        (
            output.matches("lookup 84").count(),
            output.matches("table 84").count(),
        )
    };
    let [first, second] = &subnets.nodes;
    assert_eq!((state(first), state(second)), ((2, 2), (2, 2)));
    first.run(|| Subnets::routes(0).sync(&[])).unwrap();
    second.run(NodeRoutes::clear).unwrap();
    assert_eq!((state(first), state(second)), ((0, 0), (0, 0)));
}
