//! Tests of traffic interception with real packets, using a fake proxy in the pod.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread;

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, getsockopt, setsockopt, socket, sockopt,
};
use trireme_network::{
    Interception, PROBE_MARK, ServiceRule, ServiceRules, ServiceRulesConfig, namespace, run_in,
};

use crate::lab::{IO_TIMEOUT, Lab, Node, call, cidr, ip, require_root, serve_tcp};

/// The proxy's UID, which owns its sockets.
const PROXY_USER: u32 = 1337;

/// Runs `work` with the proxy's UID, so that its sockets belong to that user. The raw `setresuid` syscall changes only
/// the calling thread's credentials.
fn as_proxy<T: Send>(namespace: &Path, work: impl FnOnce() -> T + Send) -> T {
    run_in(namespace, || {
        // SAFETY: plain system call with integer arguments. It affects only this thread, which exits after `work`.
        let changed = unsafe { libc::syscall(libc::SYS_setresuid, -1, i64::from(PROXY_USER), -1) };
        assert_eq!(changed, 0, "{}", std::io::Error::last_os_error());
        work()
    })
    .unwrap()
}

/// Runs a fake proxy listener that replies with each connection's original destination.
fn fake_proxy(namespace: &Path, port: u16, name: &'static str) {
    let listener = run_in(namespace, || {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
    })
    .unwrap()
    .unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let original = getsockopt(&stream, sockopt::OriginalDst).unwrap();
            let address = Ipv4Addr::from(u32::from_be(original.sin_addr.s_addr));
            let port = u16::from_be(original.sin_port);
            let _ = stream.write_all(format!("{name} {address}:{port}").as_bytes());
        }
    });
}

/// Opens a TCP connection to `address` and `port`, and returns the text that the server sends. `source` optionally sets
/// the source address, and `mark` the socket mark (`SO_MARK`).
fn call_from(address: &str, port: u16, source: Option<&str>, mark: Option<u32>) -> String {
    let socket = socket(
        AddressFamily::Inet,
        SockType::Stream,
        SockFlag::SOCK_CLOEXEC,
        None,
    )
    .unwrap();
    if let Some(mark) = mark {
        setsockopt(&socket, sockopt::Mark, &mark).unwrap();
    }
    if let Some(source) = source {
        let source = nix::sys::socket::SockaddrIn::from(SocketAddrV4::new(ip(source), 0));
        nix::sys::socket::bind(socket.as_raw_fd(), &source).unwrap();
    }
    let target = nix::sys::socket::SockaddrIn::from(SocketAddrV4::new(ip(address), port));
    nix::sys::socket::connect(socket.as_raw_fd(), &target).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

fn pod(lab: &mut Lab) -> (Node, std::path::PathBuf) {
    lab.bridge("br0", "10.99.0.1/24");
    let node = lab.node("one", "br0", "10.99.0.2/24", Some("10.99.0.1"));
    let path = node.pod("uid-a", "10.42.0.2");
    serve_tcp(&path, 8080, "app");
    serve_tcp(&path, 9090, "metrics");
    serve_tcp(&path, 15021, "health");
    fake_proxy(&path, 15001, "outbound");
    fake_proxy(&path, 15006, "inbound");
    (node, path)
}

#[test]
fn intercepts_all_but_proxy_and_probe_traffic() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let (node, path) = pod(&mut lab);
    serve_tcp(&node.namespace, 7000, "node");
    let all = Interception::default();
    all.apply(&path).unwrap();
    // Applying the rules again replaces them instead of duplicating them.
    all.apply(&path).unwrap();

    // Inbound connections go to the proxy, which sees the original destination. The proxy's own ports are exempt.
    let seen = |port| call(&node.namespace, "10.42.0.2", port).unwrap();
    assert_eq!(seen(8080), ("inbound".into(), "10.42.0.2:8080".into()));
    assert_eq!(seen(15021).0, "health");

    // Outbound connections go to the proxy, unless the proxy itself opened them.
    let out = || call(&path, "10.99.0.2", 7000).unwrap();
    assert_eq!(out(), ("outbound".into(), "10.99.0.2:7000".into()));
    assert!(as_proxy(&path, || call_from("10.99.0.2", 7000, None, None)).starts_with("node "));
    // A Service IP without any backend is intercepted too.
    assert_eq!(call(&path, "10.43.0.9", 80).unwrap().1, "10.43.0.9:80");

    // The application's connections to localhost and to its own pod IP are not intercepted. The proxy's connections to
    // the pod IP are redirected to the proxy's inbound listener, unless their source address is 127.0.0.6.
    assert_eq!(call(&path, "127.0.0.1", 8080).unwrap().0, "app");
    assert_eq!(call(&path, "10.42.0.2", 8080).unwrap().0, "app");
    let own = as_proxy(&path, || call_from("10.42.0.2", 8080, None, None));
    assert_eq!(own, "inbound 10.42.0.2:8080");
    let passed = as_proxy(&path, || {
        call_from("10.42.0.2", 8080, Some("127.0.0.6"), None)
    });
    assert_eq!(passed, "app 127.0.0.6");
    assert!(as_proxy(&path, || call_from("127.0.0.1", 8080, None, None)).starts_with("app "));

    // The node's probes bypass the proxy. The node's Service table SNATs probe connections to the pod gateway address,
    // and the interception rules recognize probes by that address. The test must therefore install the Service table
    // first.
    let mut rules = ServiceRules::new(ServiceRulesConfig {
        node_ip: node.node_ip,
        pod_cidr: cidr("10.42.0.0/24"),
        cluster_cidr: cidr("10.42.0.0/16"),
        service_cidr: cidr("10.43.0.0/16"),
    });
    node.run(|| rules.sync::<ServiceRule>(&[])).unwrap();
    let probe = || node.run(|| call_from("10.42.0.2", 8080, None, Some(PROBE_MARK)));
    assert_eq!(probe(), "app 169.254.1.1");
    let plain = node.run(|| call_from("10.42.0.2", 8080, None, None));
    assert_eq!(plain, "inbound 10.42.0.2:8080");

    // The interception rules are removed with the namespace, so a recreated pod has no such rules.
    node.run(|| node.pods.teardown("uid-a")).unwrap();
    assert!(!namespace::exists(&path));
    let again = node.pod("uid-a", "10.42.0.2");
    serve_tcp(&again, 8080, "app");
    assert_eq!(call(&node.namespace, "10.42.0.2", 8080).unwrap().0, "app");
}

