//! Tests of the WebSocket servers against RFC 6455 and the channel protocols, with a client that sends raw frames.

use std::time::Duration;

use http::{Method, Request, StatusCode};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::*;
use crate::exec::INPUT_DELIVERY_TIMEOUT;
use crate::{BackendError, Process, TerminalSize, upgrade};

const FIN: u8 = 0x80;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE_FRAME: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const V5: &str = "v5.channel.k8s.io";
/// The capacity of the pipes of the test's process.
const PIPE_BYTES: usize = 1024;

/// Encodes a frame. Its masking key is zero, which leaves the payload unchanged.
fn frame(first_byte: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![first_byte];
    match payload.len() {
        length @ ..126 => frame.push(0x80 | length as u8),
        length @ ..0x1_0000 => frame.extend([0xfe].iter().chain(&(length as u16).to_be_bytes())),
        length => frame.extend([0xff].iter().chain(&(length as u64).to_be_bytes())),
    }
    frame.extend([0; 4].iter().chain(payload));
    frame
}

struct Client(DuplexStream);

impl Client {
    async fn send(&mut self, first_byte: u8, payload: &[u8]) {
        self.0.write_all(&frame(first_byte, payload)).await.unwrap();
    }

    /// Returns the opcode and the payload of the next frame, which must be short, complete and unmasked.
    async fn receive(&mut self) -> (u8, Vec<u8>) {
        let [first_byte, length] = self.0.read_u16().await.unwrap().to_be_bytes();
        assert!(first_byte & 0xf0 == FIN && length < 126);
        let mut payload = vec![0; length.into()];
        self.0.read_exact(&mut payload).await.unwrap();
        (first_byte & 0x0f, payload)
    }

    /// Checks that the next frame is a close frame with `code`, and that the server then closes the connection at once.
    async fn expect_close(&mut self, code: u16, case: &str) {
        let (opcode, payload) = self.receive().await;
        assert_eq!(
            (opcode, &payload[..2]),
            (CLOSE_FRAME, &code.to_be_bytes()[..]),
            "{case}"
        );
        let start = Instant::now();
        assert_eq!(self.0.read(&mut [0]).await.unwrap(), 0, "{case}");
        assert_eq!(start.elapsed(), Duration::ZERO, "{case}");
    }
}

/// The test's ends of the streams of a process.
struct Peer {
    stdin: DuplexStream,
    stdout: DuplexStream,
    sizes: mpsc::Receiver<TerminalSize>,
    exit: oneshot::Sender<i32>,
}

impl Peer {
    async fn read_input(&mut self) -> Vec<u8> {
        let mut input = Vec::new();
        self.stdin.read_to_end(&mut input).await.unwrap();
        input
    }
}

struct Started(Process);

impl ExecBackend for Started {
    async fn start(self, _: StreamOptions) -> Result<Process, BackendError> {
        Ok(self.0)
    }
}

/// Starts an exec session, and receives its empty first message.
async fn exec(protocol: &'static str) -> (Client, Peer) {
    let (stdin, process_stdin) = tokio::io::duplex(PIPE_BYTES);
    let (stdout, process_stdout) = tokio::io::duplex(PIPE_BYTES);
    let (resize, sizes) = mpsc::channel(1);
    let (exit, exited) = oneshot::channel();
    let process = Process {
        stdin: Some(Box::pin(process_stdin)),
        stdout: Some(Box::pin(process_stdout)),
        stderr: None,
        resize: Some(resize),
        exit: Box::pin(async move { Ok(exited.await.unwrap_or_default()) }),
    };
    let options = StreamOptions::from_query("stdin=1&stdout=1&tty=1").unwrap();
    let (io, server) = tokio::io::duplex(1 << 20);
    tokio::spawn(serve_exec(server, protocol, options, Started(process)));

    let mut client = Client(io);
    assert_eq!(client.receive().await.1.len(), 1);
    (
        client,
        Peer {
            stdin,
            stdout,
            sizes,
            exit,
        },
    )
}

