//! HTTP/2 proxying tests: multiplexing, protocol translation, draining and malformed requests.

use std::rc::Rc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, Version};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use trireme_proxy_core::config::{HttpProtocol, RouteAction};

use super::support::{
    LocalExecutor, Proxy, cluster, forward, http, ok, responding, route, run, stat,
};

type Sender = hyper::client::conn::http2::SendRequest<Full<Bytes>>;

async fn connect(proxy: &Proxy) -> Sender {
    let stream = TcpStream::connect(proxy.address).await.expect("connect");
    let (sender, connection) =
        hyper::client::conn::http2::handshake(LocalExecutor, TokioIo::new(stream))
            .await
            .expect("handshake");
    tokio::task::spawn_local(connection);
    sender
}

fn request(path: &str, body: &'static str) -> Request<Full<Bytes>> {
    Request::builder()
        .version(Version::HTTP_2)
        .method(if body.is_empty() { "GET" } else { "POST" })
        .uri(format!("http://shop{path}"))
        .body(Full::new(Bytes::from_static(body.as_bytes())))
        .expect("request")
}

/// Starts an HTTP/2 upstream that echoes the body and sends trailers.
async fn upstream() -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    tokio::task::spawn_local(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service =
                hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
                    let authority = request
                        .uri()
                        .authority()
                        .map(ToString::to_string)
                        .unwrap_or_default();
                    let body = request
                        .into_body()
                        .collect()
                        .await
                        .expect("body")
                        .to_bytes();
                    let mut trailers = HeaderMap::new();
                    trailers.insert("grpc-status", "0".parse().expect("value"));
                    let frames = [
                        Ok::<_, !>(http_body::Frame::data(body)),
                        Ok(http_body::Frame::data(Bytes::from(authority))),
                        Ok(http_body::Frame::trailers(trailers)),
                    ];
                    let response =
                        Response::new(StreamBody::new(futures_util::stream::iter(frames)));
                    Ok::<_, !>(response)
                });
            tokio::task::spawn_local(
                hyper::server::conn::http2::Builder::new(LocalExecutor)
                    .serve_connection(TokioIo::new(stream), service),
            );
        }
    });
    address
}

#[test]
fn streams_share_connections_on_both_sides_and_trailers_pass() {
    run(async {
        let mut back = cluster("back", &[upstream().await]);
        back.http.protocol = HttpProtocol::Http2;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![back],
        )
        .await;
        let sender = connect(&proxy).await;
        let mut tasks = Vec::new();
        for _ in 0..20 {
            let mut sender = sender.clone();
            tasks.push(tokio::task::spawn_local(async move {
                sender.send_request(request("/x", "body")).await
            }));
        }
        for reply in tasks {
            let reply = reply.await.expect("task").expect("response");
            assert_eq!(reply.status(), 200);
            assert_eq!(
                reply.headers().get("server").expect("server"),
                "istio-envoy"
            );
            let body = reply.into_body().collect().await.expect("body");
            assert_eq!(
                body.trailers()
                    .and_then(|trailers| trailers.get("grpc-status"))
                    .expect("trailer"),
                "0"
            );
            assert_eq!(body.to_bytes(), "bodyshop");
        }
        assert_eq!(stat(&proxy, "cluster.back.upstream_cx_total"), 1);
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_total"), 20);
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_active"), 0);
    });
}

