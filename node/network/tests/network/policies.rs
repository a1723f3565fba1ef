//! Tests of NetworkPolicy enforcement with real packets.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;

use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use trireme_network::policy::{AllowRule, Block, Direction, Peers, Policy, PolicyChain, Ports};
use trireme_network::table::Table;
use trireme_network::{
    Affinity, Endpoint, Policies, PolicyRules, Protocol, ServiceRule, ServiceRules,
    ServiceRulesConfig, conntrack, run_in,
};

use crate::lab::{
    DENIED_TIMEOUT, IO_TIMEOUT, Lab, Node, call, cidr, ip, require_root, serve_tcp, serve_udp,
};

const PORTS: [u16; 3] = [53, 80, 8080];

fn address(pod: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 42, 0, pod as u8 + 2)
}

/// A deterministic pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: usize) -> usize {
        let next = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = next.wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit
    }

    fn pods(&mut self) -> BTreeSet<Ipv4Addr> {
        let pods = (0..3).filter(|_| self.below(2) == 0);
        pods.map(address).collect()
    }

    fn port(&mut self) -> Ports {
        let protocol = [Protocol::Udp, Protocol::Udp, Protocol::Tcp][self.below(3)];
        match self.below(3) {
            0 => Ports::Named(protocol, self.below(2)),
            1 => Ports::Numbers(protocol, 0, u16::MAX),
            _ => {
                let one = PORTS[self.below(3)];
                let other = PORTS[self.below(3)];
                Ports::Numbers(protocol, one.min(other), one.max(other))
            }
        }
    }

    fn peers(&mut self) -> Peers {
        let ranges = ["0.0.0.0/0", "10.42.0.0/16", "10.42.0.2/31", "10.42.0.3/32"];
        let block = |rng: &mut Rng| {
            let except = (0..rng.below(3)).map(|_| cidr(ranges[1 + rng.below(3)]));
            Block {
                except: except.collect(),
                range: cidr(ranges[rng.below(4)]),
            }
        };
        Peers {
            groups: (0..2).filter(|_| self.below(2) == 0).collect(),
            blocks: (0..self.below(2)).map(|_| block(self)).collect(),
        }
    }

    fn policies(&mut self) -> Policies {
        let allow_rule = |rng: &mut Rng| AllowRule {
            peers: (rng.below(4) > 0).then(|| rng.peers()),
            ports: (rng.below(3) > 0).then(|| (0..=rng.below(3)).map(|_| rng.port()).collect()),
        };
        let policy = |rng: &mut Rng| Policy {
            pods: rng.pods(),
            allowed: (0..rng.below(3)).map(|_| allow_rule(rng)).collect(),
        };
        let chains = [Direction::Ingress, Direction::Egress].map(|direction| PolicyChain {
            direction,
            policies: (0..self.below(4)).map(|_| policy(self)).collect(),
        });
        let port = |rng: &mut Rng, pod| (address(pod), PORTS[rng.below(3)]);
        Policies {
            chains: chains.into(),
            groups: (0..2).map(|_| self.pods()).collect(),
            ports: (0..2)
                .map(|_| (0..3).map(|pod| port(self, pod)).collect())
                .collect(),
        }
    }
}

fn open(at: &Path, port: u16) -> UdpSocket {
    let socket = run_in(at, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)));
    let socket = socket.unwrap().unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    socket
}

fn node(lab: &mut Lab) -> Node {
    lab.bridge("br0", "10.99.0.1/24");
    lab.node("one", "br0", "10.99.0.2/24", Some("10.99.0.1"))
}

