//! Tests for DNS clusters, against an in-process DNS server.

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::net::{TcpListener, UdpSocket};
use trireme_proxy::net::{
    ConnectOptions, ListenOptions, Listener, Local, Net, Resolved, Resolver, Stream, System,
};
use trireme_proxy_core::config::{
    Address, Cluster, ClusterKind, Endpoint, Endpoints, Filter, Labels, LocalityEndpoints,
    RouteAction, Snapshot,
};

use super::support::{
    chain, forward, get, listener, manager, ok, proxy_on, reserve_address, route, run,
};

const NAME: &str = "api.example.com.";
/// The TTL of every record. One second is the shortest TTL that the proxy honours.
const TTL_SECS: u32 = 1;

/// A test DNS server that knows a single name, whose address is in `record`. If `record` is 0.0.0.0, the server answers
/// that the name does not exist.
struct NameServer {
    resolver: Resolver,
    record: Rc<Cell<Ipv4Addr>>,
    queries: Rc<Cell<u32>>,
}

async fn name_server() -> NameServer {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("bind");
    let address = socket.local_addr().expect("address");
    let record = Rc::new(Cell::new(Ipv4Addr::LOCALHOST));
    let queries: Rc<Cell<u32>> = Rc::default();
    let answer = record.clone();
    let count = queries.clone();
    tokio::task::spawn_local(async move {
        let mut buffer = [0_u8; 1024];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let query = Message::from_vec(&buffer[..length]).expect("valid query");
            let question = query.queries[0].clone();
            let mut response = Message::response(query.metadata.id, OpCode::Query);
            if question.name().to_ascii() != NAME || answer.get().is_unspecified() {
                response.metadata.response_code = ResponseCode::NXDomain;
            } else if question.query_type() == RecordType::A {
                count.set(count.get() + 1);
                let data = RData::A(answer.get().into());
                let name = question.name().clone();
                response.add_answer(Record::from_rdata(name, TTL_SECS, data));
            }
            response.add_query(question);
            let bytes = response.to_vec().expect("encode the response");
            socket.send_to(&bytes, client).await.expect("sent");
        }
    });
    NameServer {
        resolver: Resolver::with_server(address),
        record,
        queries,
    }
}

/// A `Net` implementation that uses real sockets, but resolves names with the given resolver instead of the system's.
struct CustomResolverNet(Resolver);

impl Net for CustomResolverNet {
    fn listen(
        &self,
        address: SocketAddr,
        options: ListenOptions,
    ) -> Local<'_, std::io::Result<Box<dyn Listener>>> {
        System.listen(address, options)
    }

    fn connect(
        &self,
        address: SocketAddr,
        options: ConnectOptions,
    ) -> Local<'_, std::io::Result<Stream>> {
        System.connect(address, options)
    }

    fn resolve<'a>(&'a self, name: &'a str) -> Local<'a, std::io::Result<Resolved>> {
        Box::pin(self.0.resolve(name))
    }
}

#[test]
fn resolver_returns_addresses_and_ttl() {
    run(async {
        let server = name_server().await;
        let resolved = server.resolver.resolve("api.example.com").await;
        let resolved = resolved.expect("resolved");
        assert_eq!(resolved.addresses, [IpAddr::V4(Ipv4Addr::LOCALHOST)]);
        assert_eq!(resolved.ttl.map(|ttl| ttl.as_secs()), Some(1));
        assert!(server.resolver.resolve("other.example.com").await.is_err());
    });
}

/// Starts two upstreams on the same port of different loopback addresses. Each responds with its own name.
async fn two_upstreams() -> u16 {
    let first = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let port = first.local_addr().expect("address").port();
    let second = TcpListener::bind(("127.0.0.2", port)).await.expect("bind");
    for (listener, name) in [(first, "first"), (second, "second")] {
        tokio::task::spawn_local(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::task::spawn_local(async move {
                    use tokio::io::AsyncWriteExt as _;
                    let mut rest = Vec::new();
                    while super::support::read_request(&mut stream, &mut rest)
                        .await
                        .is_some()
                    {
                        if stream.write_all(ok(name).as_bytes()).await.is_err() {
                            return;
                        }
                    }
                });
            }
        });
    }
    port
}

#[test]
fn name_is_resolved_again_when_ttl_expires() {
    run(async {
        let server = name_server().await;
        let port = two_upstreams().await;
        let mut cluster = Cluster::new("api", ClusterKind::StrictDns);
        cluster.dns.respect_ttl = true;
        // Set a long fixed refresh interval. If the proxy ignored the TTL and used this interval, the test would time
        // out before the next refresh.
        cluster.dns.refresh_rate = std::time::Duration::from_secs(3600);
        let mut endpoints = Endpoints::new("api");
        let labels = Arc::new(Labels::default());
        let mut endpoint = Endpoint::new(SocketAddr::from(([0, 0, 0, 0], port)), labels);
        endpoint.address = Address::Name(Box::new((Arc::from("api.example.com"), port)));
        endpoints.localities.push(LocalityEndpoints {
            endpoints: vec![endpoint],
            ..LocalityEndpoints::default()
        });
        cluster.endpoints = Some(Arc::new(endpoints));
        let address = reserve_address();
        let routes = vec![route("/", RouteAction::Forward(Box::new(forward("api"))))];
        let filter = Filter::Http(Arc::new(manager(routes)));
        let snapshot = Snapshot::default()
            .with_listener(listener("http", address, vec![chain(filter)]))
            .with_cluster(cluster);
        let net: Rc<dyn Net> = Rc::new(CustomResolverNet(server.resolver.clone()));
        let proxy = proxy_on(net, snapshot, address).await;
        let bodies = RefCell::new(Vec::new());
        let until = async |wanted: &str| loop {
            let answer = get(proxy.address, "/").await;
            let there = answer.body == wanted;
            bodies.borrow_mut().push(answer.body);
            if there {
                break;
            }
        };
        until("first").await;
        server.record.set(Ipv4Addr::new(127, 0, 0, 2));
        until("second").await;
        assert!(server.queries.get() >= 2);
        let bodies = bodies.take();
        let moved = bodies.iter().skip_while(|body| *body != "first");
        assert!(
            moved
                .clone()
                .all(|body| body == "first" || body == "second"),
            "no request should fail when the address changes: {bodies:?}"
        );
        server.record.set(Ipv4Addr::UNSPECIFIED);
        until("no healthy upstream").await;
    });
}
