//! HTTP/1.1 proxying tests: forwarding, bodies, upgrades, mirroring and disconnects.

use std::sync::Arc;

use trireme_proxy_core::config::{Fraction, Mirror, RouteAction, Upgrade};

use super::support::{
    self, Client, cluster, forward, get, http, manager, ok, responding, route, run, stat, upstream,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

#[test]
fn forwards_requests_and_responses() {
    run(async {
        let back = responding(|request| {
            ok(&format!(
                "saw {}",
                request.lines().next().unwrap_or_default()
            ))
        })
        .await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        for path in ["/a?b=c", "/d"] {
            let response = client
                .request(&format!(
                    "GET {path} HTTP/1.1\r\nHost: shop\r\nX-Mine: 1\r\n\r\n"
                ))
                .await;
            assert_eq!(
                (response.status, response.body),
                (200, format!("saw GET {path} HTTP/1.1"))
            );
            assert_eq!(
                response.head.matches("server: istio-envoy").count(),
                1,
                "{}",
                response.head
            );
            assert!(
                response.head.contains("x-envoy-upstream-service-time: "),
                "{}",
                response.head
            );
            assert!(response.head.contains("date: "), "{}", response.head);
        }
        // The two requests were sent on one client connection, and the proxy must have reused one upstream connection
        // for them.
        assert_eq!(back.connections.get(), 1);
        let received = back.requests.borrow();
        for expected in [
            "host: shop\r\n",
            "x-mine: 1\r\n",
            "x-request-id: ",
            "x-forwarded-proto: http\r\n",
        ] {
            assert!(
                received[0].contains(expected),
                "{expected} in {}",
                received[0]
            );
        }
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_200"), 2);
        assert_eq!(stat(&proxy, "cluster.back.upstream_cx_total"), 1);
        assert_eq!(stat(&proxy, "http.test.downstream_rq_2xx"), 2);
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_active"), 0);
    });
}

#[test]
fn sends_local_reply_for_missing_route_or_cluster() {
    run(async {
        let proxy = http(
            vec![route(
                "/lost",
                RouteAction::Forward(Box::new(forward("lost"))),
            )],
            vec![],
        )
        .await;
        let response = get(proxy.address, "/elsewhere").await;
        assert_eq!(
            (response.status, response.header("server")),
            (404, Some("istio-envoy"))
        );
        assert_eq!(get(proxy.address, "/lost").await.status, 503);
        assert_eq!(stat(&proxy, "http.test.no_route"), 1);
        assert_eq!(stat(&proxy, "http.test.no_cluster"), 1);
    });
}

#[test]
fn passes_bodies_of_either_framing() {
    run(async {
        let back = responding(|request| {
            let body = request
                .split_once("\r\n\r\n")
                .map_or("", |(_, body)| body)
                .to_owned();
            format!(
                "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
                body.len()
            )
        })
        .await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        let response = client
            .request("POST /x HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nhello")
            .await;
        assert!(response.body.contains("hello"), "{response:?}");
        let request = "POST /x HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
        let response = client.request(request).await;
        assert_eq!(response.status, 200);
        let received = back.requests.borrow();
        assert!(
            received[0].ends_with("hello") && received[0].contains("content-length: 5"),
            "{}",
            received[0]
        );
        assert!(
            received[1].contains("transfer-encoding: chunked"),
            "{}",
            received[1]
        );
        let body: String = received[1].split("\r\n\r\n").skip(1).collect();
        assert!(body.contains("abc") && body.contains("de"), "{body}");
    });
}

#[test]
fn a_body_that_is_larger_than_the_buffer_streams_through() {
    run(async {
        let back = responding(|request| {
            ok(&request
                .split_once("\r\n\r\n")
                .map_or(0, |(_, body)| body.len())
                .to_string())
        })
        .await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let body = "x".repeat(3 << 20);
        let mut client = Client::connect(proxy.address).await;
        let request = format!(
            "POST /x HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        assert_eq!(client.request(&request).await.body, body.len().to_string());
    });
}

#[test]
fn upgrades_become_tunnels() {
    run(async {
        let back = upstream(|mut stream, received| async move {
            let request = support::read_request(&mut stream, &mut Vec::new()).await.expect("request");
            received.borrow_mut().push(request);
            let response = b"HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n\r\nearly";
            stream.write_all(response).await.expect("write the response");
            let mut buffer = [0_u8; 64];
            while let Ok(read) = stream.read(&mut buffer).await {
                if read == 0 || stream.write_all(&buffer[..read]).await.is_err() {
                    return;
                }
            }
        })
        .await;
        let mut manager = manager(vec![route(
            "/",
            RouteAction::Forward(Box::new(forward("back"))),
        )]);
        manager.upgrades = vec![Upgrade {
            kind: Arc::from("websocket"),
            enabled: true,
        }];
        let proxy = support::with_manager(manager, vec![cluster("back", &[back.address])]).await;
        let mut client = Client::connect(proxy.address).await;
        client.send("GET /chat HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\n").await;
        let mut received = Vec::new();
        let mut buffer = [0_u8; 1024];
        while !received.ends_with(b"early") {
            let read = client.stream.read(&mut buffer).await.expect("read");
            assert!(read > 0, "{}", String::from_utf8_lossy(&received));
            received.extend_from_slice(&buffer[..read]);
        }
        assert!(
            received.starts_with(b"HTTP/1.1 101 "),
            "{}",
            String::from_utf8_lossy(&received)
        );
        client.send("ping").await;
        client
            .stream
            .read_exact(&mut buffer[..4])
            .await
            .expect("echo");
        assert_eq!(&buffer[..4], b"ping");
        assert!(back.requests.borrow()[0].contains("upgrade: websocket"));
        let rejected = get(proxy.address, "/").await;
        assert_eq!(rejected.status, 101);
    });
}

#[test]
fn mirrors_are_sent_and_not_waited_for() {
    run(async {
        let back = responding(|_| ok("real")).await;
        let copy = responding(|_| String::new()).await;
        let mut action = forward("back");
        action.mirrors.push(Mirror {
            cluster: Arc::from("copy"),
            cluster_header: None,
            share: Fraction::ALL,
            disable_shadow_host_suffix: false,
        });
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(action)))],
            vec![
                cluster("back", &[back.address]),
                cluster("copy", &[copy.address]),
            ],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        let response = client
            .request("POST /x HTTP/1.1\r\nhost: shop\r\ncontent-length: 4\r\n\r\nbody")
            .await;
        assert_eq!(response.body, "real");
        while copy.requests.borrow().is_empty() {
            tokio::task::yield_now().await;
        }
        let received = copy.requests.borrow();
        assert!(
            received[0].contains("host: shop-shadow\r\n") && received[0].ends_with("body"),
            "{}",
            received[0]
        );
    });
}

