//! Byte-level tests of the HTTP/1.1 server and parser. They cover valid requests, and requests that a server must or
//! may reject according to RFC 9112.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, StatusCode};
use http_body_util::BodyExt as _;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, LocalOptions};
use trireme_http_codec::h1::head::{self, Limits};
use trireme_http_codec::h1::server::{self, Reply, Request};
use trireme_http_codec::h1::{BodyError, Decoder, Step, Transport};
use trireme_http_codec::{Body, Drain, Response};

/// Timeout of each test. It expires only if a test hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn options(drain: Drain) -> server::Options {
    server::Options {
        idle_timeout: Some(Duration::from_secs(60)),
        max_requests: None,
        drain,
        server_name: HeaderValue::from_static("istio-envoy"),
        limits: Limits {
            accept_http_10: false,
            ..Limits::default()
        },
    }
}

/// The test server's request handler. For `/echo`, it responds with the request body. For other paths, it responds with
/// the request's method, target and body length.
async fn handle(request: Request) -> Reply {
    request.body.send_continue();
    let Request {
        method, uri, body, ..
    } = request;
    if uri.path() == "/echo" {
        return Reply::from(Response::new(body));
    }
    match body.collect().await {
        Ok(body) => {
            let length = body.to_bytes().len();
            Reply::from(Response::new(Body::text(format!(
                "{method} {uri} {length}"
            ))))
        }
        Err(error) => {
            let mut response = Response::new(Body::text(error.to_string()));
            response.status = StatusCode::IM_A_TEAPOT;
            Reply::from(response)
        }
    }
}

fn run<F: Future>(test: F) -> F::Output {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .expect("runtime");
    runtime.block_on(async {
        tokio::time::timeout(TEST_TIMEOUT, test)
            .await
            .expect("test timed out")
    })
}

async fn serve(drain: Drain) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    tokio::task::spawn_local(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let transport = Transport::new(Box::new(stream), BytesMut::new());
            tokio::task::spawn_local(server::serve(transport, options(drain.clone()), handle));
        }
    });
    address
}

