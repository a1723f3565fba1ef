//! Tests that a client or upstream that stops reading does not block other requests on the same connection or in the
//! same connection pool.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use trireme_http_codec::h2::STREAM_WINDOW_BYTES;
use trireme_proxy_core::config::{Cluster, HttpProtocol, RouteAction};

use super::support::{
    Client, Proxy, Upstream, cluster, forward, get, manager, route, run, stat, upstream,
    with_manager,
};

/// Number of HTTP/2 streams whose data the tests leave unread. It is large enough that their stream windows add up to
/// more than the connection window.
const STALLED_STREAMS: usize = 12;
/// Size of a test body. It exceeds HTTP/2's initial window, so a transfer needs window updates.
const BODY_BYTES: usize = 100_000;

/// Sends as much as the peer's windows allow, until the stream is reset.
async fn flood(mut stream: h2::SendStream<Bytes>) {
    let chunk = Bytes::from(vec![b'x'; 16 * 1024]);
    loop {
        stream.reserve_capacity(chunk.len());
        while stream.capacity() == 0 {
            let Some(Ok(_)) = poll_fn(|context| stream.poll_capacity(context)).await else {
                return;
            };
        }
        let length = stream.capacity().min(chunk.len());
        if stream.send_data(chunk.slice(..length), false).is_err() {
            return;
        }
    }
}

/// Reads a body to its end and returns its length.
async fn drain(mut body: h2::RecvStream) -> Result<usize, h2::Error> {
    let mut length = 0;
    while let Some(data) = body.data().await {
        let bytes = data?.len();
        body.flow_control().release_capacity(bytes)?;
        length += bytes;
    }
    Ok(length)
}

async fn respond(
    request: http::Request<h2::RecvStream>,
    mut respond: h2::server::SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let mut response = http::Response::new(());
    match request.uri().path() {
        "/endless" => flood(respond.send_response(response, false)?).await,
        "/unread" => std::future::pending().await,
        _ => {
            drain(request.into_body()).await?;
            let headers = response.headers_mut();
            headers.insert("content-length", BODY_BYTES.into());
            let mut stream = respond.send_response(response, false)?;
            stream.send_data(Bytes::from(vec![b'x'; BODY_BYTES]), true)?;
        }
    }
    Ok(())
}

/// Starts an HTTP/2 upstream that allows `max_streams` streams per connection. For `/endless`, it sends a response body
/// that never ends. For `/unread`, it neither reads the request body nor responds. For other paths, it reads the
/// request and returns a body of [`BODY_BYTES`] bytes.
async fn backend(max_streams: u32) -> (Upstream, Cluster) {
    backend_with_window(max_streams, 1 << 30).await
}

async fn backend_with_window(max_streams: u32, connection_window: u32) -> (Upstream, Cluster) {
    let backend = upstream(move |stream, _| async move {
        stream.set_nodelay(true).expect("set a socket option");
        let handshake = h2::server::Builder::new()
            .max_concurrent_streams(max_streams)
            .initial_connection_window_size(connection_window)
            .handshake(stream);
        let mut connection = handshake.await.expect("handshake");
        while let Some(Ok((request, response))) = connection.accept().await {
            tokio::task::spawn_local(respond(request, response));
        }
    })
    .await;
    let cluster = http2_cluster(backend.address);
    (backend, cluster)
}

fn http2_cluster(address: SocketAddr) -> Cluster {
    let mut cluster = cluster("back", &[address]);
    cluster.http.protocol = HttpProtocol::Http2;
    cluster
}

/// Starts a proxy without a route timeout, which is the default in a mesh.
async fn proxy_to(cluster: Cluster) -> Proxy {
    proxy_with_timeouts(cluster, Duration::ZERO, Duration::ZERO).await
}

async fn proxy_with_timeouts(cluster: Cluster, timeout: Duration, idle: Duration) -> Proxy {
    let mut forward = forward("back");
    (forward.timeout, forward.idle_timeout) = (Some(timeout), Some(idle));
    let routes = vec![route("/", RouteAction::Forward(Box::new(forward)))];
    with_manager(manager(routes), vec![cluster]).await
}