/// Returns the name, the bytes and the expected close code of each way to end a connection.
fn endings() -> Vec<(&'static str, Vec<u8>, u16)> {
    let close = |payload: &[u8]| frame(FIN | CLOSE_FRAME, payload);
    let fragment = frame(BINARY, b"\0");
    let huge_length = (MAX_MESSAGE_BYTES as u64 + 1).to_be_bytes();
    vec![
        ("normal closure", close(&1000u16.to_be_bytes()), 1000),
        (
            "application's close code",
            close(&4000u16.to_be_bytes()),
            4000,
        ),
        ("reserved close code", close(&1005u16.to_be_bytes()), 1002),
        ("truncated close code", close(b"\x03"), 1002),
        (
            "close reason that is not UTF-8",
            close(b"\x03\xe8\xff"),
            1007,
        ),
        ("unmasked frame", vec![FIN | BINARY, 1, 0], 1002),
        ("reserved bit", frame(FIN | 0x40 | BINARY, b"\0"), 1002),
        ("reserved data opcode", frame(FIN | 3, b""), 1002),
        ("reserved control opcode", frame(FIN | 11, b""), 1002),
        ("fragmented ping", frame(PING, b""), 1002),
        ("long ping", frame(FIN | PING, &[0; 126]), 1002),
        (
            "continuation without a start",
            frame(FIN | CONTINUATION, b""),
            1002,
        ),
        (
            "message inside a message",
            [&fragment[..], &fragment].concat(),
            1002,
        ),
        ("text that is not UTF-8", frame(FIN | TEXT, b"\0\xff"), 1007),
        (
            "huge frame",
            [&[FIN | BINARY, 0xff][..], &huge_length, &[0; 4]].concat(),
            1009,
        ),
    ]
}

