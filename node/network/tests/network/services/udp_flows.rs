//! Tests of the conntrack entries of UDP flows to Services.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;

use trireme_network::table::Table;
use trireme_network::{Delegation, Endpoint, Protocol, ServiceRule, conntrack, run_in};

use super::{rules, service, two_nodes};
use crate::lab::{DENIED_TIMEOUT, IO_TIMEOUT, Node, ip, require_root};

#[test]
fn udp_flows_follow_endpoint_changes() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    let mut echo = service("echo", "10.43.0.10", &[("10.42.0.3", true)]);
    echo.protocol = Protocol::Udp;
    echo.node_port = Some(30080);
    two.first.run(|| kernel.sync(&[echo.clone()])).unwrap();

    // Each UDP client always sends from the same source port, so its conntrack entry would never expire on its own.
    let inside = connect_udp(&two.a, "10.43.0.10", 80);
    let outside = connect_udp(&two.outside, "10.99.0.2", 30080);
    assert_eq!(query(&inside).unwrap(), "b");
    assert_eq!(query(&outside).unwrap(), "b");
    echo.endpoints[0].address = ip("10.42.0.4");

    let report = two.first.run(|| kernel.sync(&[echo.clone()])).unwrap();
    assert_eq!((report.flushed_flows, report.flush_failed), (2, None));
    assert_eq!(query(&inside).unwrap(), "c");
    assert_eq!(query(&outside).unwrap(), "c");

    // Adding an endpoint does not delete the UDP conntrack entries of the existing endpoints.
    echo.endpoints.push(Endpoint {
        address: ip("10.42.0.3"),
        port: 8080,
        local: true,
    });

    let report = two.first.run(|| kernel.sync(&[echo])).unwrap();
    assert_eq!(report.flushed_flows, 0);
    assert_eq!(query(&inside).unwrap(), "c");
}

#[test]
fn udp_flows_end_with_their_service() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let echo = ServiceRule {
        protocol: Protocol::Udp,
        node_port: Some(30080),
        external_ips: vec![two.first.node_ip],
        ..service("echo", "10.43.0.10", &[("10.42.0.3", true)])
    };
    let host_port = ServiceRule {
        protocol: Protocol::Udp,
        cluster_ips: Vec::new(),
        host_ips: vec![two.first.node_ip],
        port: 81,
        external_local: true,
        ..service("pod", "10.43.0.10", &[("10.42.0.3", true)])
    };
    let services = [echo, host_port];
    let clients = [
        (&two.a, "10.43.0.10", 80),
        (&two.outside, "10.99.0.2", 80),
        (&two.outside, "10.99.0.2", 81),
        (&two.outside, "10.99.0.2", 30080),
        (&two.a, "10.42.0.3", 8080),
    ];
    let has_cni = Delegation {
        pod_network: true,
        services: false,
    };

    for (delegation, restarts) in [
        (Delegation::default(), false),
        (Delegation::default(), true),
        (has_cni, false),
    ] {
        let start = || rules(&two.first, "10.42.0.0/24").with_delegation(delegation);
        let mut kernel = start();
        two.first.run(|| kernel.sync(&services)).unwrap();
        let sockets = clients.map(|(at, to, port)| connect_udp(at, to, port));
        assert_eq!(sockets.each_ref().map(is_answered), [true; 5]);

        if restarts {
            kernel = start();
        }
        let report = two.first.run(|| kernel.sync::<ServiceRule>(&[])).unwrap();
        // The flow that does not use the Service keeps its entry.
        assert_eq!(report.flushed_flows, 4, "{delegation:?}, {restarts}");
        let [ended @ .., direct] = &sockets;
        assert!(is_answered(direct));
        for socket in ended {
            socket.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
            assert!(!is_answered(socket), "{socket:?}");
        }
    }
}

#[test]
fn udp_flows_of_another_service_proxy_are_kept() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let echo = ServiceRule {
        protocol: Protocol::Udp,
        node_port: Some(30080),
        ..service("echo", "10.43.0.10", &[("10.42.0.3", true)])
    };
    let mut other_proxy = rules(&two.first, "10.42.0.0/24");
    two.first.run(|| other_proxy.sync(&[echo])).unwrap();
    assert!(is_answered(&connect_udp(&two.a, "10.43.0.10", 80)));
    assert!(is_answered(&connect_udp(&two.outside, "10.99.0.2", 30080)));

    let mut kernel = rules(&two.first, "10.42.0.0/24").with_delegation(Delegation {
        pod_network: false,
        services: true,
    });
    let report = two.first.run(|| kernel.sync::<ServiceRule>(&[])).unwrap();
    assert_eq!((report.flushed_flows, report.flush_failed), (0, None));
}

