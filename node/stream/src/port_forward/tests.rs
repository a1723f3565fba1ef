//! Tests of port-forward sessions in which the pod stops reading one connection.

use std::sync::Mutex;

use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::DuplexStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::*;
use crate::BackendError;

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
