//! HTTP/2 flow control tests. A stream whose data is not being read must buffer at most one stream window and must not
//! block other streams.

use std::future::poll_fn;

use trireme_http_codec::h2::{STREAM_WINDOW_BYTES, Sender};

use super::*;

/// Number of HTTP/2 streams whose data the tests leave unread. It is large enough that their stream windows add up to
/// many times the connection window.
const STALLED_STREAMS: usize = 40;

/// Sends exactly `bytes` bytes. Each chunk is sent only after the peer has granted enough window for it.
async fn send_within_window(stream: &mut h2::SendStream<Bytes>, mut bytes: usize) {
    while bytes > 0 {
        stream.reserve_capacity(bytes);
        while stream.capacity() == 0 {
            let granted = poll_fn(|context| stream.poll_capacity(context)).await;
            granted.expect("stream should be open").expect("capacity");
        }
        let length = stream.capacity().min(bytes);
        let chunk = Bytes::from(vec![7; length]);
        stream.send_data(chunk, false).expect("data");
        bytes -= length;
    }
}

/// Reads a body to its end and returns its length.
async fn drain(mut body: h2::RecvStream) -> usize {
    let mut length = 0;
    while let Some(data) = body.data().await {
        let bytes = data.expect("data").len();
        body.flow_control().release_capacity(bytes).expect("window");
        length += bytes;
    }
    length
}

/// Connects the proxy's HTTP/2 client to a server built with the `h2` super. Returns the client and a channel that
/// yields the server's send stream for each response, so that the test can write the response bodies.
async fn upstream() -> (
    Sender,
    tokio::sync::mpsc::UnboundedReceiver<h2::SendStream<Bytes>>,
) {
    let (proxy_io, peer_io) = tokio::io::duplex(1 << 20);
    let (sender, driver) =
        trireme_http_codec::h2::connect(Box::new(proxy_io), &Http2Options::default());
    tokio::task::spawn_local(driver);
    let mut peer = h2::server::handshake(peer_io).await.expect("handshake");
    let (accepted, responses) = tokio::sync::mpsc::unbounded_channel();
    tokio::task::spawn_local(async move {
        while let Some(Ok((_, mut respond))) = peer.accept().await {
            let stream = respond.send_response(http::Response::new(()), false);
            let _ = accepted.send(stream.expect("headers"));
        }
    });
    (sender, responses)
}

#[test]
fn unread_responses_do_not_block_an_upstream_connection() {
    const WINDOW: usize = STREAM_WINDOW_BYTES as usize;
    run(async {
        let (sender, mut responses) = upstream().await;
        let mut request = async || {
            let head = RequestHead::get("shop", "/").expect("head");
            let sending = sender.send(&head, false, None, Body::Empty);
            let received = sending.map_err(drop).expect("open").await;
            let stream = responses.recv().await.expect("request");
            (received.expect("response").body, stream)
        };
        let mut stalled = Vec::new();
        for _ in 0..STALLED_STREAMS {
            let (body, mut stream) = request().await;
            send_within_window(&mut stream, WINDOW).await;
            stream.reserve_capacity(1);
            stalled.push((body, stream));
        }
        let (body, mut stream) = request().await;
        let large = Bytes::from(vec![1; 3 << 20]);
        stream.send_data(large.clone(), true).expect("data");
        assert!(body.collect().await.expect("body").to_bytes() == large);

        // The streams that were left unread must not have been granted more flow-control window. Once they are read,
        // they must deliver all their data.
        for (body, mut stream) in stalled {
            assert_eq!(stream.capacity(), 0);
            stream.send_data(Bytes::from("end"), true).expect("data");
            let body = body.collect().await.expect("body").to_bytes();
            assert_eq!(body.len(), WINDOW + 3);
        }
    });
}

#[test]
fn unread_uploads_do_not_block_a_downstream_connection() {
    run(async {
        let mut options = options();
        options.max_streams = 100;
        let (stream, _task) = spawn_server(server_config(options));
        let (mut sender, connection) = h2::client::handshake(stream).await.expect("handshake");
        tokio::task::spawn_local(connection);
        let mut post = |path: &str| {
            let request = http::Request::post(format!("http://shop{path}")).body(());
            let sent = sender.send_request(request.expect("request"), false);
            sent.expect("sent")
        };
        let mut stalled = Vec::new();
        for _ in 0..STALLED_STREAMS {
            let (response, mut stream) = post("/hang");
            send_within_window(&mut stream, options.stream_window as usize).await;
            stream.reserve_capacity(1);
            stalled.push((response, stream));
        }
        let (response, mut stream) = post("/echo");
        stream
            .send_data(Bytes::from(vec![1; 1 << 20]), true)
            .expect("data");
        let body = response.await.expect("response").into_body();
        assert_eq!(drain(body).await, 1 << 20);
        assert!(stalled.iter().all(|(_, stream)| stream.capacity() == 0));
    });
}

/// Checks that every received DATA byte is returned to the HTTP/2 connection's flow-control window exactly once. The
/// test includes padding bytes. It also includes DATA frames on streams that are not being read, that either side has
/// reset, or that have already ended.
#[test]
fn every_data_byte_returns_to_the_connection_window_once() {
    let padded = [&[255][..], &[0; 16_383]].concat();
    let data = |stream| frame(DATA, PADDED, stream, &padded).repeat(2);
    let bytes = [
        PREFACE.to_vec(),
        frame(SETTINGS, 0, 0, &[]),
        post(1, "/", &[]),
        data(1),
        post(3, "/", &[]),
        data(3),
        frame(RST_STREAM, 0, 3, &[0, 0, 0, 8]),
        data(3),
        post(5, "/", &[("content-length", "20000")]),
        data(5),
        get(7, "/"),
        data(7),
    ]
    .concat();

    let mut options = options();
    options.connection_window = 65_535;
    let seen = test_decoder::decode_as_server([&bytes[..]], options);
    assert_eq!(seen.error, None);
    let mut rest = &seen.output[..];
    let mut returned = 0;
    while let Some((head, after)) = rest.split_first_chunk::<9>() {
        let (payload, after) = after.split_at(usize::from(head[2]));
        if head[3] == WINDOW_UPDATE && head[5..] == [0; 4] {
            returned += u32::from_be_bytes(payload.try_into().expect("4-byte payload"));
        }
        rest = after;
    }
    assert_eq!(returned, 10 * 16_384);
}

#[test]
fn bulk_transfers_do_not_starve_other_streams_of_the_connection_window() {
    for (bulk_streams, stream_window) in [(1, 65_535), (1, 1 << 30), (3, 1 << 30)] {
        run(async {
            let (stream, _task) = spawn_server(server_config(options()));
            let handshake = h2::client::Builder::new()
                .initial_window_size(stream_window)
                .handshake::<_, Bytes>(stream);
            let (mut sender, connection) = handshake.await.expect("handshake");
            tokio::task::spawn_local(connection);
            let mut get = async |path: &str| {
                let request = http::Request::get(format!("http://shop{path}")).body(());
                let sent = sender.send_request(request.expect("request"), true);
                sent.expect("sent").0.await.expect("response").into_body()
            };
            for _ in 0..bulk_streams {
                tokio::task::spawn_local(drain(get("/endless").await));
            }
            assert_eq!(
                drain(get("/small").await).await,
                "GET shop /small 0 0".len()
            );
        });
    }
}
