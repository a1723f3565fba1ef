//! What a DestinationRule's `connectionPool` says of single connections.

use std::convert::Infallible;
use std::rc::Rc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::Barrier;
use trireme_proxy_core::config::{Cluster, HttpProtocol, RouteAction, TcpKeepalive};

use super::support::{Here, Proxy, answering, cluster, forward, get, http, ok, route, run, stat};

async fn leading_to(back: Cluster) -> Proxy {
    let action = RouteAction::Forward(Box::new(forward("back")));
    http(vec![route("/", action)], vec![back]).await
}

/// Whether the kernel's timer for probes runs on a connection to this port of the loopback.
fn is_probed(port: u16) -> bool {
    const ESTABLISHED: &str = "01";
    const KEEPALIVE_TIMER: &str = "02:";
    let table = std::fs::read_to_string("/proc/thread-self/net/tcp").expect("the table");
    table.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[2] == format!("0100007F:{port:04X}")
            && fields[3] == ESTABLISHED
            && fields[5].starts_with(KEEPALIVE_TIMER)
    })
}

#[test]
fn an_idle_connection_is_probed_where_that_is_asked_for() {
    /// The table is read in pieces while others change it, and a line may be missed.
    const LOOKS: usize = 20;
    run(async {
        for keepalive in [None, Some(TcpKeepalive::default())] {
            let back = answering(|_| ok("")).await;
            let mut reached = cluster("back", &[back.address]);
            reached.connection.keepalive = keepalive;
            let proxy = leading_to(reached).await;
            assert_eq!(get(proxy.address, "/").await.status, 200);
            let is_seen = (0..LOOKS).any(|_| is_probed(back.address.port()));
            assert_eq!(is_seen, keepalive.is_some());
        }
    });
}

#[test]
fn streams_beyond_the_limit_of_a_connection_get_another() {
    const AT_ONCE: usize = 6;
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let mut back = cluster("back", &[listener.local_addr().expect("address")]);
        back.http.protocol = HttpProtocol::Http2;
        back.http.http2.max_concurrent_streams = Some(2);
        // Nobody is answered before all are there.
        let all = Rc::new(Barrier::new(AT_ONCE));
        let service = hyper::service::service_fn(move |_| {
            let all = all.clone();
            async move {
                all.wait().await;
                Ok::<_, Infallible>(http::Response::new(Empty::<Bytes>::new()))
            }
        });
        tokio::task::spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let builder = hyper::server::conn::http2::Builder::new(Here);
                let serving = builder.serve_connection(TokioIo::new(stream), service.clone());
                tokio::task::spawn_local(serving);
            }
        });
        let proxy = leading_to(back).await;
        let asked = (0..AT_ONCE).map(|_| get(proxy.address, "/"));
        for answer in futures_util::future::join_all(asked).await {
            assert_eq!(answer.status, 200);
        }
        assert!(stat(&proxy, "cluster.back.upstream_cx_total") >= 3);
    });
}