#[tokio::test(start_paused = true)]
async fn exec_reports_why_the_connection_closes_and_delivers_earlier_input() {
    let mut cases = endings();
    cases.push((
        "close signal without a channel",
        frame(FIN | BINARY, &[CLOSE]),
        1002,
    ));
    cases.push((
        "close signal for an unknown channel",
        frame(FIN | BINARY, &[CLOSE, 9]),
        1002,
    ));
    for (case, bytes, code) in cases {
        let (mut client, mut process) = exec(V5).await;
        client.send(FIN | BINARY, b"\0earlier").await;
        client.0.write_all(&bytes).await.unwrap();
        client.expect_close(code, case).await;
        assert_eq!(process.read_input().await, b"earlier", "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_reports_why_the_connection_closes_and_delivers_earlier_input() {
    for (case, bytes, code) in endings() {
        let (io, server) = tokio::io::duplex(1 << 20);
        let (mut inner, driver) = tunnel(server);
        tokio::spawn(driver);
        let mut client = Client(io);
        client.send(FIN | BINARY, b"earlier").await;
        client.0.write_all(&bytes).await.unwrap();
        client.expect_close(code, case).await;

        let mut input = String::new();
        inner.read_to_string(&mut input).await.unwrap();
        assert_eq!(input, "earlier", "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_reports_why_the_connection_closes() {
    for (case, bytes, code) in endings() {
        let (io, server) = tokio::io::duplex(1 << 20);
        let (_log, chunks) = mpsc::channel(1);
        tokio::spawn(crate::output::send(server, false, chunks));
        let mut client = Client(io);
        assert_eq!(client.receive().await, (BINARY, Vec::new()));
        client.0.write_all(&bytes).await.unwrap();
        client.expect_close(code, case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn control_frames_can_interrupt_a_fragmented_message() {
    let (mut client, mut process) = exec(V5).await;
    // The fragments divide the two bytes of "é".
    client.send(TEXT, b"\0caf\xc3").await;
    client.send(FIN | PONG, b"unsolicited").await;
    client.send(FIN | PING, b"alive").await;
    assert_eq!(client.receive().await, (PONG, b"alive".to_vec()));
    client.send(CONTINUATION, b"").await;
    client.send(FIN | CONTINUATION, b"\xa9").await;
    client.send(FIN | BINARY, &[CLOSE, STDIN]).await;
    assert_eq!(process.read_input().await, "café".as_bytes());

    // Closing stdin leaves the other channels open.
    process.stdout.write_all(b"output").await.unwrap();
    assert_eq!(client.receive().await, (BINARY, b"\x01output".to_vec()));
}

#[tokio::test(start_paused = true)]
async fn each_protocol_has_its_encoding_and_status_format() {
    let json = r#"{"metadata":{},"status":"Success"}"#;
    let encode = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
    let binary = |channel: u8, text: &str| (BINARY, [&[channel], text.as_bytes()].concat());
    let base64 =
        |channel: u8, text: &str| (TEXT, format!("{channel}{}", encode(text)).into_bytes());
    for (protocol, output, status) in [
        (V5, binary(STDOUT, "out"), Some(binary(ERROR, json))),
        (
            "v4.channel.k8s.io",
            binary(STDOUT, "out"),
            Some(binary(ERROR, json)),
        ),
        (
            "v4.base64.channel.k8s.io",
            base64(STDOUT, "out"),
            Some(base64(ERROR, json)),
        ),
        ("channel.k8s.io", binary(STDOUT, "out"), None),
        ("base64.channel.k8s.io", base64(STDOUT, "out"), None),
        ("", binary(STDOUT, "out"), None),
    ] {
        let (mut client, mut process) = exec(protocol).await;
        process.stdout.write_all(b"out").await.unwrap();
        drop(process.stdout);
        process.exit.send(0).unwrap();
        for expected in [output].into_iter().chain(status) {
            assert_eq!(client.receive().await, expected, "{protocol}");
        }

        let normal = 1000u16.to_be_bytes();
        assert_eq!(client.receive().await, (CLOSE_FRAME, normal.to_vec()));
        client.send(FIN | CLOSE_FRAME, &normal).await;
        assert_eq!(client.0.read(&mut [0]).await.unwrap(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn base64_input_may_have_line_breaks_and_invalid_messages_are_skipped() {
    let (mut client, mut process) = exec("v4.base64.channel.k8s.io").await;
    for message in ["", "0!", "9YQ==", "0aGVs\r\nbG8=\n"] {
        client.send(FIN | TEXT, message.as_bytes()).await;
    }
    drop(client);
    assert_eq!(process.read_input().await, b"hello");
}

#[tokio::test(start_paused = true)]
async fn only_v5_has_the_close_signal() {
    let (mut client, mut process) = exec("v4.channel.k8s.io").await;
    client.send(FIN | BINARY, &[CLOSE, STDIN]).await;
    client.send(FIN | BINARY, b"\0open").await;
    drop(client);
    assert_eq!(process.read_input().await, b"open");
}

#[tokio::test(start_paused = true)]
async fn every_terminal_size_arrives_in_either_case() {
    let (mut client, mut process) = exec(V5).await;
    for size in [r#"{"Width":1,"Height":2}"#, r#"{"height":4,"width":3}"#] {
        client
            .send(FIN | BINARY, &[&[RESIZE], size.as_bytes()].concat())
            .await;
    }
    sleep(Duration::from_secs(1)).await;
    drop(client);
    for (width, height) in [(1, 2), (3, 4)] {
        assert_eq!(
            process.sizes.recv().await,
            Some(TerminalSize { width, height })
        );
    }
}

#[tokio::test(start_paused = true)]
async fn input_before_the_close_frame_waits_for_a_slow_process_up_to_a_limit() {
    const INPUT_BYTES: usize = 4 * CHUNK_BYTES;
    for (delay, expected) in [
        (INPUT_DELIVERY_TIMEOUT / 2, INPUT_BYTES),
        (INPUT_DELIVERY_TIMEOUT * 2, PIPE_BYTES),
    ] {
        let (mut client, mut process) = exec("v4.channel.k8s.io").await;
        client
            .send(FIN | BINARY, &vec![STDIN; 1 + INPUT_BYTES])
            .await;
        client.send(FIN | CLOSE_FRAME, &1000u16.to_be_bytes()).await;
        sleep(Duration::from_secs(1)).await;
        // Writing output after the client has closed the stream must not block the process.
        process.stdout.write_all(&[0; CHUNK_BYTES]).await.unwrap();
        sleep(delay).await;
        assert_eq!(process.read_input().await.len(), expected);
        client.expect_close(1000, "slow process").await;
    }
}

#[test]
fn the_handshake_is_validated() {
    // The key and its response are the example of RFC 6455.
    const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
    let handshake = |method: Method, version: &str, key: &str| {
        let request = Request::builder()
            .method(method)
            .header("sec-websocket-version", version)
            .header("sec-websocket-key", key);
        upgrade::accept_websocket(&request.body(()).unwrap(), V5)
    };
    let accepted = handshake(Method::GET, "13", KEY).unwrap();
    assert_eq!(
        accepted.headers()["sec-websocket-accept"],
        "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
    );
    assert_eq!(accepted.headers()["sec-websocket-protocol"], V5);

    let old_version = handshake(Method::GET, "8", KEY).unwrap_err();
    assert_eq!(old_version.status(), StatusCode::BAD_REQUEST);
    assert_eq!(old_version.headers()["sec-websocket-version"], "13");
    let short_key = handshake(Method::GET, "13", "YQ==").unwrap_err();
    assert_eq!(short_key.status(), StatusCode::BAD_REQUEST);
    let post = handshake(Method::POST, "13", KEY).unwrap_err();
    assert_eq!(post.status(), StatusCode::METHOD_NOT_ALLOWED);
}