#[test]
fn kernel_matches_reference_model() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let node = node(&mut lab);

    // Pin the test to one CPU, so that packets arrive in the order in which they are sent.
    let mut first = CpuSet::new();
    first.set(0).unwrap();
    sched_setaffinity(Pid::from_raw(0), &first).unwrap();
    let pods: Vec<_> = (0..3)
        .map(|pod| node.pod(&format!("p{pod}"), &address(pod).to_string()))
        .collect();
    let senders: Vec<UdpSocket> = pods.iter().map(|pod| open(pod, 0)).collect();
    let marker = open(&node.namespace, 0);
    let served = pods
        .iter()
        .flat_map(|pod| PORTS.map(|port| open(pod, port)));
    let served: Vec<UdpSocket> = served.collect();
    let mut kernel = PolicyRules::default();
    let mut allowed = 0;
    let mut denied = 0;
    for seed in 0..100 {
        let mut rng = Rng(seed);
        let mut policies = rng.policies();
        // Test each random set of policies in three steps. The later steps keep the same policy rules and change only
        // which pods are selected or are peers. Such changes affect only nftables set elements.
        for step in 0..3 {
            let report = node.run(|| kernel.sync(&policies)).unwrap();
            if step == 2 && !policies.chains[0].policies.is_empty() {
                assert!(!report.rebuilt, "seed {seed}: {report:?}");
            }
            for (socket, to) in served.iter().zip(0..) {
                let port = PORTS[to % 3];
                let to = address(to / 3);
                for (from, sender) in senders.iter().enumerate() {
                    // Ignore the result, because sending a denied packet either fails or drops the packet silently.
                    let _ = sender.send_to(&[from as u8], (to, port));
                }
                marker.send_to(&[9], (to, port)).unwrap();
                let mut received = BTreeSet::new();
                let mut byte = [0];
                while socket.recv(&mut byte).unwrap() == 1 && byte != [9] {
                    received.insert(byte[0] as usize);
                }
                for from in 0..3 {
                    let expected = policies.allows(address(from), to, Protocol::Udp, port);
                    let case = format!("seed {seed}.{step}: {from} to {to}:{port}");
                    assert_eq!(received.contains(&from), expected, "{case}: {policies:#?}");
                    *(if expected { &mut allowed } else { &mut denied }) += 1;
                }
            }

            if step == 0 {
                // Make the first policy select at least one pod, so that the NetworkPolicy nftables table exists in the
                // following steps.
                if let Some(policy) = policies.chains[0].policies.first_mut() {
                    policy.pods.insert(address(0));
                }
                continue;
            }

            for group in &mut policies.groups {
                *group = rng.pods();
            }
            let chains = policies.chains.iter_mut();
            for policy in chains.flat_map(|chain| chain.policies.iter_mut().skip(1)) {
                policy.pods = rng.pods();
            }
        }
    }

    assert!(
        allowed > 1000 && denied > 1000,
        "{allowed} allowed, {denied} denied"
    );
}

/// Returns an ingress policy that allows only `sources` to reach the pod.
fn ingress_from(pod: &str, sources: &[&str]) -> PolicyChain {
    let block = |range: &&str| Block {
        range: cidr(range),
        except: Vec::new(),
    };
    let peers = Peers {
        groups: Vec::new(),
        blocks: sources.iter().map(block).collect(),
    };
    PolicyChain {
        direction: Direction::Ingress,
        policies: vec![Policy {
            pods: [ip(pod)].into(),
            allowed: vec![AllowRule {
                peers: Some(peers),
                ports: None,
            }],
        }],
    }
}

fn deny_egress(pod: &str) -> PolicyChain {
    PolicyChain {
        direction: Direction::Egress,
        policies: vec![Policy {
            pods: [ip(pod)].into(),
            allowed: Vec::new(),
        }],
    }
}

fn blocked(from: &Path, address: &str, port: u16) -> bool {
    let address = (ip(address), port).into();
    let result = run_in(from, || {
        TcpStream::connect_timeout(&address, DENIED_TIMEOUT)
    })
    .unwrap();
    matches!(result, Err(error) if error.kind() == std::io::ErrorKind::TimedOut)
}