/// Requests `/endless` over HTTP/1.1 and stops reading after the status line.
async fn stalled_download(proxy: &Proxy) -> Client {
    let mut client = Client::connect(proxy.address).await;
    let socket = socket2::SockRef::from(&client.stream);
    socket
        .set_recv_buffer_size(4096)
        .expect("set a socket option");
    client
        .send("GET /endless HTTP/1.1\r\nhost: a\r\n\r\n")
        .await;
    let mut status = [0; 12];
    client.stream.read_exact(&mut status).await.expect("read");
    assert_eq!(&status, b"HTTP/1.1 200");
    client
}

async fn wait_for_stat(proxy: &Proxy, name: &str, value: u64) {
    while stat(proxy, name) != value {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

struct Http2Client(h2::client::SendRequest<Bytes>);

impl Http2Client {
    async fn connect(proxy: &Proxy, stream_window: u32) -> Self {
        let stream = TcpStream::connect(proxy.address).await.expect("connect");
        stream.set_nodelay(true).expect("set a socket option");
        let handshake = h2::client::Builder::new()
            .initial_window_size(stream_window)
            .handshake(stream);
        let (sender, connection) = handshake.await.expect("handshake");
        tokio::task::spawn_local(connection);
        Self(sender)
    }

    async fn post(&self, path: &str) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
        let request = http::Request::post(format!("http://a{path}")).body(());
        let mut sender = self.0.clone().ready().await.expect("open");
        let sent = sender.send_request(request.expect("request"), false);
        sent.expect("sent")
    }

    /// Sends a request with a body of `bytes` bytes, and returns the response body without reading it.
    async fn request(&self, path: &str, bytes: usize) -> h2::RecvStream {
        let (response, mut stream) = self.post(path).await;
        let body = Bytes::from(vec![0; bytes]);
        stream.send_data(body, true).expect("data");
        let response = response.await.expect("response");
        assert_eq!(response.status(), 200);
        response.into_body()
    }
}

async fn assert_served(proxy: &Proxy) {
    let response = get(proxy.address, "/").await;
    assert_eq!((response.status, response.body.len()), (200, BODY_BYTES));
}

#[test]
fn clients_that_grant_no_window_do_not_block_a_chain_of_proxies() {
    run(async {
        let (backend, cluster) = backend(100).await;
        let inbound = proxy_to(cluster).await;
        let outbound = proxy_to(http2_cluster(inbound.address)).await;
        let client = Http2Client::connect(&outbound, 0).await;
        let mut stalled = Vec::new();
        for _ in 0..STALLED_STREAMS {
            stalled.push(client.request("/endless", 0).await);
            assert_served(&outbound).await;
        }
        assert_eq!(backend.connections.get(), 1);
    });
}

#[test]
fn uploads_that_an_upstream_does_not_read_do_not_block_a_chain_of_proxies() {
    run(async {
        let (backend, cluster) = backend(100).await;
        let inbound = proxy_to(cluster).await;
        let outbound = proxy_to(http2_cluster(inbound.address)).await;
        let client = Http2Client::connect(&outbound, 65_535).await;
        let mut stalled = Vec::new();
        for _ in 0..STALLED_STREAMS {
            let (response, stream) = client.post("/unread").await;
            tokio::task::spawn_local(flood(stream));
            stalled.push(response);
            let body = client.request("/", 2 * STREAM_WINDOW_BYTES as usize).await;
            assert_eq!(drain(body).await.expect("body"), BODY_BYTES);
        }
        assert_eq!(backend.connections.get(), 1);
    });
}

#[test]
fn timeouts_release_the_upstream_streams_of_stalled_clients() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    for (timeout, idle) in [(TIMEOUT, Duration::ZERO), (Duration::ZERO, TIMEOUT)] {
        run(async {
            let proxy = proxy_with_timeouts(backend(100).await.1, timeout, idle).await;
            let _http1 = stalled_download(&proxy).await;
            let client = Http2Client::connect(&proxy, 0).await;
            let http2 = client.request("/endless", 0).await;
            assert!(
                drain(http2)
                    .await
                    .expect_err("the stream should be reset")
                    .is_reset()
            );
            wait_for_stat(&proxy, "cluster.back.upstream_rq_active", 0).await;
        });
    }
}

