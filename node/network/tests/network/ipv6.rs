//! Tests of IPv6-only nodes in different subnets, using VXLAN over IPv6 with real packets.

use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;

use trireme_network::{
    Addresses, Affinity, Cidr, Endpoint, NodeRoutes, PeerRoute, PodNetwork, Protocol, ServiceRule,
    ServiceRules, ServiceRulesConfig, run_in,
};

use crate::lab::{IO_TIMEOUT, Lab, Node, call, cidr, cidr6, ip, ip6, require_root};

fn pod_cidr_of(number: usize) -> Cidr<Ipv6Addr> {
    cidr6(&format!("fd42:0:0:{number}::/64"))
}

/// Serves TCP on both IP families, replying with `name` and the client's address.
fn serve(namespace: &Path, name: &'static str) {
    let listener = run_in(namespace, || TcpListener::bind("[::]:8080"));
    let listener = listener.unwrap().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let client = stream.peer_addr().unwrap().ip().to_canonical();
            let _ = stream.write_all(format!("{name} {client}").as_bytes());
        }
    });
}

/// Creates two nodes at `fd98:N::2` in separate subnets. Each node has one pod, whose addresses have host number 2 in
/// the node's pod CIDRs.
fn routed_nodes(lab: &mut Lab, with_ipv4: bool) -> [(Node, PathBuf); 2] {
    run_in(&lab.machine, PodNetwork::forward_ipv6)
        .unwrap()
        .unwrap();
    [0, 1].map(|number| {
        let other = 1 - number;
        let bridge = format!("br{number}");
        let own = |last: u8| cidr6(&format!("fd98:{number}::{last}/64"));
        let node = lab.node_of_ipv6(&bridge, own(1), own(2));
        node.run(PodNetwork::forward_ipv6).unwrap();
        let mut routes =
            NodeRoutes::new(own(2).address()).with_ipv6(pod_cidr_of(number), cidr6("fd43::/112"));
        if with_ipv4 {
            routes = routes.with_ipv4(cidr(&format!("10.42.{number}.0/24")), cidr("10.43.0.0/16"));
        }
        let peers = [PeerRoute {
            node: "peer".into(),
            addresses: ip6(&format!("fd98:{other}::2")).into(),
            ipv4: with_ipv4.then(|| cidr(&format!("10.42.{other}.0/24"))),
            ipv6: Some(pod_cidr_of(other)),
        }];
        assert_eq!(node.run(|| routes.sync(&peers)).unwrap().failed, []);
        let again = node.run(|| routes.sync(&peers)).unwrap();
        assert_eq!((again.added, again.removed), (0, 0));
        let addresses = Addresses {
            first: pod_cidr_of(number).nth(2).unwrap().into(),
            second: with_ipv4.then(|| ip(&format!("10.42.{number}.2")).into()),
        };
        let pod = node.run(|| node.pods.setup("pod", addresses)).unwrap();
        assert_eq!(
            node.run(|| node.pods.list()).unwrap()[0].address,
            Some(addresses)
        );
        (node, pod)
    })
}

#[test]
fn ipv6_only_pods_connect_through_vxlan() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let [(one, a), (_two, b)] = routed_nodes(&mut lab, false);
    serve(&b, "b");
    let from = |at: &Path| call(at, "fd42:0:0:1::2", 8080).unwrap();
    assert_eq!(from(&a), ("b".into(), "fd42::2".into()));
    assert_eq!(from(&one.namespace), ("b".into(), "fd42::1".into()));

    // Send enough data for several full-sized packets. The first packets exceed the VXLAN MTU.
    let large = run_in(&b, || TcpListener::bind("[::]:9000"))
        .unwrap()
        .unwrap();
    let sink = thread::spawn(move || {
        let (mut stream, _) = large.accept().unwrap();
        stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap()
    });
    let address: SocketAddr = "[fd42:0:0:1::2]:9000".parse().unwrap();
    let stream = run_in(&a, || TcpStream::connect_timeout(&address, IO_TIMEOUT));
    stream.unwrap().unwrap().write_all(&[7; 200_000]).unwrap();
    assert_eq!(sink.join().unwrap(), 200_000);

    // Node ports work for two kinds of endpoint: the pod on the remote node, and a host that has no route to the pod
    // CIDRs.
    serve(&lab.machine, "router");
    let rule = |node_port: u16, to: &str| ServiceRule {
        name: to.to_owned(),
        protocol: Protocol::Tcp,
        cluster_ips: vec![ip6("fd43::5")],
        external_ips: Vec::new(),
        host_ips: Vec::new(),
        port: node_port,
        node_port: Some(node_port),
        at_loopback: false,
        endpoints: vec![Endpoint {
            address: ip6(to),
            port: 8080,
            local: false,
        }],
        local_only_endpoints: Vec::new(),
        affinity: Affinity::None,
        external_local: false,
        internal_local: false,
        restricted_ips: Vec::new(),
        service_only_ips: Vec::new(),
        sources: Vec::new(),
    };
    let mut rules = ServiceRules::new(ServiceRulesConfig {
        node_ip: ip6("fd42::1"),
        pod_cidr: pod_cidr_of(0),
        cluster_cidr: cidr6("fd42::/56"),
        service_cidr: cidr6("fd43::/112"),
    });
    let both = [rule(30080, "fd42:0:0:1::2"), rule(30081, "fd98:1::1")];
    one.run(|| rules.sync(&both)).unwrap();
    let at = |port| call(&lab.machine, "fd98::2", port).unwrap();
    assert_eq!(at(30080), ("b".into(), "fd42::1".into()));
    assert_eq!(at(30081), ("router".into(), "fd98::2".into()));
}

#[test]
fn ipv4_pods_work_on_ipv6_only_nodes() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let [(one, a), (_two, b)] = routed_nodes(&mut lab, true);
    serve(&b, "b");
    let from = |at: &Path, to: &str| call(at, to, 8080).unwrap().1;
    assert_eq!(from(&a, "fd42:0:0:1::2"), "fd42::2");
    assert_eq!(from(&a, "10.42.1.2"), "10.42.0.2");
    assert_eq!(from(&one.namespace, "10.42.1.2"), "10.42.0.1");
}