#[test]
fn service_traffic_is_filtered_by_client_address() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let node = node(&mut lab);
    let outside = lab.host("outside", "br0", "10.99.0.50/24", None);
    let other_host = lab.host("stranger", "br0", "10.99.0.51/24", None);
    let a = node.pod("a", "10.42.0.2");
    let b = node.pod("b", "10.42.0.3");
    serve_tcp(&a, 8080, "a");
    serve_tcp(&b, 8080, "b");

    let mut services = ServiceRules::new(ServiceRulesConfig {
        node_ip: node.node_ip,
        pod_cidr: cidr("10.42.0.0/24"),
        cluster_cidr: cidr("10.42.0.0/16"),
        service_cidr: cidr("10.43.0.0/16"),
    });
    let web = ServiceRule {
        name: "web".to_owned(),
        protocol: Protocol::Tcp,
        cluster_ips: vec![ip("10.43.0.10")],
        external_ips: Vec::new(),
        host_ips: Vec::new(),
        port: 80,
        node_port: Some(30080),
        at_loopback: false,
        endpoints: vec![Endpoint {
            address: ip("10.42.0.3"),
            port: 8080,
            local: true,
        }],
        local_only_endpoints: Vec::new(),
        affinity: Affinity::None,
        external_local: false,
        internal_local: false,
        restricted_ips: Vec::new(),
        service_only_ips: Vec::new(),
        sources: Vec::new(),
    };
    node.run(|| services.sync(&[web])).unwrap();

    let mut kernel = PolicyRules::default();
    let mut sync = |chains: Vec<PolicyChain>| {
        let policies = Policies {
            chains,
            ..Policies::default()
        };
        node.run(|| kernel.sync(&policies)).unwrap()
    };
    assert!(sync(vec![ingress_from("10.42.0.3", &["10.99.0.50/32"])]).rebuilt);
    assert_eq!(call(&outside, "10.99.0.2", 30080).unwrap().0, "b");
    assert!(blocked(&other_host, "10.99.0.2", 30080));
    assert!(blocked(&a, "10.43.0.10", 80));
    assert!(blocked(&a, "10.42.0.3", 8080));

    // The pod can always be reached from itself and from its node.
    assert_eq!(call(&b, "10.43.0.10", 80).unwrap().0, "b");
    assert_eq!(call(&node.namespace, "10.42.0.3", 8080).unwrap().0, "b");
    // With all egress denied, the pod can still send replies and connect to its node.
    serve_tcp(&node.namespace, 81, "node");
    sync(vec![deny_egress("10.42.0.3")]);
    assert!(blocked(&b, "10.42.0.2", 8080));
    assert_eq!(call(&a, "10.43.0.10", 80).unwrap().0, "b");
    assert_eq!(call(&b, "10.99.0.2", 81).unwrap().0, "node");

    // The pod cannot bypass the policy by spoofing its source address.
    let add_address = ["address", "add", "10.42.0.9/32", "dev", "eth0"];
    let added = run_in(&b, || Command::new("ip").args(add_address).status()).unwrap();
    assert!(added.unwrap().success());
    let receiver = open(&a, 9000);
    let forger = run_in(&b, || UdpSocket::bind("10.42.0.9:0"))
        .unwrap()
        .unwrap();
    forger.send_to(b"forged", "10.42.0.2:9000").unwrap();
    receiver.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
    assert!(receiver.recv(&mut [0; 9]).is_err());

    // Without policies, the table is removed.
    sync(Vec::new());
    assert_eq!(call(&b, "10.42.0.2", 8080).unwrap().0, "a");
    let tables = node.run(|| Command::new("nft").args(["list", "tables"]).output());
    let tables = String::from_utf8_lossy(&tables.unwrap().stdout).into_owned();
    assert_eq!(tables, "table ip trireme\n");
}

#[test]
fn rules_survive_restart_and_keep_established_connections() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let node = node(&mut lab);
    let a = node.pod("a", "10.42.0.2");
    let b = node.pod("b", "10.42.0.3");
    serve_udp(&b, 53, "b");

    let query = |socket: &UdpSocket| {
        socket.send_to(b"?", "10.42.0.3:53").unwrap();
        socket.recv(&mut [0; 9]).is_ok()
    };
    let policies = |sources: &[&str]| Policies {
        chains: vec![ingress_from("10.42.0.3", sources)],
        ..Policies::default()
    };
    let mut kernel = PolicyRules::default();
    let before = open(&a, 0);
    node.run(|| kernel.sync(&policies(&["10.42.0.2/32"])))
        .unwrap();
    assert!(query(&before));
    node.run(|| kernel.sync(&policies(&[]))).unwrap();
    assert!(query(&before));

    let is_closed = || {
        let after = open(&a, 0);
        after.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
        !query(&after)
    };
    assert!(is_closed());
    drop(kernel);
    assert!(is_closed());

    let mut kernel = PolicyRules::default();
    let mut sync = || node.run(|| kernel.sync(&policies(&[]))).unwrap().rebuilt;
    assert!(sync());
    assert!(!sync());

    // The table is restored after an external `nft flush ruleset`.
    let flush = ["flush", "ruleset"];
    let flushed = node.run(|| Command::new("nft").args(flush).status());
    assert!(flushed.unwrap().success());
    assert!(!is_closed());
    let script = kernel.script().unwrap();
    assert!(node.run(|| Table::Policies.is_missing(&script)).unwrap());
    node.run(|| Table::Policies.replace(&script)).unwrap();
    assert!(is_closed());
    assert!(!node.run(|| Table::Policies.is_missing(&script)).unwrap());
}

