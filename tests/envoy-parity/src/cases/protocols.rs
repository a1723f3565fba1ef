//! Protocol handling: HTTP semantics, upgrades, TCP proxying and malformed requests.

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::case::{Case, Observation};
use crate::client::{self, Request};
use crate::config::{Resources, any_host, cluster, http, one_route, route_to, tcp};

const GROUP: &str = "protocol";

fn plain(name: &str, manager: Value, requests: Vec<Request>) -> Case {
    Case::exchanges(
        GROUP,
        name,
        1,
        move |scope| Resources {
            listeners: vec![http(
                scope,
                any_host(json!([route_to(scope, "a", json!({}))])),
                vec![],
                manager.clone(),
            )],
            clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
            ..Resources::default()
        },
        requests,
    )
}

/// Creates a test case that sends `text` to the proxy as raw bytes. Envoy and the Trireme proxy must return the same
/// status, and must agree on whether to forward the request.
fn bytes(name: &str, text: String) -> Case {
    managed_bytes(name, json!({}), text)
}

/// Creates a test case that sends `text` to the proxy as raw bytes, like [`bytes`]. The settings in `manager` are
/// merged into the HTTP connection manager.
fn managed_bytes(name: &str, manager: Value, text: String) -> Case {
    Case::new(
        GROUP,
        name,
        1,
        plain(name, manager, Vec::new()).configuration,
        move |fixture| {
            let text = text.clone();
            async move {
                let key = format!("x-key: {}\r\n\r\n", fixture.key(0));
                let text = text.replacen("\r\n\r\n", &format!("\r\n{key}"), 1);
                let mut stream = TcpStream::connect(fixture.scope.listener).await?;
                let _ = stream.write_all(text.as_bytes()).await;
                let response = client::receive(&mut stream, false).await?;
                Ok(Observation {
                    exact: json!({ "status": response.status, "forwarded": fixture.attempts(0).len() }),
                    ..Observation::default()
                })
            }
        },
    )
}

pub fn cases() -> Vec<Case> {
    let get = || Request::get("/p");
    let long = "x".repeat(70_000);
    let mut cases = vec![
        plain(
            "methods",
            json!({}),
            [
                "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "TRACE",
            ]
            .map(|method| get().method(method))
            .to_vec(),
        ),
        plain(
            "request body",
            json!({}),
            vec![
                get().method("POST").body("some text"),
                get().method("PUT").body("x"),
            ],
        ),
        plain(
            "statuses",
            json!({}),
            [200, 201, 204, 301, 304, 400, 404, 418, 500, 503]
                .map(|status| get().plan(&format!("*={status}")))
                .to_vec(),
        ),
        plain(
            "a 204 with a body",
            json!({}),
            vec![get().plan("*=204-long")],
        ),
        plain("truncated response", json!({}), vec![get().plan("*=half")]),
        plain(
            "no response",
            json!({}),
            vec![get().plan("*=reset"), get().plan("*=close")],
        ),
        plain(
            "headers too large",
            json!({}),
            vec![get().header("x-long", &long)],
        ),
        plain(
            "too many headers",
            json!({}),
            vec![(0..120).fold(get(), |request, number| {
                request.header(&format!("x-{number}"), "v")
            })],
        ),
        plain(
            "hop-by-hop headers",
            json!({}),
            vec![
                get().header("connection", "close"),
                get().header("keep-alive", "timeout=5"),
                get().header("te", "trailers"),
                get().header("proxy-connection", "keep-alive"),
            ],
        ),
        plain(
            "headers listed in Connection",
            json!({}),
            vec![
                get()
                    .header("connection", "x-mine, close")
                    .header("x-mine", "1")
                    .header("x-other", "2"),
                get()
                    .header("connection", "x-forwarded-for")
                    .header("x-forwarded-for", "192.0.2.7"),
                get().header("connection", "a,b,c,d,e,f,g,h,i,j"),
            ],
        ),
        plain(
            "unescaped query",
            json!({}),
            vec![Request::get("/q?a=\"b\"&c=<d>")],
        ),
        plain(
            "forwarded",
            json!({}),
            vec![
                get().header("x-forwarded-for", "192.0.2.7"),
                get().header("x-forwarded-proto", "https"),
                get().header("x-request-id", "given"),
                get().header("x-envoy-internal", "true"),
            ],
        ),
        plain(
            "use_remote_address",
            json!({ "use_remote_address": true }),
            vec![
                get(),
                get().header("x-forwarded-for", "192.0.2.7"),
                get().header("x-envoy-max-retries", "3"),
            ],
        ),
        plain(
            "custom server name",
            json!({ "server_name": "istio-envoy" }),
            vec![get()],
        ),
        plain(
            "server header passed through",
            json!({ "server_header_transformation": "PASS_THROUGH" }),
            vec![get(), get().plan("*=200+server:own")],
        ),
        managed_bytes(
            "HTTP/1.0 accepted",
            json!({ "http_protocol_options": { "accept_http_10": true } }),
            "GET / HTTP/1.0\r\nhost: a\r\n\r\n".into(),
        ),
        plain(
            "two trusted hops",
            json!({ "use_remote_address": true, "xff_num_trusted_hops": 2 }),
            ["192.0.2.7", "192.0.2.6, 192.0.2.7, 192.0.2.8"]
                .map(|it| {
                    get()
                        .header("x-forwarded-for", it)
                        .header("x-forwarded-proto", "https")
                })
                .to_vec(),
        ),
        plain(
            "path normalization",
            json!({ "normalize_path": true, "merge_slashes": true }),
            [
                "/a/../b",
                "/a//b",
                "/a/./b",
                "/a%2e%2e/b",
                "/a/%2e%2e/b",
                "/..",
                "/a?b=//",
            ]
            .map(Request::get)
            .to_vec(),
        ),
        plain(
            "disallowed upgrade",
            json!({}),
            vec![
                get()
                    .header("connection", "upgrade")
                    .header("upgrade", "websocket"),
            ],
        ),
        web_socket(),
        unreachable_upstream(),
        http2(),
    ];
    cases.extend(malformed());
    cases.extend(tcp_cases());
    cases
}