#[test]
fn route_timeout_does_not_apply_after_upstream_finishes() {
    run(async {
        let timeout = Duration::from_secs(2);
        let proxy = proxy_with_timeouts(backend(100).await.1, timeout, Duration::ZERO).await;
        let slow = Http2Client::connect(&proxy, 1000).await;
        let finished = slow.request("/", 0).await;
        // Use a second request to wait for the timeout of the first request. The second request starts later, so once
        // it has timed out and been reset, the first request's timeout must have expired too.
        let stalled = Http2Client::connect(&proxy, 0).await;
        assert!(drain(stalled.request("/endless", 0).await).await.is_err());
        assert_eq!(drain(finished).await.expect("body"), BODY_BYTES);
    });
}

#[test]
fn burst_is_served_while_stalled_streams_fill_upstream_stream_limit() {
    run(async {
        let (_backend, cluster) = backend(2).await;
        let proxy = proxy_to(cluster).await;
        let _stalled = [
            stalled_download(&proxy).await,
            stalled_download(&proxy).await,
        ];
        // Send all seven requests on one client connection, so that they reach the proxy's connection pool together.
        // They then arrive before a new upstream connection has learned its stream limit from the upstream's SETTINGS.
        let client = Http2Client::connect(&proxy, 0).await;
        let _burst = join_all((0..7).map(|_| client.request("/endless", 0))).await;
        assert_served(&proxy).await;
    });
}

#[test]
fn a_pending_request_gets_the_stream_that_another_request_frees() {
    run(async {
        let (backend, mut cluster) = backend(2).await;
        cluster.thresholds.default.max_connections = 1;
        let proxy = proxy_to(cluster).await;
        let _stalled = stalled_download(&proxy).await;
        let disconnecting = stalled_download(&proxy).await;
        tokio::join!(assert_served(&proxy), async {
            wait_for_stat(&proxy, "cluster.back.upstream_rq_pending_active", 1).await;
            drop(disconnecting);
        });
        assert_eq!(backend.connections.get(), 1);
    });
}

#[test]
fn pending_requests_do_not_wait_for_a_connection_that_has_reached_its_request_limit() {
    run(async {
        let (backend, mut cluster) = backend(100).await;
        cluster.http.max_requests_per_connection = Some(1);
        let proxy = proxy_to(cluster).await;
        let client = Http2Client::connect(&proxy, 0).await;
        let _stalled = join_all((0..3).map(|_| client.request("/endless", 0))).await;
        assert_eq!(backend.connections.get(), 3);
    });
}

#[test]
fn a_connection_whose_upstream_withholds_its_window_is_avoided_if_limits_allow() {
    for max_connections in [1, 2] {
        run(async {
            // A single upload that the upstream does not read uses up the upstream's whole connection window.
            let (backend, mut cluster) = backend_with_window(100, 65_535).await;
            cluster.thresholds.default.max_connections = max_connections;
            let proxy = proxy_to(cluster).await;
            let client = Http2Client::connect(&proxy, 65_535).await;
            let (_response, stream) = client.post("/unread").await;
            tokio::task::spawn_local(flood(stream));
            wait_for_stat(&proxy, "cluster.back.upstream_rq_active", 1).await;
            // Send requests without a body until the pool notices that its connection is stalled and tries to open
            // another one. These requests must succeed both before and after that attempt.
            let overflowed = || stat(&proxy, "cluster.back.upstream_cx_overflow") > 0;
            while backend.connections.get() == 1 && !overflowed() {
                assert_served(&proxy).await;
            }
            assert_served(&proxy).await;
            assert_eq!(backend.connections.get(), max_connections);
            if max_connections > 1 {
                let body = client.request("/", BODY_BYTES).await;
                assert_eq!(drain(body).await.expect("body"), BODY_BYTES);
            }
        });
    }
}
