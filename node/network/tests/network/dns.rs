//! Tests of cluster DNS, queried from a pod in real network namespaces.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::thread;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use trireme_network::dns::{
    CustomRules, EndpointRecord, SERVER_ADDRESS, Server, ServerConfig, ServiceAddress,
    ServiceRecord, Snapshot, claim_address, release_address,
};
use trireme_network::{run_in, spawn_in_netns};

use crate::lab::{IO_TIMEOUT, Lab, ip, require_root};

/// Number of times a query is sent before the server is considered unresponsive.
const ATTEMPTS: u32 = 5;

fn record(name: &str, address: ServiceAddress, pods: usize) -> ServiceRecord {
    let endpoints = (0..pods)
        .map(|pod| EndpointRecord {
            address: Ipv4Addr::from(u32::from(ip("10.42.0.2")) + pod as u32).into(),
            hostname: None,
            ports: vec![],
        })
        .collect();
    ServiceRecord {
        namespace: "shop".into(),
        name: name.into(),
        address,
        ports: vec![],
        endpoints,
    }
}

fn new_query(name: &str, kind: RecordType) -> Message {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    query
}

/// Runs a fake upstream resolver that returns the same address for every name.
fn upstream(socket: UdpSocket) {
    thread::spawn(move || {
        let mut buffer = [0; 2000];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let query = Message::from_vec(&buffer[..length]).unwrap();
            let mut response = query.clone().into_response();
            let name = query.queries[0].name().clone();
            if query.queries[0].query_type() == RecordType::A {
                response.add_answer(Record::from_rdata(
                    name,
                    60,
                    RData::A(A(ip("198.51.100.9"))),
                ));
            }
            socket.send_to(&response.to_vec().unwrap(), client).unwrap();
        }
    });
}