/// Sends a datagram to the socket `to`, which is in the given pod.
fn arrives(from: &UdpSocket, to: &UdpSocket, pod: usize) -> bool {
    let port = to.local_addr().unwrap().port();
    from.send_to(b"?", (address(pod), port)).unwrap();
    to.recv(&mut [0; 9]).is_ok()
}

#[test]
fn a_reused_address_does_not_inherit_flows() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let node = node(&mut lab);
    let pods = [0, 1, 2].map(|pod| node.pod(&format!("p{pod}"), &address(pod).to_string()));
    let mut kernel = PolicyRules::default();
    let mut admit_only = |sources: &[&str]| {
        let chains = (0..3).map(|pod| ingress_from(&address(pod).to_string(), sources));
        let policies = Policies {
            chains: chains.collect(),
            ..Policies::default()
        };
        node.run(|| kernel.sync(&policies)).unwrap();
    };

    // Pod 0 is the client of one flow and the server of another. The third flow does not involve it.
    admit_only(&["10.42.0.0/24"]);
    let flows = [(0, 1), (1, 0), (1, 2)].map(|(from, to)| {
        let client = open(&pods[from], 0);
        let server = open(&pods[to], 53);
        assert!(arrives(&client, &server, to));
        assert!(arrives(&server, &client, from));
        (client, server, to)
    });
    admit_only(&[]);
    for (client, server, to) in &flows {
        assert!(arrives(client, server, *to));
    }

    let deleted = node.run(|| conntrack::delete_flows_of(address(0).into()));
    assert_eq!(deleted.unwrap(), 2);
    let [inherited @ .., (client, server, to)] = &flows;
    assert!(arrives(client, server, *to));
    for (client, server, to) in inherited {
        server.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
        assert!(!arrives(client, server, *to));
    }
}

#[test]
fn udp_flows_end_when_their_peer_leaves_the_selector() {
    if !require_root() {
        return;
    }
    for (direction, has_failed_sync) in [
        (Direction::Ingress, false),
        (Direction::Egress, false),
        (Direction::Egress, true),
    ] {
        let mut lab = Lab::new();
        let node = node(&mut lab);
        let pods = [0, 1, 2].map(|pod| node.pod(&format!("p{pod}"), &address(pod).to_string()));
        let mut kernel = PolicyRules::default();
        // Isolates pod 0, and allows the first group.
        let mut sync = |groups: &[&[usize]]| {
            let peers = Peers {
                groups: vec![0],
                blocks: Vec::new(),
            };
            let policy = Policy {
                pods: [address(0)].into(),
                allowed: vec![AllowRule {
                    peers: Some(peers),
                    ports: None,
                }],
            };
            let addresses = |pods: &&[usize]| pods.iter().copied().map(address).collect();
            let policies = Policies {
                chains: vec![PolicyChain {
                    direction,
                    policies: vec![policy],
                }],
                groups: groups.iter().map(addresses).collect(),
                ports: Vec::new(),
            };
            node.run(|| kernel.sync(&policies))
        };

        sync(&[&[1, 2], &[2]]).unwrap();
        let [leaving, staying] = [1, 2].map(|peer| {
            let (from, to) = match direction {
                Direction::Ingress => (peer, 0),
                Direction::Egress => (0, peer),
            };
            let client = open(&pods[from], 0);
            let server = open(&pods[to], 0);
            assert!(arrives(&client, &server, to));
            assert!(arrives(&server, &client, from));
            (client, server, from, to)
        });
        if has_failed_sync {
            // nft rejects the rule, because its group does not exist.
            sync(&[]).unwrap_err();
        }
        let report = sync(&[&[2], &[1]]).unwrap();
        assert_eq!(report.rebuilt, has_failed_sync);

        // Only an existing entry admits a reply.
        let (client, server, from, _) = staying;
        assert!(arrives(&server, &client, from));
        let (client, server, _, to) = leaving;
        server.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
        assert!(!arrives(&client, &server, to), "{direction:?}");
    }
}