#[test]
fn annotations_exclude_ports_and_cidrs() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    let (node, path) = pod(&mut lab);
    serve_tcp(&node.namespace, 7000, "node");
    serve_tcp(&node.namespace, 7001, "node");
    let with = |pairs: &[(&str, &str)]| {
        let read = Interception::from_annotations(|name| {
            let found = pairs
                .iter()
                .find(|(key, _)| name == format!("traffic.sidecar.istio.io/{key}"));
            found.map(|(_, value)| *value)
        });
        read.unwrap().apply(&path).unwrap();
    };
    let into = |port| call(&node.namespace, "10.42.0.2", port).unwrap().0;
    let out = |port| call(&path, "10.99.0.2", port).unwrap().0;

    with(&[
        ("excludeInboundPorts", "9090"),
        ("excludeOutboundPorts", "7001"),
    ]);
    assert_eq!(
        (into(8080).as_str(), into(9090).as_str()),
        ("inbound", "metrics")
    );
    assert_eq!(
        (out(7000).as_str(), out(7001).as_str()),
        ("outbound", "node")
    );

    with(&[
        ("includeInboundPorts", "9090"),
        ("includeOutboundIPRanges", "10.43.0.0/16"),
    ]);
    assert_eq!(
        (into(8080).as_str(), into(9090).as_str()),
        ("app", "inbound")
    );
    assert_eq!(out(7000), "node");
    assert_eq!(call(&path, "10.43.0.9", 80).unwrap().0, "outbound");

    with(&[
        ("excludeOutboundIPRanges", "10.99.0.0/24"),
        ("includeInboundPorts", ""),
    ]);
    assert_eq!((into(8080).as_str(), out(7000).as_str()), ("app", "node"));

    with(&[
        ("includeOutboundIPRanges", ""),
        ("includeOutboundPorts", "7001"),
    ]);
    assert_eq!(
        (out(7000).as_str(), out(7001).as_str()),
        ("node", "outbound")
    );
}