#[test]
fn an_update_keeps_the_udp_flows_of_other_dnat_rules() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let echo = |node_port, endpoint| ServiceRule {
        protocol: Protocol::Udp,
        node_port: Some(node_port),
        ..service("echo", "10.43.0.10", &[(endpoint, true)])
    };
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    two.first
        .run(|| kernel.sync(&[echo(30081, "10.42.0.3")]))
        .unwrap();

    let script = "add table ip other
        add chain ip other forwarding { type nat hook prerouting priority dstnat; }
        add rule ip other forwarding udp dport { 5000, 30080 } dnat to 10.42.0.3:8080";
    run(&two.first, "nft", script);
    assert!(is_answered(&connect_udp(&two.outside, "10.99.0.2", 5000)));
    // This flow has the number of the new node port, but its address is not the node's.
    assert!(is_answered(&connect_udp(&two.a, "198.51.100.9", 30080)));

    let changed = echo(30080, "10.42.0.4");
    let report = two.first.run(|| kernel.sync(&[changed])).unwrap();
    assert!(!report.rebuilt);
    assert_eq!((report.flushed_flows, report.flush_failed), (0, None));
}

#[test]
fn earlier_udp_flows_reach_a_new_port_on_every_address() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    run(&two.first, "ip", "address add 10.99.0.77/24 dev eth0");
    run(
        &two.first,
        "ip",
        "address add 10.99.0.78 peer 10.98.0.1 dev eth0",
    );
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    two.first.run(|| kernel.sync::<ServiceRule>(&[])).unwrap();

    let sockets = [
        connect_udp(&two.outside, "10.99.0.2", 30080),
        connect_udp(&two.outside, "10.99.0.77", 30080),
        connect_udp(&two.outside, "10.99.0.78", 30080),
        connect_udp(&two.first.namespace, "127.0.0.1", 30080),
    ];
    assert_eq!(sockets.each_ref().map(is_answered), [false; 4]);

    let echo = ServiceRule {
        protocol: Protocol::Udp,
        node_port: Some(30080),
        at_loopback: true,
        ..service("echo", "10.43.0.10", &[("10.42.0.3", true)])
    };
    let report = two.first.run(|| kernel.sync(&[echo])).unwrap();
    assert_eq!((report.flushed_flows, report.flush_failed), (4, None));
    assert_eq!(sockets.each_ref().map(is_answered), [true; 4]);
}

#[test]
fn udp_flows_from_before_a_repair_reach_their_service() {
    if !require_root() {
        return;
    }
    let two = two_nodes();
    let echo = ServiceRule {
        protocol: Protocol::Udp,
        node_port: Some(30080),
        ..service("echo", "10.43.0.10", &[("10.42.0.3", true)])
    };
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    two.first.run(|| kernel.sync(&[echo])).unwrap();
    assert!(is_answered(&connect_udp(&two.a, "10.43.0.10", 80)));
    assert!(is_answered(&connect_udp(&two.a, "10.42.0.3", 8080)));

    // The firewall's rule keeps conntrack active.
    let reload = "flush ruleset
        add table ip firewall
        add chain ip firewall input { type filter hook input priority filter; }
        add rule ip firewall input ct state established accept";
    run(&two.first, "nft", reload);
    let socket = connect_udp(&two.outside, "10.99.0.2", 30080);
    assert!(!is_answered(&socket));
    let script = kernel.script().unwrap().to_string();
    two.first.run(|| Table::Services.replace(&script)).unwrap();
    assert!(!is_answered(&socket));

    // The answered flows keep their entries.
    assert_eq!(
        two.first.run(conntrack::delete_untranslated_udp).unwrap(),
        1
    );
    assert!(is_answered(&socket));
}

fn run(node: &Node, program: &str, arguments: &str) {
    let status = node.run(|| Command::new(program).args(arguments.split(' ')).status());
    assert!(status.unwrap().success(), "{program} {arguments}");
}

fn connect_udp(from: &Path, to: &str, port: u16) -> UdpSocket {
    let socket = run_in(from, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)));
    let socket = socket.unwrap().unwrap();
    socket.connect((ip(to), port)).unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    socket
}

/// Returns the name of the pod that answers.
fn query(socket: &UdpSocket) -> std::io::Result<String> {
    socket.send(b"?")?;
    let mut buffer = [0; 100];
    let length = socket.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

fn is_answered(socket: &UdpSocket) -> bool {
    query(socket).is_ok()
}
