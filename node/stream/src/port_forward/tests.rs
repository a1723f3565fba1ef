//! Tests of port-forward sessions in which the pod reads slowly or not at all.

use std::sync::Mutex;

use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::DuplexStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::*;
use crate::BackendError;
use crate::spdy::conversation::{Client, Received};

/// A number of messages, each of [`CHUNK_BYTES`], that is large enough to overflow a connection's queue.
const FLOOD_MESSAGES: usize = 64;

struct Pod(Mutex<BTreeMap<u16, DuplexStream>>);

impl PortForwardBackend for Pod {
    type Stream = DuplexStream;

    async fn connect(&self, port: u16) -> Result<DuplexStream, BackendError> {
        Ok(self.0.lock().unwrap().remove(&port).unwrap())
    }
}

/// Starts a WebSocket port-forward session to `N` ports, and sends the number of messages given by `messages` to the
/// first port. Returns the WebSocket client and the pod's end of each forwarded connection.
async fn session<const N: usize>(
    messages: usize,
) -> (WebSocketStream<DuplexStream>, [DuplexStream; N]) {
    let mut ours = BTreeMap::new();
    let ends = std::array::from_fn(|index| {
        let (near, far) = tokio::io::duplex(1024);
        ours.insert(8000 + index as u16, near);
        far
    });
    let ports = ours.keys().copied().collect();
    let (client, server) = tokio::io::duplex(2 * FLOOD_MESSAGES * CHUNK_BYTES);
    let options = PortForwardOptions::default();
    let pod = Pod(Mutex::new(ours));
    tokio::spawn(serve_channels(
        server,
        "v4.channel.k8s.io",
        ports,
        options,
        pod,
    ));
    let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
    for _ in 0..messages {
        // The first byte is the channel number. Channel 0 is the data channel of the first port.
        let message = Message::binary(vec![0; 1 + CHUNK_BYTES]);
        client.send(message).await.unwrap();
    }
    (client, ends)
}

#[tokio::test(start_paused = true)]
async fn a_stalled_connection_is_closed_when_it_blocks_another() {
    let (mut client, [_stalled, mut other]) = session(FLOOD_MESSAGES).await;
    client
        .send(Message::binary(&b"\x02hello"[..]))
        .await
        .unwrap();
    let mut received = [0; 5];
    let read = timeout(2 * STALL_TIMEOUT, other.read_exact(&mut received));
    read.await.unwrap().unwrap();
    assert_eq!(&received, b"hello");
    // Skip the initial port message on each of the four channels.
    let report = client.skip(4).next().await.unwrap().unwrap().into_data();
    assert_eq!(report[0], 1);
    assert!(
        String::from_utf8_lossy(&report)
            .contains("the pod read no data from this connection for 20 s")
    );
}

#[tokio::test(start_paused = true)]
async fn a_stalled_connection_that_blocks_no_other_loses_nothing() {
    let (_client, [mut alone]) = session(FLOOD_MESSAGES).await;
    let (_client, [mut queued, _other]) = session(2).await;
    tokio::time::sleep(10 * STALL_TIMEOUT).await;
    for (pod, messages) in [(&mut alone, FLOOD_MESSAGES), (&mut queued, 2)] {
        let mut received = vec![0; messages * CHUNK_BYTES];
        pod.read_exact(&mut received).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_pod_receives_the_data_of_a_client_that_has_left() {
    let (mut client, [mut pod]) = session(2).await;
    client.close(None).await.unwrap();
    tokio::time::sleep(INPUT_DELIVERY_TIMEOUT / 2).await;
    pod.write_all(&[0; CHUNK_BYTES]).await.unwrap();
    let mut received = Vec::new();
    pod.read_to_end(&mut received).await.unwrap();
    assert_eq!(received.len(), 2 * CHUNK_BYTES);
}

/// Starts a SPDY port-forward session with one connection, whose error stream is 1 and whose data stream is 3.
async fn spdy_session() -> (Client, DuplexStream) {
    let (near, far) = tokio::io::duplex(1024);
    let pod = Pod(Mutex::new(BTreeMap::from([(8000, near)])));
    let (io, server) = tokio::io::duplex(2 * CHUNK_BYTES);
    tokio::spawn(serve(server, PortForwardOptions::default(), pod));
    let mut client = Client::new(io);
    for (stream, kind) in [(1, "error"), (3, "data")] {
        client
            .open_with(stream, &[("streamtype", kind), ("port", "8000")])
            .await;
        assert_eq!(client.receive().await, Received::Reply(stream));
    }
    (client, far)
}

#[tokio::test(start_paused = true)]
async fn a_slow_pod_receives_the_data_of_a_spdy_client_that_has_left() {
    let (mut client, mut pod) = spdy_session().await;
    client.data(3, &[0; CHUNK_BYTES], false).await;
    drop(client);
    tokio::time::sleep(INPUT_DELIVERY_TIMEOUT / 2).await;
    let mut received = Vec::new();
    pod.read_to_end(&mut received).await.unwrap();
    assert_eq!(received.len(), CHUNK_BYTES);
}

#[tokio::test(start_paused = true)]
async fn a_reset_ends_a_connection_that_the_pod_keeps_open() {
    let (mut client, mut pod) = spdy_session().await;
    client.reset(3).await;
    let end_of_errors = timeout(STALL_TIMEOUT, client.receive()).await.unwrap();
    assert_eq!(end_of_errors, Received::Data(1, Bytes::new(), true));
    assert!(pod.write_all(b"late").await.is_err());
}