/// Sends bytes and returns everything read until the server closes the connection.
async fn send_raw(address: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    stream.write_all(bytes).await.expect("write");
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

fn statuses(response: &str) -> Vec<&str> {
    response
        .split("HTTP/1.1 ")
        .skip(1)
        .map(|rest| &rest[..3])
        .collect()
}

const END: &str = "GET /last HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

#[test]
fn serves_pipelined_requests_in_order() {
    run(async {
        let address = serve(Drain::new()).await;
        let bytes = format!(
            "GET /first?x=1 HTTP/1.1\r\nHost: a\r\n\r\n\
             \r\nPOST /second HTTP/1.1\r\nhost: a\r\nContent-Length: 5\r\n\r\nhello\
             PUT /third HTTP/1.1\r\nhost: a\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\nabc\r\nA\r\n0123456789\r\n0\r\nt: v\r\n\r\n{END}"
        );
        let response = send_raw(address, bytes.as_bytes()).await;
        assert_eq!(statuses(&response), ["200"; 4], "{response}");
        for expected in [
            "GET /first?x=1 0",
            "POST /second 5",
            "PUT /third 13",
            "GET /last 0",
        ] {
            assert!(response.contains(expected), "{expected} in {response}");
        }
    });
}

#[test]
fn rejects_ambiguous_requests() {
    let head = |more: &str| format!("POST / HTTP/1.1\r\nhost: a\r\n{more}\r\n");
    let many = (0..101)
        .map(|number| format!("x-{number}: v\r\n"))
        .collect::<String>();
    let large = format!("x: {}\r\n", "v".repeat(61 * 1024));
    let cases: Vec<(&str, String, &str)> = vec![
        (
            "Content-Length before chunked",
            head("content-length: 4\r\ntransfer-encoding: chunked\r\n"),
            "400",
        ),
        (
            "chunked before Content-Length",
            head("transfer-encoding: chunked\r\ncontent-length: 4\r\n"),
            "400",
        ),
        (
            "conflicting Content-Length headers",
            head("content-length: 4\r\ncontent-length: 5\r\n"),
            "400",
        ),
        (
            "duplicate Content-Length",
            head("content-length: 4\r\ncontent-length: 4\r\n"),
            "400",
        ),
        ("a list of lengths", head("content-length: 4, 4\r\n"), "400"),
        ("a signed length", head("content-length: +4\r\n"), "400"),
        ("a negative length", head("content-length: -1\r\n"), "400"),
        (
            "a hexadecimal length",
            head("content-length: 0x4\r\n"),
            "400",
        ),
        ("an empty length", head("content-length: \r\n"), "400"),
        (
            "Content-Length of 2^64",
            head("content-length: 18446744073709551616\r\n"),
            "400",
        ),
        (
            "unsupported transfer coding",
            head("transfer-encoding: gzip\r\n"),
            "501",
        ),
        (
            "a coding after chunked",
            head("transfer-encoding: chunked, gzip\r\n"),
            "501",
        ),
        (
            "chunked twice",
            head("transfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n"),
            "501",
        ),
        (
            "transfer coding with a vertical tab",
            head("transfer-encoding: chunked\x0b\r\n"),
            "400",
        ),
        ("identity", head("transfer-encoding: identity\r\n"), "501"),
        ("a folded line", head("x: a\r\n b\r\n"), "400"),
        (
            "a folded coding",
            head("transfer-encoding:\r\n chunked\r\n"),
            "400",
        ),
        (
            "a space before the colon",
            head("content-length : 4\r\n"),
            "400",
        ),
        (
            "a space before the name",
            head(" content-length: 4\r\n"),
            "400",
        ),
        ("a null byte", head("x: a\0b\r\n"), "400"),
        ("a bare CR", head("x: a\rcontent-length: 3\r\n"), "400"),
        ("no host", "GET / HTTP/1.1\r\n\r\n".into(), "400"),
        (
            "two hosts",
            "GET / HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n".into(),
            "400",
        ),
        ("no version", "GET /\r\nhost: a\r\n\r\n".into(), "400"),
        (
            "HTTP/1.0",
            "GET / HTTP/1.0\r\nhost: a\r\n\r\n".into(),
            "426",
        ),
        (
            "HTTP/2.0",
            "GET / HTTP/2.0\r\nhost: a\r\n\r\n".into(),
            "400",
        ),
        (
            "a space in the target",
            "GET /a b HTTP/1.1\r\nhost: a\r\n\r\n".into(),
            "400",
        ),
        ("no method", " / HTTP/1.1\r\nhost: a\r\n\r\n".into(), "400"),
        ("many headers", head(&many), "431"),
        ("a large head", head(&large), "431"),
        (
            "oversized head that never ends",
            format!("GET / HTTP/1.1\r\nx: {}", "v".repeat(61 * 1024)),
            "431",
        ),
    ];
    run(async {
        let address = serve(Drain::new()).await;
        for (name, bytes, expected) in cases {
            // The server must not process any data that follows the rejected request, because that data could be a
            // smuggled request.
            let response = send_raw(address, format!("{bytes}{END}").as_bytes()).await;
            assert_eq!(statuses(&response), [expected], "{name}: {response}");
            assert!(response.contains("connection: close"), "{name}: {response}");
        }
    });
}

#[test]
fn rejects_invalid_chunks() {
    let cases = [
        ("no size", "\r\nabc\r\n0\r\n\r\n"),
        ("a signed size", "-3\r\nabc\r\n0\r\n\r\n"),
        ("a prefixed size", "0x3\r\nabc\r\n0\r\n\r\n"),
        ("a size with a space", "3 \r\nabc\r\n0\r\n\r\n"),
        (
            "chunk size above 2^64",
            "10000000000000003\r\nabc\r\n0\r\n\r\n",
        ),
        ("a size without CR", "3\nabc\r\n0\r\n\r\n"),
        ("chunk longer than its size", "3\r\nabcd\r\n0\r\n\r\n"),
        ("data without CRLF", "3\r\nabc0\r\n\r\n"),
        ("an extension with a bare CR", "3;a\rb\r\nabc\r\n0\r\n\r\n"),
        ("a trailer without colon", "0\r\nbroken\r\n\r\n"),
        ("a trailer without CR", "0\r\na: b\n\r\n"),
    ];
    run(async {
        let address = serve(Drain::new()).await;
        for (name, chunks) in cases {
            let bytes = format!(
                "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n{chunks}{END}"
            );
            let response = send_raw(address, bytes.as_bytes()).await;
            // The invalid chunk must produce exactly one response. The test handler returns 418 if reading the body
            // fails, and the server returns 400 if it rejects the request itself. No later request on the connection
            // may be served.
            let seen = statuses(&response);
            assert!(seen == ["400"] || seen == ["418"], "{name}: {response}");
        }
        let long = format!(
            "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3;{}",
            "x".repeat(1000)
        );
        assert!(matches!(
            statuses(&send_raw(address, long.as_bytes()).await)[..],
            ["400" | "418"]
        ));
    });
}

#[test]
fn sends_100_continue_when_the_handler_asks() {
    run(async {
        let address = serve(Drain::new()).await;
        let mut stream = TcpStream::connect(address).await.expect("connect");
        let head = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\nexpect: 100-continue\r\nconnection: close\r\n\r\n";
        stream.write_all(head.as_bytes()).await.expect("write");
        let mut interim = [0_u8; 25];
        stream.read_exact(&mut interim).await.expect("interim");
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        stream.write_all(b"abc").await.expect("write");
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .await
            .expect("read the response");
        assert!(
            response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("POST / 3"),
            "{response}"
        );
    });
}

#[test]
fn streams_a_body_through() {
    run(async {
        let address = serve(Drain::new()).await;
        let mut stream = TcpStream::connect(address).await.expect("connect");
        let head = "POST /echo HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\nconnection: close\r\n\r\n";
        stream.write_all(head.as_bytes()).await.expect("write");
        let mut seen = Vec::new();
        for part in ["one", "two", "three"] {
            stream
                .write_all(format!("{:x}\r\n{part}\r\n", part.len()).as_bytes())
                .await
                .expect("write");
            // Send the next chunk only after the current chunk has been echoed.
            while !String::from_utf8_lossy(&seen).contains(part) {
                let mut buffer = [0_u8; 1024];
                let read = stream.read(&mut buffer).await.expect("read");
                assert!(
                    read > 0,
                    "the connection closed before the chunk was echoed"
                );
                seen.extend_from_slice(&buffer[..read]);
            }
        }
        stream.write_all(b"0\r\n\r\n").await.expect("write");
        stream.read_to_end(&mut seen).await.expect("end");
        assert!(seen.ends_with(b"0\r\n\r\n"));
    });
}

#[test]
fn drain_sends_connection_close_then_closes_idle() {
    run(async {
        let drain = Drain::new();
        let address = serve(drain.clone()).await;
        let mut busy = TcpStream::connect(address).await.expect("connect");
        let mut idle = TcpStream::connect(address).await.expect("connect");
        for stream in [&mut busy, &mut idle] {
            stream
                .write_all(b"GET /a HTTP/1.1\r\nhost: a\r\n\r\n")
                .await
                .expect("write");
            let mut buffer = [0_u8; 1024];
            let read = stream.read(&mut buffer).await.expect("read");
            assert!(!String::from_utf8_lossy(&buffer[..read]).contains("connection: close"));
        }
        drain.start();
        busy.write_all(b"GET /b HTTP/1.1\r\nhost: a\r\n\r\n")
            .await
            .expect("write");
        let mut response = String::new();
        busy.read_to_string(&mut response)
            .await
            .expect("read the response");
        assert!(
            response.contains("connection: close") && response.ends_with("GET /b 0"),
            "{response}"
        );
        drain.close();
        assert_eq!(idle.read(&mut [0_u8; 16]).await.expect("closed"), 0);
    });
}

fn request(bytes: &[u8]) -> Result<Option<head::RequestHead>, head::HeadError> {
    match head::HeadEnd::new(head::MAX_HEAD_BYTES).scan(bytes)? {
        Some(length) => head::request(
            &Bytes::copy_from_slice(&bytes[..length]),
            &Limits::default(),
        )
        .map(Some),
        None => Ok(None),
    }
}

fn decode(decoder: Decoder, parts: &[&[u8]]) -> Result<(Vec<u8>, bool), BodyError> {
    let mut decoder = decoder;
    let mut buffer = BytesMut::new();
    let mut data = Vec::new();
    for part in parts {
        buffer.extend_from_slice(part);
        loop {
            match decoder.step(&mut buffer)? {
                Step::Data(more) => data.extend_from_slice(&more),
                Step::More => break,
                Step::End => return Ok((data, true)),
            }
        }
    }
    Ok((data, decoder.is_done()))
}

#[test]
fn parser_accepts_exactly_valid_header_value_bytes() {
    // Test every byte in both a short and a long header value, because the parser uses different code paths for the
    // two.
    for (octet, length) in (0..=u8::MAX).flat_map(|octet| [(octet, 1), (octet, 70)]) {
        let value = [&b"a"[..], &[octet], &b"z".repeat(length)].concat();
        let end = [&b"\r\nhost: a\r\nx: "[..], &value, b"\r\n\r\n"].concat();
        let parsed = request(&[b"GET / HTTP/1.1", &end[..]].concat());
        let response = Bytes::from([b"HTTP/1.1 200 OK", &end[..]].concat());
        let allowed = HeaderValue::from_bytes(&value).is_ok();
        assert_eq!(matches!(parsed, Ok(Some(_))), allowed, "{octet}");
        assert_eq!(
            head::response(&response, &http::Method::GET).is_ok(),
            allowed,
            "{octet}"
        );
    }
}

#[test]
fn connection_header_cannot_strip_x_forwarded_for() {
    for listed in [
        &b"x-forwarded-for"[..],
        b"\xff, X-Forwarded-For",
        b"a,\tx-forwarded-for ",
    ] {
        let bytes = [
            b"GET / HTTP/1.1\r\nhost: a\r\nconnection: ",
            listed,
            b"\r\n\r\n",
        ]
        .concat();
        assert!(request(&bytes).is_err(), "{}", listed.escape_ascii());
    }
}

proptest! {
    #[test]
    fn arbitrary_head_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..2048)) {
        let _ = request(&bytes);
        let _ = head::response(&Bytes::from(bytes), &http::Method::GET);
    }

    #[test]
    fn corrupt_head_is_rejected_or_unambiguous(at in 0_usize..80, value in any::<u8>()) {
        let mut bytes = b"POST /a?b HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\nx: y\r\n\r\n".to_vec();
        if let Some(byte) = bytes.get_mut(at) {
            *byte = value;
        }
        if let Ok(Some(head)) = request(&bytes) {
            // If the parser accepts the mutated request, the request must not have both `transfer-encoding` and
            // `content-length`, and it must have exactly one `host` header.
            let chunked = head.headers.contains_key("transfer-encoding");
            prop_assert!(!(chunked && head.headers.contains_key("content-length")));
            prop_assert_eq!(head.headers.get_all("host").count(), 1);
        }
    }

    #[test]
    fn head_end_is_independent_of_segmentation(cut in 0_usize..60) {
        let bytes = b"GET / HTTP/1.1\r\nhost: a\r\nx: y\r\n\r\nGET /next HTTP/1.1\r\n";
        let whole = head::HeadEnd::new(4096).scan(bytes);
        let mut trickle = head::HeadEnd::new(4096);
        let cut = cut.min(bytes.len());
        let found = match trickle.scan(&bytes[..cut]) {
            Ok(None) => trickle.scan(bytes),
            other => other,
        };
        prop_assert_eq!(found, whole);
    }

    #[test]
    fn chunk_decoding_is_independent_of_segmentation(
        pieces in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 0..5),
        cut in 0_usize..300,
    ) {
        let mut wire = Vec::new();
        for piece in &pieces {
            wire.extend_from_slice(format!("{:X}\r\n", piece.len()).as_bytes());
            wire.extend_from_slice(piece);
            wire.extend_from_slice(b"\r\n");
        }
        wire.extend_from_slice(b"0\r\n\r\n");
        let cut = cut.min(wire.len());
        let expected = (pieces.concat(), true);
        prop_assert_eq!(decode(Decoder::chunked(), &[&wire]), Ok(expected.clone()));
        prop_assert_eq!(decode(Decoder::chunked(), &[&wire[..cut], &wire[cut..]]), Ok(expected));
    }

    #[test]
    fn arbitrary_chunks_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..1024)) {
        let _ = decode(Decoder::chunked(), &[&bytes]);
    }
}
