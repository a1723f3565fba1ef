//! Tests of the conntrack entries of UDP flows to Services.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;

use trireme_network::{Delegation, Endpoint, Protocol, ServiceRule, run_in};

use super::{rules, service, two_nodes};
use crate::lab::{DENIED_TIMEOUT, IO_TIMEOUT, ip, require_root};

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
    let echo = |endpoint| ServiceRule {
        protocol: Protocol::Udp,
        ..service("echo", "10.43.0.10", &[(endpoint, true)])
    };
    let mut kernel = rules(&two.first, "10.42.0.0/24");
    two.first.run(|| kernel.sync(&[echo("10.42.0.3")])).unwrap();

    let script = "add table ip other
        add chain ip other forwarding { type nat hook prerouting priority dstnat; }
        add rule ip other forwarding udp dport 5000 dnat to 10.42.0.3:8080";
    let added = two.first.run(|| Command::new("nft").arg(script).status());
    assert!(added.unwrap().success());
    assert!(is_answered(&connect_udp(&two.outside, "10.99.0.2", 5000)));

    let report = two.first.run(|| kernel.sync(&[echo("10.42.0.4")])).unwrap();
    assert_eq!((report.flushed_flows, report.flush_failed), (0, None));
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
