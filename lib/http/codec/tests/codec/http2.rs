//! Integration tests of the proxy's HTTP/2 implementation. Some tests send hand-built frames, and others use the `h2`
//! super as the peer.

mod flow_control;
mod frames;
mod peers;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::runtime::{Builder, LocalOptions};
use trireme_http_codec::h1::Transport;
use trireme_http_codec::h2::hpack::{Decoder, Encoder, Field};
use trireme_http_codec::h2::server::{self, Ended, ServerConfig};
use trireme_http_codec::h2::{ConnectionError, Limits, Options, Reason, Request, test_decoder};
use trireme_http_codec::{Body, Drain, Http2Options, RequestHead, Response};

/// Timeout of each test. It expires only if a test hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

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

fn options() -> Options {
    Options {
        max_streams: 10,
        stream_window: 100_000,
        connection_window: 150_000,
        connect_protocol: false,
        limits: Limits {
            bytes: 60 * 1024,
            headers: 100,
            checks_authority: true,
        },
    }
}

fn server_config(options: Options) -> ServerConfig {
    ServerConfig {
        options,
        idle_timeout: Some(Duration::from_secs(60)),
        keepalive_interval: None,
        keepalive_timeout: Duration::from_secs(10),
        drain: Drain::new(),
        resetting: std::rc::Rc::default(),
    }
}

async fn handle(request: Request, body: Body, _: trireme_http_codec::InterimSender) -> Response {
    match request.path.path() {
        "/echo" => Response::new(body),
        "/headers" => {
            let mut response = Response::new(Body::Empty);
            response.headers = request.headers;
            response
        }
        "/endless" => Response::new(Body::Boxed(Box::pin(http_body_util::StreamBody::new(
            futures_util::stream::repeat_with(|| {
                Ok(http_body::Frame::data(Bytes::from_static(&[0; 16_384])))
            }),
        )))),
        "/hang" => {
            let _held = body;
            std::future::pending().await
        }
        path => {
            let path = format!(
                "{} {} {path}",
                request.method,
                request.authority.to_str().unwrap_or("?")
            );
            match body.collect().await {
                Ok(body) => {
                    let trailers = body.trailers().map_or(0, HeaderMap::len);
                    let text = format!("{path} {} {trailers}", body.to_bytes().len());
                    Response::new(Body::text(text))
                }
                Err(error) => Response::new(Body::text(error.to_string())),
            }
        }
    }
}

/// Starts the proxy's HTTP/2 server on an in-memory connection. Returns the client's end of the connection and the
/// server's task.
fn spawn_server(
    config: ServerConfig,
) -> (
    DuplexStream,
    tokio::task::JoinHandle<Result<Ended, ConnectionError>>,
) {
    let (client, stream) = tokio::io::duplex(1 << 20);
    let transport = Transport::new(Box::new(stream), BytesMut::new());
    let task = tokio::task::spawn_local(server::serve(transport, config, handle));
    (client, task)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len())
        .expect("the length should fit in its field")
        .to_be_bytes();
    let mut bytes = vec![length[1], length[2], length[3], kind, flags];
    bytes.extend_from_slice(&stream.to_be_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

fn setting(name: u16, value: u32) -> Vec<u8> {
    let mut payload = name.to_be_bytes().to_vec();
    payload.extend_from_slice(&value.to_be_bytes());
    frame(SETTINGS, 0, 0, &payload)
}

/// Encodes literal header fields without indexing (RFC 7541 §6.2.2).
fn fields(list: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, value) in list {
        bytes.push(0);
        for text in [name, value] {
            assert!(
                text.len() < 127,
                "the string is too long for a one-byte length"
            );
            bytes.push(u8::try_from(text.len()).expect("the length should fit in its field"));
            bytes.extend_from_slice(text.as_bytes());
        }
    }
    bytes
}

fn head(method: &str, path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let mut list = vec![
        (":method", method),
        (":scheme", "http"),
        (":path", path),
        (":authority", "shop"),
    ];
    list.extend_from_slice(more);
    fields(&list)
}

fn get(stream: u32, path: &str) -> Vec<u8> {
    frame(
        HEADERS,
        END_STREAM | END_HEADERS,
        stream,
        &head("GET", path, &[]),
    )
}

fn post(stream: u32, path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &head("POST", path, more))
}

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A frame received from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Frame {
    fn u32_at(&self, at: usize) -> u32 {
        u32::from_be_bytes(
            self.payload[at..at + 4]
                .try_into()
                .expect("the slice should have four bytes"),
        )
    }
}

struct Client {
    stream: DuplexStream,
    task: tokio::task::JoinHandle<Result<Ended, ConnectionError>>,
    decoder: Decoder,
}

impl Client {
    /// Connects and sends the preface and an empty SETTINGS frame.
    async fn new(config: ServerConfig) -> Self {
        let (stream, task) = spawn_server(config);
        let mut client = Self {
            stream,
            task,
            decoder: Decoder::new(4096),
        };
        client
            .send(&[PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[])])
            .await;
        client
    }

    async fn send(&mut self, frames: &[Vec<u8>]) {
        // Ignore errors, because the server may already have closed the connection.
        let _ = self.stream.write_all(&frames.concat()).await;
    }

    async fn next(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        self.stream.read_exact(&mut head).await.ok()?;
        let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        let mut payload = vec![0; length];
        self.stream.read_exact(&mut payload).await.ok()?;
        Some(Frame {
            kind: head[3],
            flags: head[4],
            stream: u32::from_be_bytes(
                head[5..9]
                    .try_into()
                    .expect("the slice should have four bytes"),
            ),
            payload,
        })
    }

    /// Reads frames until a frame of type `kind` arrives, and returns that frame.
    async fn wait_for(&mut self, kind: u8) -> Frame {
        while let Some(frame) = self.next().await {
            assert!(
                kind == GOAWAY || frame.kind != GOAWAY,
                "waited for {kind}, got GOAWAY {}: {}",
                frame.u32_at(4),
                String::from_utf8_lossy(&frame.payload)
            );
            if frame.kind == kind {
                return frame;
            }
        }
        panic!("the connection closed before a frame of type {kind} arrived");
    }

    /// Returns the status and body of a stream's response.
    async fn response(&mut self, stream: u32) -> (StatusCode, Vec<u8>) {
        let mut status = None;
        let mut body = Vec::new();
        loop {
            let frame = self.next().await.expect("the connection should stay open");
            if frame.stream != stream {
                assert_ne!(frame.kind, GOAWAY, "{frame:?}");
                continue;
            }
            match frame.kind {
                HEADERS => self
                    .decoder
                    .decode(&frame.payload, |field, _| {
                        if let Field::Status(code) = field {
                            status = Some(code);
                        }
                    })
                    .expect("headers"),
                DATA => body.extend_from_slice(&frame.payload),
                RST_STREAM => panic!("the stream was reset with error code {}", frame.u32_at(0)),
                _ => continue,
            }
            if frame.flags & END_STREAM != 0 {
                return (status.expect("status"), body);
            }
        }
    }
}