fn malformed() -> Vec<Case> {
    let head = "POST /x HTTP/1.1\r\nhost: a\r\n";
    [
        (
            "conflicting Content-Length headers",
            format!("{head}content-length: 3\r\ncontent-length: 4\r\n\r\nabcd"),
        ),
        (
            "Content-Length and chunked",
            format!("{head}content-length: 3\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n"),
        ),
        (
            "non-numeric Content-Length",
            format!("{head}content-length: three\r\n\r\nabc"),
        ),
        (
            "a negative length",
            format!("{head}content-length: -1\r\n\r\n"),
        ),
        (
            "an unknown encoding",
            format!("{head}transfer-encoding: gzip\r\n\r\nabc"),
        ),
        (
            "invalid chunk size",
            format!("{head}transfer-encoding: chunked\r\n\r\nzz\r\nabc\r\n0\r\n\r\n"),
        ),
        (
            "folded header",
            "GET /x HTTP/1.1\r\nhost: a\r\nx-a: b\r\n c\r\n\r\n".to_owned(),
        ),
        (
            "a space before the colon",
            "GET /x HTTP/1.1\r\nhost: a\r\nx-a : b\r\n\r\n".to_owned(),
        ),
        (
            "a header without a name",
            "GET /x HTTP/1.1\r\nhost: a\r\n: b\r\n\r\n".to_owned(),
        ),
        (
            "a NUL in a header",
            "GET /x HTTP/1.1\r\nhost: a\r\nx-a: b\0c\r\n\r\n".to_owned(),
        ),
        ("no host", "GET /x HTTP/1.1\r\naccept: a\r\n\r\n".to_owned()),
        (
            "duplicate Host",
            "GET /x HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n".to_owned(),
        ),
        ("HTTP/1.0", "GET /x HTTP/1.0\r\nhost: a\r\n\r\n".to_owned()),
        ("HTTP/3.0", "GET /x HTTP/3.0\r\nhost: a\r\n\r\n".to_owned()),
        ("missing version", "GET /x\r\n\r\n".to_owned()),
        ("nonsense", "nonsense\r\n\r\n".to_owned()),
        (
            "absolute-form target",
            "GET http://b.test/y HTTP/1.1\r\nhost: a\r\n\r\n".to_owned(),
        ),
        (
            "CONNECT",
            "CONNECT b.test:443 HTTP/1.1\r\nhost: b.test:443\r\n\r\n".to_owned(),
        ),
    ]
    .into_iter()
    .map(|(name, text)| bytes(name, text))
    .collect()
}

/// Returns the WebSocket test case. The proxy must complete the protocol upgrade and then relay bytes in both
/// directions.
fn web_socket() -> Case {
    Case::new(
        GROUP,
        "WebSocket",
        1,
        |scope| Resources {
            listeners: vec![http(
                scope,
                any_host(json!([route_to(scope, "a", json!({ "timeout": "0.2s" }))])),
                vec![],
                json!({ "upgrade_configs": [{ "upgrade_type": "websocket" }] }),
            )],
            clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
            ..Resources::default()
        },
        |fixture| async move {
            let mut stream = TcpStream::connect(fixture.scope.listener).await?;
            let text = format!(
                "GET /ws HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: websocket\r\nx-key: {}\r\n\r\n",
                fixture.key(0)
            );
            stream.write_all(text.as_bytes()).await?;
            let response = client::receive(&mut stream, false).await?;
            let mut echoed = String::new();
            if response.status == 101 {
                // Wait longer than the route timeout, which must not apply to an upgraded connection.
                tokio::time::sleep(std::time::Duration::from_millis(400)).await;
                stream.write_all(b"ping").await?;
                let mut buffer = [0; 4];
                let read = stream.read_exact(&mut buffer);
                if let Ok(Ok(_)) =
                    tokio::time::timeout(std::time::Duration::from_secs(5), read).await
                {
                    echoed = String::from_utf8_lossy(&buffer).into_owned();
                }
            }
            Ok(Observation {
                exact: json!({ "response": response.json(), "echoed": echoed, "upstream": fixture.upstream_requests(0) }),
                ..Observation::default()
            })
        },
    )
}

