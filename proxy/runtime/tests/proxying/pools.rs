//! Tests for the per-connection settings of a DestinationRule's `connectionPool`.

use std::rc::Rc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::Barrier;
use trireme_proxy_core::config::{Cluster, HttpProtocol, RouteAction, TcpKeepalive};

use super::support::{
    LocalExecutor, Proxy, cluster, forward, get, http, ok, responding, route, run, stat,
};

async fn proxy_to(back: Cluster) -> Proxy {
    let action = RouteAction::Forward(Box::new(forward("back")));
    http(vec![route("/", action)], vec![back]).await
}

/// Returns true if the kernel's TCP keepalive timer is running on a connection to this loopback port.
fn has_keepalive_timer(port: u16) -> bool {
    const ESTABLISHED: &str = "01";
    const KEEPALIVE_TIMER: &str = "02:";
    let table =
        std::fs::read_to_string("/proc/thread-self/net/tcp").expect("read the TCP socket table");
    table.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[2] == format!("0100007F:{port:04X}")
            && fields[3] == ESTABLISHED
            && fields[5].starts_with(KEEPALIVE_TIMER)
    })
}

#[test]
fn tcp_keepalive_is_enabled_only_when_configured() {
    /// Maximum number of times that the test reads `/proc/thread-self/net/tcp` to find a socket. That file is not read
    /// atomically, so a single read may miss a line.
    const ATTEMPTS: usize = 20;
    run(async {
        for keepalive in [None, Some(TcpKeepalive::default())] {
            let back = responding(|_| ok("")).await;
            let mut backend = cluster("back", &[back.address]);
            backend.connection.keepalive = keepalive;
            let proxy = proxy_to(backend).await;
            assert_eq!(get(proxy.address, "/").await.status, 200);
            let is_seen = (0..ATTEMPTS).any(|_| has_keepalive_timer(back.address.port()));
            assert_eq!(is_seen, keepalive.is_some());
        }
    });
}

#[test]
fn streams_over_connection_limit_open_another_connection() {
    const CONCURRENT_REQUESTS: usize = 6;
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let mut back = cluster("back", &[listener.local_addr().expect("address")]);
        back.http.protocol = HttpProtocol::Http2;
        back.http.http2.max_concurrent_streams = Some(2);
        // The upstream responds only after all requests have arrived.
        let barrier = Rc::new(Barrier::new(CONCURRENT_REQUESTS));
        let service = hyper::service::service_fn(move |_| {
            let barrier = barrier.clone();
            async move {
                barrier.wait().await;
                Ok::<_, !>(http::Response::new(Empty::<Bytes>::new()))
            }
        });
        tokio::task::spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let builder = hyper::server::conn::http2::Builder::new(LocalExecutor);
                let serving = builder.serve_connection(TokioIo::new(stream), service.clone());
                tokio::task::spawn_local(serving);
            }
        });
        let proxy = proxy_to(back).await;
        let requests = (0..CONCURRENT_REQUESTS).map(|_| get(proxy.address, "/"));
        for response in futures_util::future::join_all(requests).await {
            assert_eq!(response.status, 200);
        }
        assert!(stat(&proxy, "cluster.back.upstream_cx_total") >= 3);
    });
}
