//! Tests of the HTTP/2 server that send it hand-built frames. They cover RFC 9113 error codes, flow control in both
//! directions, frame floods and draining.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use trireme_http_codec::h2::hpack::Decoder;
use trireme_http_codec::h2::server::Ended;
use trireme_http_codec::h2::{ConnectionError, Reason};

use super::*;

#[test]
fn connection_errors_send_goaway_with_code() {
    let interrupted = || {
        let block = head("GET", "/", &[]);
        frame(HEADERS, END_STREAM, 1, &block)
    };
    let cases: Vec<(&str, Vec<Vec<u8>>, Reason)> = vec![
        (
            "DATA on stream 0",
            vec![frame(DATA, 0, 0, b"x")],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "DATA on an idle stream",
            vec![frame(DATA, 0, 1, b"x")],
            Reason::PROTOCOL_ERROR,
        ),
        ("even stream ID", vec![get(2, "/")], Reason::PROTOCOL_ERROR),
        (
            "HEADERS on stream 0",
            vec![get(0, "/")],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "oversized frame",
            vec![frame(DATA, 0, 1, &[0; 16_385])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "a short PING",
            vec![frame(PING, 0, 0, &[0; 7])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "PING on a non-zero stream",
            vec![frame(PING, 0, 1, &[0; 8])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "SETTINGS on a non-zero stream",
            vec![frame(SETTINGS, 0, 1, &[])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "truncated setting",
            vec![frame(SETTINGS, 0, 0, &[0; 5])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "SETTINGS ACK with a payload",
            vec![frame(SETTINGS, 1, 0, &[0; 6])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "INITIAL_WINDOW_SIZE of 2^31",
            vec![setting(4, 1 << 31)],
            Reason::FLOW_CONTROL_ERROR,
        ),
        (
            "MAX_FRAME_SIZE of 1",
            vec![setting(5, 1)],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "ENABLE_PUSH of 2",
            vec![setting(2, 2)],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "a short WINDOW_UPDATE",
            vec![frame(WINDOW_UPDATE, 0, 0, &[0; 3])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "WINDOW_UPDATE with an increment of 0",
            vec![frame(WINDOW_UPDATE, 0, 0, &[0; 4])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "connection window above 2^31-1",
            vec![frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0xff, 0xff, 0xff])],
            Reason::FLOW_CONTROL_ERROR,
        ),
        (
            "WINDOW_UPDATE on an idle stream",
            vec![frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 1])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "a short RST_STREAM",
            vec![get(1, "/hang"), frame(RST_STREAM, 0, 1, &[0; 3])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "RST_STREAM on an idle stream",
            vec![frame(RST_STREAM, 0, 1, &[0; 4])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "a short PRIORITY",
            vec![frame(PRIORITY, 0, 1, &[0; 4])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "PRIORITY on stream 0",
            vec![frame(PRIORITY, 0, 0, &[0; 5])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "PUSH_PROMISE from a client",
            vec![frame(PUSH_PROMISE, END_HEADERS, 1, &[0; 4])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "a short GOAWAY",
            vec![frame(GOAWAY, 0, 0, &[0; 7])],
            Reason::FRAME_SIZE_ERROR,
        ),
        (
            "GOAWAY on a non-zero stream",
            vec![frame(GOAWAY, 0, 1, &[0; 8])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "CONTINUATION without HEADERS",
            vec![frame(CONTINUATION, END_HEADERS, 1, &[])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "PING inside a header block",
            vec![interrupted(), frame(PING, 0, 0, &[0; 8])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "CONTINUATION on another stream",
            vec![interrupted(), frame(CONTINUATION, END_HEADERS, 3, &[])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "CONTINUATION flood",
            [
                vec![interrupted()],
                vec![frame(CONTINUATION, 0, 1, &[]); 40],
            ]
            .concat(),
            Reason::ENHANCE_YOUR_CALM,
        ),
        (
            "invalid HPACK index",
            vec![frame(HEADERS, 5, 1, &[0xff])],
            Reason::COMPRESSION_ERROR,
        ),
        (
            "too much padding",
            vec![frame(HEADERS, 5 | PADDED, 1, &[9, 0x82])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "decreasing stream ID",
            vec![get(5, "/"), get(3, "/")],
            Reason::STREAM_CLOSED,
        ),
    ];
    run(async {
        for (name, frames, reason) in cases {
            let mut client = Client::new(server_config(options())).await;
            client.send(&frames).await;
            let received_frame = client.wait_for(GOAWAY).await;
            assert_eq!(Reason(received_frame.u32_at(4)), reason, "{name}");
            drop(client.stream);
            let ended = client.task.await.expect("task");
            assert!(
                matches!(ended, Err(ConnectionError::Protocol(with, _)) if with == reason),
                "{name}: {ended:?}"
            );
        }
        for (name, bytes) in [
            (
                "HTTP/1.1 request instead of the preface",
                b"GET / HTTP/1.1\r\nhost: a\r\n\r\n".to_vec(),
            ),
            (
                "preface without SETTINGS",
                [PREFACE, &frame(PING, 0, 0, &[0; 8])].concat(),
            ),
        ] {
            let (stream, task) = spawn_server(server_config(options()));
            let mut client = Client {
                stream,
                task,
                decoder: Decoder::new(4096),
            };
            client.send(&[bytes]).await;
            let received_frame = client.wait_for(GOAWAY).await;
            assert_eq!(
                Reason(received_frame.u32_at(4)),
                Reason::PROTOCOL_ERROR,
                "{name}"
            );
        }
    });
}

#[test]
fn stream_errors_reset_only_the_stream() {
    let cases: Vec<(&str, Vec<Vec<u8>>, Reason)> = vec![
        (
            "body shorter than Content-Length",
            vec![
                post(1, "/", &[("content-length", "3")]),
                frame(DATA, END_STREAM, 1, b"ab"),
            ],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "body longer than Content-Length",
            vec![
                post(1, "/", &[("content-length", "1")]),
                frame(DATA, 0, 1, b"ab"),
            ],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "Content-Length with END_STREAM on HEADERS",
            vec![frame(
                HEADERS,
                5,
                1,
                &head("POST", "/", &[("content-length", "1")]),
            )],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "conflicting Content-Length headers",
            vec![post(
                1,
                "/",
                &[("content-length", "1"), ("content-length", "2")],
            )],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "WINDOW_UPDATE with an increment of 0",
            vec![get(1, "/hang"), frame(WINDOW_UPDATE, 0, 1, &[0; 4])],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "stream window above 2^31-1",
            vec![
                get(1, "/hang"),
                frame(WINDOW_UPDATE, 0, 1, &[0x7f, 0xff, 0xff, 0xff]),
            ],
            Reason::FLOW_CONTROL_ERROR,
        ),
        (
            "trailers without END_STREAM",
            vec![
                post(1, "/", &[]),
                frame(HEADERS, END_HEADERS, 1, &fields(&[("a", "b")])),
            ],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "a pseudo-header in trailers",
            vec![
                post(1, "/", &[]),
                frame(HEADERS, 5, 1, &fields(&[(":path", "/")])),
            ],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "DATA after END_STREAM",
            vec![get(1, "/hang"), frame(DATA, 0, 1, b"x")],
            Reason::STREAM_CLOSED,
        ),
        (
            "HEADERS after END_STREAM",
            vec![
                get(1, "/hang"),
                frame(HEADERS, 5, 1, &fields(&[("a", "b")])),
            ],
            Reason::STREAM_CLOSED,
        ),
        (
            "CONNECT with a path",
            vec![frame(HEADERS, 5, 1, &head("CONNECT", "/", &[]))],
            Reason::PROTOCOL_ERROR,
        ),
        (
            ":protocol without extended CONNECT enabled",
            vec![frame(
                HEADERS,
                5,
                1,
                &fields(&[
                    (":method", "CONNECT"),
                    (":scheme", "http"),
                    (":path", "/"),
                    (":authority", "a"),
                    (":protocol", "websocket"),
                ]),
            )],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "TE other than trailers",
            vec![frame(HEADERS, 5, 1, &head("GET", "/", &[("te", "gzip")]))],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "white space around a value",
            vec![frame(HEADERS, 5, 1, &head("GET", "/", &[("a", " b")]))],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "CRLF in a value",
            vec![frame(
                HEADERS,
                5,
                1,
                &head("GET", "/", &[("a", "b\r\nc: d")]),
            )],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "userinfo in :authority",
            vec![frame(
                HEADERS,
                5,
                1,
                &fields(&[
                    (":method", "GET"),
                    (":scheme", "http"),
                    (":path", "/"),
                    (":authority", "me@a"),
                ]),
            )],
            Reason::PROTOCOL_ERROR,
        ),
        (
            "a relative path",
            vec![frame(HEADERS, 5, 1, &head("GET", "x", &[]))],
            Reason::PROTOCOL_ERROR,
        ),
    ];
    run(async {
        for (name, frames, reason) in cases {
            let mut client = Client::new(server_config(options())).await;
            client.send(&frames).await;
            let received_frame = client.wait_for(RST_STREAM).await;
            assert_eq!(
                (received_frame.stream, Reason(received_frame.u32_at(0))),
                (1, reason),
                "{name}"
            );
            client.send(&[get(3, "/next")]).await;
            let (status, body) = client.response(3).await;
            assert_eq!(
                (status.as_u16(), &*body),
                (200, &b"GET shop /next 0 0"[..]),
                "{name}"
            );
        }
    });
}

#[test]
fn handles_pings_settings_padding_and_unknown_frames() {
    run(async {
        let mut client = Client::new(server_config(options())).await;
        client
            .send(&[
                frame(PING, 0, 0, b"whatever"),
                frame(0x42, 0xff, 7, b"an extension"),
            ])
            .await;
        let settings = client.wait_for(SETTINGS).await;
        assert_eq!(settings.flags, 0);
        assert_eq!(client.wait_for(SETTINGS).await.flags, 1);
        let response = client.wait_for(PING).await;
        assert_eq!((response.flags, &*response.payload), (1, &b"whatever"[..]));
        let mut padded = vec![3];
        padded.extend_from_slice(b"body\0\0\0");
        client
            .send(&[
                post(1, "/x", &[("cookie", "a=1"), ("cookie", "b=2")]),
                frame(DATA, PADDED, 1, &padded),
                frame(HEADERS, 5, 1, &fields(&[("t", "v")])),
                frame(
                    HEADERS,
                    5,
                    3,
                    &head("GET", "/headers", &[("cookie", "a=1"), ("cookie", "b=2")]),
                ),
            ])
            .await;
        let (status, body) = client.response(1).await;
        assert_eq!((status.as_u16(), &*body), (200, &b"POST shop /x 4 1"[..]));
        // The server must accept a header block that is split over one HEADERS frame and two CONTINUATION frames.
        let block = head("GET", "/in/pieces", &[]);
        client
            .send(&[
                frame(HEADERS, END_STREAM, 5, &block[..5]),
                frame(CONTINUATION, 0, 5, &block[5..9]),
                frame(CONTINUATION, END_HEADERS, 5, &block[9..]),
            ])
            .await;
        assert_eq!(client.response(5).await.1, b"GET shop /in/pieces 0 0");
        drop(client.stream);
        assert_eq!(client.task.await.expect("task"), Ok(Ended::Closed));
    });
}

#[test]
fn joins_cookies_and_handles_oversized_headers() {
    run(async {
        let (stream, _task) = spawn_server(server_config(options()));
        let (mut sender, connection) = h2::client::handshake(stream).await.expect("handshake");
        tokio::task::spawn_local(connection);
        let request = http::Request::get("http://shop/headers")
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .body(())
            .expect("request");
        let (response, _) = sender.send_request(request, true).expect("sent");
        assert_eq!(
            response.await.expect("response").headers()["cookie"],
            "a=1; b=2"
        );
        let large = http::Request::get("http://shop/")
            .header("x", "y".repeat(61 * 1024))
            .body(())
            .expect("request");
        let (response, _) = sender.send_request(large, true).expect("sent");
        assert_eq!(response.await.expect("response").status(), 431);
        let mut many = http::Request::get("http://shop/")
            .body(())
            .expect("request");
        for number in 0..101 {
            let name = HeaderName::try_from(format!("x-{number}")).expect("name");
            many.headers_mut()
                .insert(name, HeaderValue::from_static("y"));
        }
        let (response, _) = sender.send_request(many, true).expect("sent");
        assert_eq!(response.await.expect("response").status(), 431);
        let request = http::Request::get("http://shop/")
            .body(())
            .expect("request");
        let (response, _) = sender.send_request(request, true).expect("sent");
        assert_eq!(response.await.expect("response").status(), 200);
    });
}

#[test]
fn server_respects_client_windows() {
    run(async {
        let mut client = Client::new(server_config(options())).await;
        client.send(&[setting(4, 10)]).await;
        client
            .send(&[
                post(1, "/echo", &[]),
                frame(DATA, END_STREAM, 1, &[7; 1000]),
            ])
            .await;
        let first = client.wait_for(DATA).await;
        assert_eq!((first.payload.len(), first.flags), (10, 0));
        // Set SETTINGS_INITIAL_WINDOW_SIZE to 0. The server has already sent 10 bytes, so the stream's window becomes
        // negative. A WINDOW_UPDATE of 5 bytes is then not enough to allow more data.
        client
            .send(&[setting(4, 0), frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 5])])
            .await;
        client.send(&[frame(PING, 0, 0, b"all done")]).await;
        client.wait_for(PING).await;
        client
            .send(&[frame(WINDOW_UPDATE, 0, 1, &[0, 0, 0, 7])])
            .await;
        assert_eq!(client.wait_for(DATA).await.payload.len(), 2);
        client.send(&[setting(4, 5000)]).await;
        let rest = client.wait_for(DATA).await;
        assert_eq!((rest.payload.len(), rest.flags), (988, END_STREAM));
        // The connection window of 65,535 bytes limits the response even if the stream window is larger.
        let mut client = Client::new(server_config(options())).await;
        client.send(&[setting(4, 1 << 20)]).await;
        client.send(&[post(1, "/echo", &[])]).await;
        for _ in 0..5 {
            client.send(&[frame(DATA, 0, 1, &[7; 16_384])]).await;
        }
        client.send(&[frame(DATA, END_STREAM, 1, &[])]).await;
        let mut received = 0;
        while received < 65_535 {
            received += client.wait_for(DATA).await.payload.len();
        }
        assert_eq!(received, 65_535);
        client.send(&[frame(PING, 0, 0, b"all done")]).await;
        client.wait_for(PING).await;
        client
            .send(&[frame(WINDOW_UPDATE, 0, 0, &[0, 1, 0, 0])])
            .await;
        while received < 5 * 16_384 {
            received += client.wait_for(DATA).await.payload.len();
        }
    });
}

#[test]
fn client_exceeding_stream_window_is_reset() {
    run(async {
        let mut small = options();
        small.stream_window = 20_000;
        let mut client = Client::new(server_config(small)).await;
        // Until the client acknowledges the server's SETTINGS, the client may send as much data as the protocol's
        // default window allows.
        client.send(&[post(1, "/hang", &[])]).await;
        for _ in 0..3 {
            client.send(&[frame(DATA, 0, 1, &[0; 16_384])]).await;
        }
        client.send(&[frame(PING, 0, 0, b"all done")]).await;
        client.wait_for(PING).await;
        client
            .send(&[frame(SETTINGS, 1, 0, &[]), post(3, "/hang", &[])])
            .await;
        client
            .send(&[
                frame(DATA, 0, 3, &[0; 16_384]),
                frame(DATA, 0, 3, &[0; 16_384]),
            ])
            .await;
        let received_frame = client.wait_for(RST_STREAM).await;
        assert_eq!(
            (received_frame.stream, Reason(received_frame.u32_at(0))),
            (3, Reason::FLOW_CONTROL_ERROR)
        );
        // The server accepts more unread data than the connection window, as long as the data fits in the stream
        // window.
        let mut wide = options();
        wide.stream_window = 1 << 20;
        let mut client = Client::new(server_config(wide)).await;
        client
            .send(&[frame(SETTINGS, 1, 0, &[]), post(1, "/hang", &[])])
            .await;
        for _ in 0..64 {
            client.send(&[frame(DATA, 0, 1, &[0; 16_384])]).await;
        }
        client.send(&[get(3, "/")]).await;
        while let Some(frame) = client.next().await.filter(|frame| frame.stream != 3) {
            assert!(![RST_STREAM, GOAWAY].contains(&frame.kind), "{frame:?}");
        }
        client.send(&[frame(DATA, 0, 1, &[0])]).await;
        let received_frame = client.wait_for(RST_STREAM).await;
        assert_eq!(
            (received_frame.stream, Reason(received_frame.u32_at(0))),
            (1, Reason::FLOW_CONTROL_ERROR)
        );
    });
}

#[test]
fn streams_over_limit_are_refused_until_one_closes() {
    run(async {
        let mut client = Client::new(server_config(options())).await;
        for number in 0..11 {
            client.send(&[get(number * 2 + 1, "/hang")]).await;
        }
        let received_frame = client.wait_for(RST_STREAM).await;
        assert_eq!(
            (received_frame.stream, Reason(received_frame.u32_at(0))),
            (21, Reason::REFUSED_STREAM)
        );
        client
            .send(&[frame(RST_STREAM, 0, 1, &[0, 0, 0, 8]), get(23, "/")])
            .await;
        assert_eq!(client.response(23).await.0.as_u16(), 200);
    });
}

#[test]
fn reset_and_ping_floods_are_bounded() {
    run(async {
        let mut client = Client::new(server_config(options())).await;
        for number in 0..300 {
            let stream = number * 2 + 1;
            client
                .send(&[
                    get(stream, "/hang"),
                    frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]),
                ])
                .await;
        }
        let received_frame = client.wait_for(GOAWAY).await;
        assert_eq!(Reason(received_frame.u32_at(4)), Reason::ENHANCE_YOUR_CALM);
        // The client floods the server with PINGs and does not read the acknowledgements. The server pauses reading,
        // which bounds its memory use, and resumes once the client reads.
        let mut client = Client::new(server_config(options())).await;
        let pings = frame(PING, 0, 0, b"a flood.").repeat(10_000);
        let (mut read, mut write) = tokio::io::split(client.stream);
        let writing = tokio::task::spawn_local(async move {
            for _ in 0..20 {
                write.write_all(&pings).await.expect("write");
            }
            write
        });
        let mut left = 20 * 10_000 * 17_usize;
        let mut buffer = vec![0; 64 * 1024];
        while left > 0 {
            left = left.saturating_sub(read.read(&mut buffer).await.expect("read"));
        }
        drop(writing.await.expect("task"));
        drop(read);
        client.stream = tokio::io::duplex(1).0;
        assert_eq!(client.task.await.expect("task"), Ok(Ended::Closed));
    });
}

#[test]
fn drain_sends_goaway_and_finishes_streams() {
    run(async {
        let config = server_config(options());
        let drain = config.drain.clone();
        let mut client = Client::new(config).await;
        client.send(&[post(1, "/late", &[])]).await;
        client.wait_for(SETTINGS).await;
        drain.start();
        let first = client.wait_for(GOAWAY).await;
        assert_eq!(
            (first.u32_at(0), Reason(first.u32_at(4))),
            (i32::MAX.unsigned_abs(), Reason::NO_ERROR)
        );
        let ping = client.wait_for(PING).await;
        // Open a new stream after the server's first GOAWAY, as a client would that has not seen that GOAWAY yet. The
        // server must still accept this stream, so its final GOAWAY names stream 3.
        client
            .send(&[get(3, "/crossing"), frame(PING, 1, 0, &ping.payload)])
            .await;
        assert_eq!(client.wait_for(GOAWAY).await.u32_at(0), 3);
        client
            .send(&[get(5, "/too/late"), frame(DATA, END_STREAM, 1, b"x")])
            .await;
        client.response(1).await;
        drop(client.stream);
        assert_eq!(client.task.await.expect("task"), Ok(Ended::Closed));
    });
}

#[test]
fn idle_and_keepalive_timeouts_close_connection() {
    run(async {
        let mut timed = server_config(options());
        timed.idle_timeout = Some(Duration::from_millis(20));
        let mut client = Client::new(timed).await;
        assert_eq!(
            Reason(client.wait_for(GOAWAY).await.u32_at(4)),
            Reason::NO_ERROR
        );
        drop(client.stream);
        assert_eq!(client.task.await.expect("task"), Ok(Ended::TimedOut));
        let mut pinged = server_config(options());
        pinged.keepalive_interval = Some(Duration::from_millis(10));
        pinged.keepalive_timeout = Duration::from_secs(1);
        let mut client = Client::new(pinged).await;
        for _ in 0..3 {
            let ping = client.wait_for(PING).await;
            client.send(&[frame(PING, 1, 0, &ping.payload)]).await;
        }
        assert_eq!(
            client.task.await.expect("task"),
            Err(ConnectionError::PingTimeout)
        );
    });
}