#[test]
fn pods_resolve_through_node_dns() {
    if !require_root() {
        return;
    }
    let mut lab = Lab::new();
    lab.bridge("br0", "10.99.0.1/24");

    let node = lab.node("one", "br0", "10.99.0.2/24", None);
    let pod = node.pod("a", "10.42.0.2");
    let snapshot = Arc::new(Snapshot::new(
        "cluster.local",
        [
            record(
                "web",
                ServiceAddress::Cluster(vec![ip("10.43.0.10").into()]),
                0,
            ),
            record("many", ServiceAddress::Headless, 200),
            record(
                "outer",
                ServiceAddress::ExternalName("example.org".into()),
                0,
            ),
        ],
    ));
    node.run(|| claim_address(SERVER_ADDRESS)).unwrap();
    node.run(|| claim_address(SERVER_ADDRESS)).unwrap();

    let resolver = node.run(|| UdpSocket::bind("127.0.0.1:5300")).unwrap();
    upstream(resolver);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let (ready, is_ready) = mpsc::channel();
    let namespace = node.namespace.clone();
    let server = thread::spawn(move || {
        run_in(&namespace, || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let (_sender, receiver) = tokio::sync::watch::channel(snapshot);
                let config = ServerConfig {
                    address: SocketAddr::from((SERVER_ADDRESS, 53)),
                    upstreams: vec!["127.0.0.1:5300".parse().unwrap()],
                };
                let server = Server::start(config, receiver.clone()).await.unwrap();
                // Start a second DNS server that has no upstream resolvers, to test queries that cannot be forwarded.
                let without_upstreams = ServerConfig {
                    address: SocketAddr::from((SERVER_ADDRESS, 5353)),
                    upstreams: vec![],
                };
                let without_upstreams = Server::start(without_upstreams, receiver).await.unwrap();
                without_upstreams.set_custom_rules(CustomRules {
                    zones: [(
                        "corp.example".to_owned(),
                        vec!["127.0.0.1:5300".parse().unwrap()],
                    )]
                    .into(),
                    ..CustomRules::default()
                });
                ready.send(()).unwrap();
                let _ = stopped.await;
                server.shutdown().await;
                without_upstreams.shutdown().await;
            });
        })
        .unwrap();
    });
    is_ready.recv_timeout(IO_TIMEOUT).unwrap();

    let socket = run_in(&pod, || UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    let exchange_at = |port: u16, query: &Message| {
        let mut buffer = [0; 65_535];
        // Retry like a real resolver, because a datagram can be lost or delayed on a busy host.
        for _ in 0..ATTEMPTS {
            socket
                .send_to(&query.to_vec().unwrap(), (SERVER_ADDRESS, port))
                .unwrap();
            while let Ok((length, _)) = socket.recv_from(&mut buffer) {
                let response = Message::from_vec(&buffer[..length]).unwrap();
                if response.metadata.id == query.metadata.id && response.queries == query.queries {
                    return (response, length);
                }
            }
        }
        panic!("no response to {query:?} after {ATTEMPTS} attempts");
    };

    let (response, _) = exchange_at(5353, &new_query("db.corp.example.", RecordType::A));
    assert_eq!(response.answers[0].data, RData::A(A(ip("198.51.100.9"))));

    let exchange = |query: &Message| exchange_at(53, query);
    let (response, _) = exchange(&new_query("web.shop.svc.cluster.local.", RecordType::A));
    assert_eq!(response.answers[0].data, RData::A(A(ip("10.43.0.10"))));
    assert_eq!(response.answers[0].ttl, 5);
    assert!(response.metadata.authoritative && response.metadata.recursion_available);

    // The Service `many` has more A records than fit in one UDP datagram, so the response is truncated and has the TC
    // flag set.
    let many = new_query("many.shop.svc.cluster.local.", RecordType::A);
    let (response, length) = exchange(&many);
    assert!(
        response.metadata.truncation && length <= 512 && response.answers.len() > 20,
        "{length}"
    );

    let mut with_edns = many.clone();
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    with_edns.set_edns(edns);
    let (response, length) = exchange(&with_edns);
    assert!(
        response.metadata.truncation && length > 512 && length <= 1232 && response.edns.is_some(),
        "{length}"
    );

    let mut stream = run_in(&pod, || TcpStream::connect((SERVER_ADDRESS, 53)))
        .unwrap()
        .unwrap();
    stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
    for _ in 0..2 {
        let bytes = many.to_vec().unwrap();
        stream
            .write_all(&[(bytes.len() as u16).to_be_bytes().to_vec(), bytes].concat())
            .unwrap();
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut bytes = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut bytes).unwrap();
        assert_eq!(Message::from_vec(&bytes).unwrap().answers.len(), 200);
    }

    // External names and ExternalName targets are forwarded upstream.
    let (response, _) = exchange(&new_query("example.org.", RecordType::A));
    assert_eq!(response.answers[0].data, RData::A(A(ip("198.51.100.9"))));
    let (response, _) = exchange(&new_query("outer.shop.svc.cluster.local.", RecordType::A));
    let kinds: Vec<RecordType> = response.answers.iter().map(Record::record_type).collect();
    assert_eq!(kinds, [RecordType::CNAME, RecordType::A]);

    let (response, _) = exchange_at(5353, &new_query("example.org.", RecordType::A));
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
    let (response, _) = exchange_at(
        5353,
        &new_query("outer.shop.svc.cluster.local.", RecordType::A),
    );
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);

    // Malformed queries get at most FORMERR, and the server keeps running.
    socket.send_to(&[0xff; 5], (SERVER_ADDRESS, 53)).unwrap();
    socket
        .send_to(&[[1, 2, 1, 0, 0, 9], [0; 6]].concat(), (SERVER_ADDRESS, 53))
        .unwrap();

    let mut buffer = [0; 512];
    let (length, _) = socket.recv_from(&mut buffer).unwrap();
    assert_eq!(
        Message::from_vec(&buffer[..length])
            .unwrap()
            .metadata
            .response_code,
        ResponseCode::FormErr
    );

    // Also check with busybox `nslookup`, the resolver in most small images.
    let mut command = Command::new("busybox");
    command.args([
        "nslookup",
        "web.shop.svc.cluster.local",
        &SERVER_ADDRESS.to_string(),
    ]);
    command.stdout(std::process::Stdio::piped());
    match spawn_in_netns(&mut command, &pod) {
        Ok(child) => {
            let output = child.wait_with_output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(
                output.status.success() && text.contains("10.43.0.10"),
                "{text}"
            );
        }
        Err(error) => {
            eprintln!("skipping the nslookup check, because busybox failed to start: {error}")
        }
    }

    stop.send(()).unwrap();
    server.join().unwrap();
    node.run(|| release_address(SERVER_ADDRESS)).unwrap();
    node.run(|| release_address(SERVER_ADDRESS)).unwrap();
}