/// Returns a test case in which nothing listens on the upstream's port, so the proxy's connection attempt is refused.
fn unreachable_upstream() -> Case {
    Case::new(
        GROUP,
        "unreachable upstream",
        0,
        |scope| {
            one_route(
                scope,
                json!({}),
                cluster(scope, "a", &[scope.unreachable], json!({})),
            )
        },
        |fixture| async move {
            let response = fixture.send(0, &Request::get("/")).await?;
            let counters = ["upstream_cx_connect_fail", "upstream_rq_total"];
            Ok(Observation {
                exact: json!({ "status": response.status, "type": response.get("content-type"),
                    "log": fixture.log(0).await?, "counters": fixture.counters("a", &counters).await? }),
                ..Observation::default()
            })
        },
    )
}

/// Returns a test case in which the client uses HTTP/2 and the upstream uses HTTP/1.1. The client opens several streams
/// on one connection.
fn http2() -> Case {
    Case::new(
        GROUP,
        "HTTP/2 from the client",
        1,
        |scope| {
            one_route(
                scope,
                json!({}),
                cluster(scope, "a", &scope.hosts, json!({})),
            )
        },
        |fixture| async move {
            use http_body_util::{BodyExt, Full};
            let stream = TcpStream::connect(fixture.scope.listener).await?;
            let (mut sender, connection) = hyper::client::conn::http2::handshake(
                hyper_util::rt::TokioExecutor::new(),
                hyper_util::rt::TokioIo::new(stream),
            )
            .await?;
            tokio::spawn(connection);
            let mut list = Vec::new();
            for number in 0..3 {
                let body = if number == 1 { "posted" } else { "" };
                let request = http::Request::builder()
                    .method(if number == 1 { "POST" } else { "GET" })
                    .uri("http://oracle.test/two?x=1")
                    .header("x-key", fixture.key(number))
                    .body(Full::new(bytes::Bytes::from(body)))?;
                let response = sender.send_request(request).await?;
                let status = response.status().as_u16();
                let server = response
                    .headers()
                    .get("server")
                    .and_then(|value| value.to_str().ok())
                    .map(str::to_owned);
                let body = response.into_body().collect().await?.to_bytes();
                list.push(json!({ "status": status, "server": server,
                    "body": String::from_utf8_lossy(&body), "upstream": fixture.upstream_requests(number),
                    "log": fixture.log(number).await? }));
            }
            Ok(Observation {
                exact: list.into(),
                ..Observation::default()
            })
        },
    )
}

/// Returns the TCP proxy cases: one cluster, weighted clusters and an unreachable upstream.
fn tcp_cases() -> Vec<Case> {
    let exchange = |fixture: crate::case::Fixture| async move {
        let mut counts = std::collections::BTreeMap::new();
        for number in 0..40 {
            let request = Request::get("/tcp");
            let response = fixture.send(number, &request).await?;
            let class = response.get("x-host").unwrap_or("closed").to_owned();
            *counts.entry(class).or_insert(0) += 1;
        }
        Ok(Observation {
            samples: std::collections::BTreeMap::from([("hosts".to_owned(), counts)]),
            ..Observation::default()
        })
    };
    vec![
        Case::new(
            GROUP,
            "TCP",
            1,
            |scope| Resources {
                listeners: vec![tcp(scope, json!({ "cluster": scope.cluster("a") }))],
                clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
                ..Resources::default()
            },
            exchange,
        )
        .expecting("hosts", &[("0", 1.0)]),
        Case::new(
            GROUP,
            "TCP by weight",
            2,
            |scope| {
                let destinations = json!([
                    { "name": scope.cluster("a"), "weight": 25 },
                    { "name": scope.cluster("b"), "weight": 75 }]);
                Resources {
                    listeners: vec![tcp(
                        scope,
                        json!({ "weighted_clusters": { "clusters": destinations } }),
                    )],
                    clusters: vec![
                        cluster(scope, "a", &scope.hosts[..1], json!({})),
                        cluster(scope, "b", &scope.hosts[1..], json!({})),
                    ],
                    ..Resources::default()
                }
            },
            exchange,
        )
        .expecting("hosts", &[("0", 0.25), ("1", 0.75)]),
        Case::new(
            GROUP,
            "TCP to an unreachable upstream",
            0,
            |scope| Resources {
                listeners: vec![tcp(scope, json!({ "cluster": scope.cluster("a") }))],
                clusters: vec![cluster(scope, "a", &[scope.unreachable], json!({}))],
                ..Resources::default()
            },
            exchange,
        )
        .expecting("hosts", &[("closed", 1.0)]),
    ]
}
