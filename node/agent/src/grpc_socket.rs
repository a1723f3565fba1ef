//! Serves gRPC on a Unix socket that only root can use.
//!
//! Go clients can send the socket path as `:authority`, which hyper rejects. This module therefore uses the HTTP/2 server
//! of `trireme-http-codec`. Its connections cannot move between threads, so each one runs on a blocking thread.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use http_body_util::{BodyExt, Limited};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use trireme_http_codec::h1::{BodyError, Transport};
use trireme_http_codec::{Body, Drain, Response, h2};
use trireme_sync::lock;

/// Delay after `accept` fails, for example when file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Limit on concurrent connections, each of which occupies a thread. A node has only a few clients.
const MAX_CONNECTIONS: usize = 64;
/// Size limit of a request body, which contains at most a command line.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Limit on concurrent calls per connection. This is the lowest value that RFC 9113 recommends.
const MAX_STREAMS: u32 = 100;
/// Limits for a request's headers, of which gRPC sends only a few short ones.
const HEADER_LIMITS: h2::Limits = h2::Limits {
    bytes: 16 * 1024,
    headers: 100,
    checks_authority: false,
};

/// Answers one call. It runs on the connection's own thread, so it may read files.
pub(crate) type Handler = Arc<
    dyn Fn(http::Request<Bytes>) -> LocalBoxFuture<'static, Result<Response, Status>> + Send + Sync,
>;

pub(crate) struct GrpcSocket {
    pub directory: PathBuf,
    name: &'static str,
    /// Stops the current listener.
    listener: Mutex<Option<CancellationToken>>,
}

impl GrpcSocket {
    pub fn new(directory: PathBuf, name: &'static str) -> GrpcSocket {
        GrpcSocket {
            directory,
            name,
            listener: Mutex::default(),
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(self.name)
    }

    /// Serves calls until `shutdown`.
    pub async fn serve(&self, handler: Handler, shutdown: CancellationToken) {
        while !shutdown.is_cancelled() {
            let listener = match self.listen() {
                Ok(listener) => listener,
                Err(error) => {
                    tracing::error!(path = %self.path().display(), %error, "failed to listen on a socket");
                    return;
                }
            };
            let stop = shutdown.child_token();
            *lock(&self.listener) = Some(stop.clone());
            accept_connections(&handler, listener, MAX_CONNECTIONS, stop).await;
        }
    }

    /// Creates the socket again if it has been deleted, and then returns true.
    pub fn restore(&self) -> bool {
        let listener = lock(&self.listener).take_if(|_| !self.path().exists());
        listener.inspect(CancellationToken::cancel).is_some()
    }

    fn listen(&self) -> io::Result<UnixListener> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o750)
            .create(&self.directory)?;
        let _ = fs::remove_file(self.path());

        // The real path can exceed the 108 bytes of a socket address.
        let directory = File::open(&self.directory)?;
        let listener = UnixListener::bind(format!(
            "/proc/self/fd/{}/{}",
            directory.as_raw_fd(),
            self.name
        ))?;
        fs::set_permissions(self.path(), Permissions::from_mode(0o600))?;
        Ok(listener)
    }
}

/// Serves the connections of `listener` until `stop`.
pub(crate) async fn accept_connections(
    handler: &Handler,
    listener: UnixListener,
    max_connections: usize,
    stop: CancellationToken,
) {
    // Blocking threads cannot be aborted, so they must be told to stop if this task is.
    let _stop_on_abort = stop.clone().drop_guard();
    let connections = TaskTracker::new();
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a local gRPC connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if connections.len() >= max_connections {
            tracing::warn!(
                limit = max_connections,
                "too many local gRPC connections; rejecting a new connection"
            );
            continue;
        }

        let handler = handler.clone();
        let stop = stop.clone();
        connections.spawn_blocking(move || {
            let connection = stop.run_until_cancelled(serve_connection(handler, stream));
            Handle::current().block_on(connection);
        });
    }
    connections.close();
    connections.wait().await;
}

async fn serve_connection(handler: Handler, stream: UnixStream) {
    let config = h2::server::ServerConfig {
        options: h2::Options {
            max_streams: MAX_STREAMS,
            stream_window: h2::STREAM_WINDOW_BYTES,
            connection_window: h2::CONNECTION_WINDOW_BYTES,
            connect_protocol: false,
            limits: HEADER_LIMITS,
        },
        idle_timeout: None,
        keepalive_interval: None,
        keepalive_timeout: h2::KEEPALIVE_TIMEOUT,
        drain: Drain::new(),
        resetting: Default::default(),
    };
    let stream: trireme_http_codec::Stream = Box::new(stream);
    let transport = Transport::new(stream, Default::default());
    let respond = |head, body, _| respond(handler.clone(), head, body);
    if let Err(error) = h2::server::serve(transport, config, respond).await {
        tracing::debug!(%error, "a local gRPC connection failed");
    }
}