#[test]
fn connection_at_max_requests_is_replaced() {
    run(async {
        let mut back = cluster("back", &[upstream().await]);
        back.http.protocol = HttpProtocol::Http2;
        back.http.max_requests_per_connection = Some(2);
        back.thresholds.default.max_connections = 1;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![back],
        )
        .await;
        let mut sender = connect(&proxy).await;
        for _ in 0..6 {
            let reply = sender.send_request(request("/x", "body")).await;
            let reply = reply.expect("response");
            assert_eq!(reply.status(), 200);
            reply.into_body().collect().await.expect("body");
        }
        assert_eq!(stat(&proxy, "cluster.back.upstream_cx_total"), 3);
        assert_eq!(stat(&proxy, "cluster.back.upstream_cx_max_requests"), 3);
        while stat(&proxy, "cluster.back.upstream_cx_active") > 0 {
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn translates_http2_to_http1() {
    run(async {
        let back = responding(|request| ok(&request.replace("\r\n", "|"))).await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut sender = connect(&proxy).await;
        let reply = sender
            .send_request(request("/x?y", "body"))
            .await
            .expect("response");
        let body = reply.into_body().collect().await.expect("body").to_bytes();
        let text = String::from_utf8_lossy(&body);
        assert!(
            text.starts_with("POST /x?y HTTP/1.1|host: shop|") && text.ends_with("body"),
            "{text}"
        );
    });
}

#[test]
fn gateway_uses_upstream_http2_only_for_grpc() {
    run(async {
        let http1_backend = responding(|_| ok("by HTTP/1.1")).await.address;
        for (back, content, expected) in [
            (http1_backend, "text/plain", "by HTTP/1.1"),
            (upstream().await, "application/grpc", "bodyshop"),
        ] {
            let mut back = cluster("back", &[back]);
            back.http.protocol = HttpProtocol::DownstreamForGrpc;
            let action = RouteAction::Forward(Box::new(forward("back")));
            let proxy = http(vec![route("/", action)], vec![back]).await;
            let mut request = request("/", "body");
            let content = content.parse().expect("value");
            request.headers_mut().insert("content-type", content);
            let reply = connect(&proxy).await.send_request(request).await;
            let body = reply.expect("response").into_body().collect().await;
            assert_eq!(body.expect("body").to_bytes(), expected);
        }
    });
}

#[test]
fn drain_sends_goaway_and_finishes_streams() {
    run(async {
        let gate = Rc::new(tokio::sync::Notify::new());
        let opened = gate.clone();
        let back = super::support::upstream(move |mut stream, seen| {
            let gate = opened.clone();
            async move {
                let request = super::support::read_request(&mut stream, &mut Vec::new())
                    .await
                    .expect("request");
                seen.borrow_mut().push(request);
                gate.notified().await;
                stream
                    .write_all(ok("late").as_bytes())
                    .await
                    .expect("response");
            }
        })
        .await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let mut sender = connect(&proxy).await;
        let in_flight = tokio::task::spawn_local({
            let mut sender = sender.clone();
            async move { sender.send_request(request("/", "")).await }
        });
        while back.requests.borrow().is_empty() {
            tokio::task::yield_now().await;
        }
        proxy.drain.start();
        gate.notify_one();
        let reply = in_flight.await.expect("task").expect("response");
        assert_eq!(
            reply.into_body().collect().await.expect("body").to_bytes(),
            "late"
        );
        while sender.ready().await.is_ok() {
            tokio::task::yield_now().await;
        }
    });
}

/// Encodes an HTTP/2 frame from its type, flags, stream ID and payload.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len())
        .expect("the length should fit in its field")
        .to_be_bytes();
    let mut bytes = vec![length[1], length[2], length[3], kind, flags];
    bytes.extend_from_slice(&stream.to_be_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

/// Sends the preface and `frames`, then reads until the proxy closes the connection.
async fn send_frames(proxy: &Proxy, frames: &[Vec<u8>]) -> Vec<u8> {
    let mut stream = TcpStream::connect(proxy.address).await.expect("connect");
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend_from_slice(&frame(4, 0, 0, &[]));
    for one in frames {
        bytes.extend_from_slice(one);
    }
    // Ignore errors, because the proxy may close before everything is written.
    let _ = stream.write_all(&bytes).await;
    let mut reply = Vec::new();
    let _ = tokio::time::timeout(
        std::time::Duration::from_secs(3),
        stream.read_to_end(&mut reply),
    )
    .await;
    reply
}

/// Returns the types of the frames in `bytes`.
fn kinds(mut bytes: &[u8]) -> Vec<u8> {
    let mut kinds = Vec::new();
    while bytes.len() >= 9 {
        let length =
            usize::from(bytes[0]) << 16 | usize::from(bytes[1]) << 8 | usize::from(bytes[2]);
        kinds.push(bytes[3]);
        bytes = bytes.get(9 + length..).unwrap_or_default();
    }
    kinds
}

/// Encodes literal header fields without indexing (RFC 7541 §6.2.2).
fn fields(list: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, value) in list {
        bytes.push(0);
        for text in [name, value] {
            bytes.push(u8::try_from(text.len()).expect("the length should fit in its field"));
            bytes.extend_from_slice(text.as_bytes());
        }
    }
    bytes
}

const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
const END_BOTH: u8 = 0x5;

#[test]
fn malformed_requests_do_not_reach_upstream() {
    run(async {
        let back = responding(|_| ok("")).await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let valid = [
            (":method", "GET"),
            (":scheme", "http"),
            (":path", "/"),
            (":authority", "a"),
        ];
        let cases: Vec<(&str, Vec<(&str, &str)>)> = vec![
            ("two methods", [&valid[..], &[(":method", "POST")]].concat()),
            (
                "unknown pseudo-header",
                [&valid[..], &[(":smuggled", "x")]].concat(),
            ),
            (
                "pseudo-header after a regular header",
                vec![
                    (":method", "GET"),
                    ("x", "y"),
                    (":scheme", "http"),
                    (":path", "/"),
                ],
            ),
            ("an upper-case name", [&valid[..], &[("X", "y")]].concat()),
            (
                "a connection header",
                [&valid[..], &[("connection", "close")]].concat(),
            ),
            (
                "Transfer-Encoding",
                [&valid[..], &[("transfer-encoding", "chunked")]].concat(),
            ),
            (
                "no path",
                vec![(":method", "GET"), (":scheme", "http"), (":authority", "a")],
            ),
            (
                ":status in a request",
                [&valid[..], &[(":status", "200")]].concat(),
            ),
        ];
        for (name, list) in cases {
            let reply = send_frames(&proxy, &[frame(1, END_BOTH, 1, &fields(&list))]).await;
            let seen = kinds(&reply);
            assert!(
                seen.contains(&RST_STREAM) || seen.contains(&GOAWAY),
                "{name}: {seen:?}"
            );
        }
        assert!(
            back.requests.borrow().is_empty(),
            "{:?}",
            back.requests.borrow()
        );
    });
}

#[test]
fn rapid_resets_close_the_connection() {
    run(async {
        let back = super::support::upstream(|stream, _| async move {
            let _open_stream = stream;
            std::future::pending::<()>().await;
        })
        .await;
        let mut action = forward("back");
        action.timeout = Some(std::time::Duration::from_millis(200));
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(action)))],
            vec![cluster("back", &[back.address])],
        )
        .await;
        let head = fields(&[
            (":method", "GET"),
            (":scheme", "http"),
            (":path", "/"),
            (":authority", "a"),
        ]);
        let mut frames = Vec::new();
        for number in 0..2000_u32 {
            let stream = number * 2 + 1;
            frames.push(frame(1, END_BOTH, stream, &head));
            frames.push(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
        }
        let reply = send_frames(&proxy, &frames).await;
        assert!(kinds(&reply).contains(&GOAWAY), "{:?}", kinds(&reply));
        // The proxy keeps serving other clients.
        assert_eq!(
            super::support::get(proxy.address, "/none").await.status / 100,
            5
        );
    });
}

