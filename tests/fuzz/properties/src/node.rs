//! Fuzz properties for input that the node agent parses: DNS queries, and exec and port-forward sessions.

use std::future::Future;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::SinkExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Builder;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;
use trireme_network::dns::{ServiceAddress, ServiceRecord, Snapshot, answer_datagram};
use trireme_stream::{BackendError, ExecBackend, Process, StreamOptions, wire};

/// Largest DNS response datagram sent to any client.
const DATAGRAM_BYTES: usize = 1232;
/// Buffer size of the in-memory connections, small enough to cause backpressure.
const PIPE_BYTES: usize = 1024;
/// A fuzzed exec or port-forward session counts as hung if it has not finished after this much time on Tokio's paused
/// clock.
const HANG_TIMEOUT: Duration = Duration::from_secs(3600);

/// Fuzzes the node agent's DNS server with `bytes` as the query. If the server responds, the response must have the
/// query's ID and must fit in one UDP datagram.
pub fn dns(bytes: &[u8]) {
    let service = |name: &str, address| ServiceRecord {
        namespace: "shop".into(),
        name: name.into(),
        address,
        ports: Vec::new(),
        endpoints: Vec::new(),
    };
    let services = [
        service(
            "web",
            ServiceAddress::Cluster(vec![Ipv4Addr::new(10, 43, 0, 9).into()]),
        ),
        service("db", ServiceAddress::Headless),
        service(
            "loop",
            ServiceAddress::ExternalName("loop.shop.svc.cluster.local".into()),
        ),
    ];
    let snapshot = Snapshot::new("cluster.local", services);
    if let Some(response) = answer_datagram(&snapshot, bytes) {
        assert!((12..=DATAGRAM_BYTES).contains(&response.len()));
        assert_eq!(response[..2], bytes[..2]);
    }
}

/// Runs a session with the clock paused, so that timers fire immediately when nothing else can run.
fn finish(session: impl Future<Output = ()>) {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("failed to build a runtime");
    runtime
        .block_on(async { tokio::time::timeout(HANG_TIMEOUT, session).await })
        .expect("the session must not hang");
}

/// Fuzzes the SPDY server with `bytes` as the client's input. The session must end without a panic or a hang.
pub fn spdy(bytes: &[u8]) {
    let (client, server) = tokio::io::duplex(PIPE_BYTES);
    let (mut responses, mut requests) = tokio::io::split(client);
    let bytes = bytes.to_vec();
    finish(async move {
        let client = async {
            // Ignore write errors, because the SPDY server may close the connection before it has read all of the
            // input.
            let _ = requests.write_all(&bytes).await;
            let _ = requests.shutdown().await;
        };
        let reader = async {
            let mut all = Vec::new();
            let _ = responses.read_to_end(&mut all).await;
        };
        tokio::join!(client, reader, wire::spdy_echo(server));
    });
}

/// Decodes a sequence of SPDY header blocks, each prefixed with a one-byte length.
pub fn spdy_headers(bytes: &[u8]) {
    let mut blocks = Vec::new();
    let mut rest = bytes;
    while let Some((length, after)) = rest.split_first() {
        let (block, after) = after.split_at(usize::from(*length).min(after.len()));
        blocks.push(block);
        rest = after;
    }
    let _ = wire::spdy_headers(&blocks);
}

/// An exec backend that echoes stdin to stdout.
struct Echo;

impl ExecBackend for Echo {
    async fn start(self, streams: StreamOptions) -> Result<Process, BackendError> {
        let (input, output) = tokio::io::duplex(PIPE_BYTES);
        let (resize, mut sizes) = tokio::sync::mpsc::channel(1);
        let reader = input;
        let writer = output;
        let exit = async move {
            while sizes.recv().await.is_some() {}
            Ok(0)
        };
        Ok(Process {
            stdin: streams.stdin.then_some(Box::pin(writer) as _),
            stdout: streams.stdout.then_some(Box::pin(reader) as _),
            stderr: None,
            resize: Some(resize),
            exit: Box::pin(exit),
        })
    }
}

/// A WebSocket exec session terminates for any messages in any subprotocol. The first byte selects the subprotocol, and
/// each message is prefixed with a one-byte length.
pub fn websocket(bytes: &[u8]) {
    const PROTOCOLS: [&str; 4] = [
        "v5.channel.k8s.io",
        "v4.channel.k8s.io",
        "v4.base64.channel.k8s.io",
        "",
    ];

    let Some((first, rest)) = bytes.split_first() else {
        return;
    };
    let protocol = PROTOCOLS[usize::from(*first) % PROTOCOLS.len()];
    let options = StreamOptions {
        stdin: true,
        stdout: true,
        stderr: false,
        tty: *first >= 0x80,
    };
    let mut messages = Vec::new();
    let mut rest = rest;
    while let Some((length, after)) = rest.split_first() {
        let (message, after) = after.split_at(usize::from(*length).min(after.len()));
        messages.push(message.to_vec());
        rest = after;
    }

    let (client, server) = tokio::io::duplex(PIPE_BYTES);
    finish(async move {
        let client = async move {
            let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
            for message in messages {
                if client.send(Message::Binary(message.into())).await.is_err() {
                    return;
                }
            }
            let _ = client.close(None).await;
        };
        tokio::join!(
            client,
            wire::exec_websocket(server, protocol, options, Echo)
        );
    });
}
