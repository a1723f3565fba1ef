//! TCP proxy and protocol detection tests.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use trireme_proxy_core::config::{Filter, ListenerFilters, RouteAction, Snapshot, TcpProxy};

use super::support::{
    Client, chain, cluster, forward, listener, manager, ok, proxy, reserve_address, responding,
    route, run, stat, upstream,
};

fn tcp(cluster: &str) -> Filter {
    Filter::Tcp(Arc::new(TcpProxy {
        stat_prefix: Arc::from("tcp"),
        cluster: Arc::from(cluster),
        weighted: Vec::new(),
        metadata_match: Vec::new(),
        idle_timeout: Duration::from_secs(3600),
        max_connection_duration: None,
        max_connect_attempts: 1,
        hash_policy: Vec::new(),
        access_logs: Vec::new(),
    }))
}

#[test]
fn relays_both_directions_with_half_close() {
    run(async {
        let backend = upstream(|mut stream, seen| async move {
            let mut all = Vec::new();
            stream.read_to_end(&mut all).await.expect("read");
            seen.borrow_mut().push(all.len().to_string());
            // Respond after the client has half-closed.
            stream.write_all(&all).await.expect("write");
        })
        .await;
        let address = reserve_address();
        let snapshot = Snapshot::default()
            .with_listener(listener("tcp", address, vec![chain(tcp("back"))]))
            .with_cluster(cluster("back", &[backend.address]));
        let proxy = proxy(snapshot, address).await;
        let mut client = Client::connect(address).await;
        let sent = vec![7_u8; 1 << 20];
        client.stream.write_all(&sent).await.expect("write");
        client.stream.shutdown().await.expect("shutdown");
        let mut received = Vec::new();
        client
            .stream
            .read_to_end(&mut received)
            .await
            .expect("read");
        assert!(
            received == sent,
            "{} of {} bytes",
            received.len(),
            sent.len()
        );
        assert_eq!(
            stat(&proxy, "tcp.tcp.downstream_cx_rx_bytes_total"),
            1 << 20
        );
        assert_eq!(stat(&proxy, "cluster.back.upstream_cx_total"), 1);
    });
}

#[test]
fn server_first_protocol_is_not_delayed() {
    run(async {
        let backend = upstream(|mut stream, _| async move {
            stream.write_all(b"220 ready\r\n").await.expect("greeting");
            let _ = stream.read(&mut [0_u8; 1]).await;
        })
        .await;
        let address = reserve_address();
        // Enable the TLS and HTTP inspectors on a listener whose only filter chain does not depend on their result. The
        // proxy must connect upstream without waiting for the client to send data.
        let mut inspecting = listener("tcp", address, vec![chain(tcp("back"))]);
        inspecting.listener_filters = ListenerFilters {
            tls_inspector: true,
            http_inspector: true,
            timeout: Some(Duration::ZERO),
            ..ListenerFilters::default()
        };
        let snapshot = Snapshot::default()
            .with_listener(inspecting)
            .with_cluster(cluster("back", &[backend.address]));
        let _proxy = proxy(snapshot, address).await;
        let mut client = Client::connect(address).await;
        let mut greeting = [0_u8; 11];
        client
            .stream
            .read_exact(&mut greeting)
            .await
            .expect("greeting");
        assert_eq!(&greeting, b"220 ready\r\n");
    });
}

#[test]
fn detected_protocol_selects_chain_and_timeout_falls_through() {
    run(async {
        let web = responding(|_| ok("web")).await;
        let greeter = upstream(|mut stream, _| async move {
            stream.write_all(b"hello").await.expect("greeting");
            let _ = stream.read(&mut [0_u8; 1]).await;
        })
        .await;
        let address = reserve_address();
        let list = vec![route("/", RouteAction::Forward(Box::new(forward("web"))))];
        let mut spoken = chain(Filter::Http(Arc::new(manager(list))));
        spoken.matches.application_protocols = vec![Arc::from("http/1.1"), Arc::from("h2c")];
        let mut both = listener("auto", address, vec![spoken]);
        both.default_filter_chain = Some(chain(tcp("greeter")));
        both.listener_filters = ListenerFilters {
            http_inspector: true,
            timeout: Some(Duration::from_millis(500)),
            continue_on_timeout: true,
            ..ListenerFilters::default()
        };
        let snapshot = Snapshot::default()
            .with_listener(both)
            .with_cluster(cluster("web", &[web.address]))
            .with_cluster(cluster("greeter", &[greeter.address]));
        let _proxy = proxy(snapshot, address).await;
        let mut client = Client::connect(address).await;
        assert_eq!(
            client
                .request("GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                .await
                .body,
            "web"
        );
        let mut silent = Client::connect(address).await;
        let mut greeting = [0_u8; 5];
        silent
            .stream
            .read_exact(&mut greeting)
            .await
            .expect("greeting");
        assert_eq!(&greeting, b"hello");
        let mut other = Client::connect(address).await;
        other.send("SSH-2.0-x\r\n").await;
        other
            .stream
            .read_exact(&mut greeting)
            .await
            .expect("greeting");
        assert_eq!(&greeting, b"hello");
    });
}