#[test]
fn truncated_upstream_response_is_aborted_downstream() {
    run(async {
        let back = upstream(|mut stream, _| async move {
            support::read_request(&mut stream, &mut Vec::new()).await;
            let _ = stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhalf")
                .await;
        })
        .await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(
            client.receive().await.is_none(),
            "a truncated body should not arrive as a complete response"
        );
    });
}

#[test]
fn client_disconnect_releases_upstream_resources() {
    run(async {
        let back = upstream(|mut stream, received| async move {
            let request = support::read_request(&mut stream, &mut Vec::new())
                .await
                .unwrap_or_default();
            received.borrow_mut().push(request);
            // Never respond, and wait for the proxy to close the connection.
            let _ = stream.read(&mut [0_u8; 1]).await;
            received.borrow_mut().push("closed".into());
        })
        .await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        while back.requests.borrow().is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_active"), 1);
        drop(client);
        while back.requests.borrow().len() < 2 {
            tokio::task::yield_now().await;
        }
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_active"), 0);
        assert_eq!(stat(&proxy, "cluster.back.upstream_cx_active"), 0);
        assert_eq!(stat(&proxy, "http.test.downstream_rq_rx_reset"), 1);
    });
}

#[test]
fn h2c_upgrade_is_ignored() {
    run(async {
        let back = responding(|_| ok("plain")).await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        let response = client
            .request(
                "GET / HTTP/1.1\r\nhost: a\r\nconnection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\n\
                 http2-settings: AAMAAABkAAQCAAAAAAIAAAAA\r\n\r\n",
            )
            .await;
        assert_eq!((response.status, &*response.body), (200, "plain"));
        let received = back.requests.borrow();
        assert!(
            !received[0].contains("h2c") && !received[0].contains("settings"),
            "{}",
            received[0]
        );
    });
}

#[test]
fn proxy_sends_100_continue() {
    run(async {
        let back = responding(|_| ok("well")).await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        let head =
            "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\nexpect: 100-continue\r\n\r\n";
        assert_eq!(client.request(head).await.status, 100);
        let response = client.request("ab").await;
        assert_eq!((response.status, &*response.body), (200, "well"));
        let received = back.requests.borrow();
        assert!(!received[0].contains("\r\nexpect:"), "{}", received[0]);
    });
}

#[test]
fn connection_past_max_duration_is_not_reused() {
    run(async {
        let back = responding(|_| ok("")).await;
        let mut backend = cluster("back", &[back.address]);
        backend.http.max_connection_duration = Some(std::time::Duration::from_millis(50));
        backend.connection.proxy_protocol = Some(1);
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![backend],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        let request = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
        for _ in 0..2 {
            client.request(request).await;
        }
        assert_eq!(back.connections.get(), 1);
        tokio::time::sleep(std::time::Duration::from_millis(60)).await;
        client.request(request).await;
        assert_eq!(back.connections.get(), 2);
        // The PROXY protocol header is sent once per connection, before any other data.
        let client_address = client.stream.local_addr().expect("local address");
        let proxy_header = format!("PROXY TCP4 127.0.0.1 127.0.0.1 {} ", client_address.port());
        let received = back.requests.borrow();
        let has_proxy_header: Vec<bool> = received
            .iter()
            .map(|one| one.starts_with(&proxy_header))
            .collect();
        assert_eq!(has_proxy_header, [true, false, true], "{received:?}");
    });
}