#[test]
fn cancelling_many_old_streams_is_not_a_rapid_reset() {
    run(async {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("bind");
        let mut back = cluster("back", &[silent.local_addr().expect("address")]);
        back.http.protocol = HttpProtocol::Http2;
        let routes = vec![route(
            "/watch",
            RouteAction::Forward(Box::new(forward("back"))),
        )];
        let proxy = http(routes, vec![back]).await;
        let stream = tokio::net::TcpStream::connect(proxy.address)
            .await
            .expect("connect");
        let (client, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
        tokio::task::spawn_local(connection);
        let send_request = async |uri: &str| {
            let request = http::Request::get(uri).body(()).expect("valid");
            client
                .clone()
                .ready()
                .await
                .expect("open")
                .send_request(request, true)
                .expect("sent")
        };
        let wait_for_active = async |count| {
            while super::support::stat(&proxy, "http.test.downstream_rq_active") != count {
                tokio::task::yield_now().await;
            }
        };
        let mut watches = Vec::new();
        for _ in 0..300 {
            watches.push(send_request("http://a/watch").await);
        }
        wait_for_active(300).await;
        tokio::time::pause();
        tokio::time::advance(std::time::Duration::from_secs(2)).await;
        tokio::time::resume();
        drop(watches);
        wait_for_active(0).await;
        assert_eq!(
            send_request("http://a/else")
                .await
                .0
                .await
                .expect("response")
                .status(),
            404
        );
    });
}