async fn respond(handler: Handler, head: h2::Request, body: Body) -> Response {
    let message = match Limited::new(body, MAX_REQUEST_BYTES).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) => {
            let status = Status::resource_exhausted(format!("failed to read the request: {error}"));
            return convert_response(status.into_http());
        }
    };
    let mut request = http::Request::new(message);
    *request.method_mut() = head.method;
    *request.uri_mut() = head.path.into();
    *request.headers_mut() = head.headers.into();

    handler(request)
        .await
        .unwrap_or_else(|status| convert_response(status.into_http()))
}

/// Converts the response of a tonic service.
pub(crate) fn convert_response(response: http::Response<tonic::body::Body>) -> Response {
    let (head, body) = response.into_parts();
    // A gRPC error is a single header block, which must end the stream.
    let body = match head.headers.contains_key("grpc-status") {
        true => Body::Empty,
        false => Body::Boxed(Box::pin(body.map_err(|_| BodyError::Cancelled))),
    };
    Response {
        status: head.status,
        headers: (&head.headers).into(),
        body,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use http_body_util::Full;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const SOCKET_PATH: &str = "/var/lib/kubelet/device-plugins/kubelet.sock";

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;

    const END_STREAM: u8 = 0x1;
    const END_HEADERS: u8 = 0x4;

    /// An HTTP/2 frame. The tests encode frames themselves, because HTTP clients in Rust cannot send an invalid authority.
    struct Frame {
        kind: u8,
        flags: u8,
        stream: u32,
        payload: Vec<u8>,
    }

    fn encode(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        bytes.extend([kind, flags]);
        bytes.extend(stream.to_be_bytes());
        bytes.extend(payload);
        bytes
    }

    async fn read_frame(client: &mut UnixStream) -> Frame {
        // The length has 24 bits, and the type the next 8.
        let length_and_kind = client.read_u32().await.unwrap();
        let mut frame = Frame {
            kind: length_and_kind as u8,
            flags: client.read_u8().await.unwrap(),
            stream: client.read_u32().await.unwrap(),
            payload: vec![0; (length_and_kind >> 8) as usize],
        };
        client.read_exact(&mut frame.payload).await.unwrap();
        frame
    }

    /// Returns the request's body, or fails if that is empty.
    fn echo(request: http::Request<Bytes>) -> LocalBoxFuture<'static, Result<Response, Status>> {
        if request.body().is_empty() {
            return std::future::ready(Err(Status::unknown("no message"))).boxed_local();
        }
        let body = tonic::body::Body::new(Full::new(request.into_body()));
        std::future::ready(Ok(convert_response(http::Response::new(body)))).boxed_local()
    }

    /// Makes a call as a Go client does, with the socket path as `:authority`, and returns the frames of the response.
    async fn call(mut client: UnixStream, body: &[u8]) -> Vec<Frame> {
        // HPACK for `:method: POST`, `:scheme: http`, `:path: /`, and `:authority` with a literal value.
        let mut head = vec![0x83, 0x86, 0x84, 0x41, SOCKET_PATH.len() as u8];
        head.extend(SOCKET_PATH.bytes());
        let request = [
            PREFACE.to_vec(),
            encode(SETTINGS, 0, 0, &[]),
            encode(HEADERS, END_HEADERS, 1, &head),
            encode(DATA, END_STREAM, 1, body),
        ];
        client.write_all(&request.concat()).await.unwrap();

        let mut frames = Vec::new();
        loop {
            let frame = read_frame(&mut client).await;
            assert_ne!(frame.kind, RST_STREAM, "the call was rejected");
            if frame.stream == 1 && matches!(frame.kind, HEADERS | DATA) {
                let is_last = frame.flags & END_STREAM != 0;
                frames.push(frame);
                if is_last {
                    return frames;
                }
            }
        }
    }

    async fn response_frames(body: &[u8]) -> Vec<Frame> {
        let (client, server) = UnixStream::pair().unwrap();
        tokio::select! {
            frames = call(client, body) => frames,
            () = serve_connection(Arc::new(echo), server) => panic!("the server closed the connection"),
        }
    }

    #[tokio::test]
    async fn accepts_socket_path_as_authority() {
        let frames = response_frames(b"\0\0\0\0\x03abc").await;
        assert_eq!(frames[0].kind, HEADERS);
        assert_eq!(frames[1].kind, DATA);
        assert_eq!(frames[1].payload, b"\0\0\0\0\x03abc");
    }

    #[tokio::test]
    async fn error_is_a_single_header_block() {
        let frames = response_frames(b"").await;
        assert_eq!(frames.len(), 1);
        assert_eq!(frames[0].kind, HEADERS);
    }
}
