//! A dialer that counts, holds back and breaks the connections that carry a snapshot.

use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use trireme_raft::dial::Dialing;
use trireme_raft::{Dial, Member, PeerStream};

use crate::fleet::TIMEOUT;

/// A connection is gated once it has carried this part of a file name, which every snapshot offer contains.
const OFFER_MARKER: &[u8] = b"MANIFEST-";
/// The offer is the first request on its connection, so only this many bytes are searched for it.
const SEARCHED_BYTES: usize = 64 << 10;

#[derive(Clone, Default)]
pub struct Gate(Arc<watch::Sender<State>>);

#[derive(Default)]
struct State {
    /// Number of bytes that gated connections have sent.
    sent: u64,
    /// Gated connections are held back once `sent` reaches this value.
    limit: Option<u64>,
    /// Incremented to break all connections.
    generation: u64,
    refuses_connections: bool,
}

struct GatedDial(Gate, Arc<dyn Dial>);

impl Gate {
    pub fn wrap(&self, dial: Arc<dyn Dial>) -> Arc<dyn Dial> {
        Arc::new(GatedDial(self.clone(), dial))
    }

    pub fn sent(&self) -> u64 {
        self.0.borrow().sent
    }

    pub fn hold_at(&self, bytes: u64) {
        self.0.send_modify(|state| state.limit = Some(bytes));
    }

    pub async fn wait_until_held(&self) {
        let mut state = self.0.subscribe();
        let held = state.wait_for(|state| state.limit.is_some_and(|limit| state.sent >= limit));
        let held = tokio::time::timeout(TIMEOUT, held).await;
        drop(held.expect("timed out waiting for snapshot data"));
    }

    /// Breaks all connections and refuses new connections.
    pub fn disconnect(&self) {
        self.0.send_modify(|state| {
            state.generation += 1;
            state.refuses_connections = true;
        });
    }

    pub fn reconnect(&self) {
        self.0
            .send_modify(|state| state.refuses_connections = false);
    }

    /// Lets all connections and all data through.
    pub fn open(&self) {
        self.0.send_modify(|state| state.limit = None);
        self.reconnect();
    }

    async fn relay(&self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let mut state = self.0.subscribe();
        let mut buffer = vec![0; 64 << 10];
        let mut is_gated = false;
        let mut searched = 0;
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            if searched < SEARCHED_BYTES {
                searched += length;
                is_gated |= buffer[..length]
                    .windows(OFFER_MARKER.len())
                    .any(|window| window == OFFER_MARKER);
            }
            if is_gated {
                let is_open = |state: &State| state.limit.is_none_or(|limit| state.sent < limit);
                state.wait_for(is_open).await.map(drop).ok();
                self.0.send_modify(|state| state.sent += length as u64);
            }
            if to.write_all(&buffer[..length]).await.is_err() || to.flush().await.is_err() {
                return;
            }
        }
    }
}

impl Dial for GatedDial {
    fn dial(&self, id: u64, member: &Member) -> Dialing {
        let gate = self.0.clone();
        let dialing = self.1.dial(id, member);
        Box::pin(async move {
            let mut state = gate.0.subscribe();
            let generation = state.borrow().generation;
            if state.borrow().refuses_connections {
                return Err(std::io::ErrorKind::ConnectionRefused.into());
            }
            let (mut from_peer, to_peer) = tokio::io::split(dialing.await?);
            let (near, far) = tokio::io::duplex(64 << 10);
            let (from_replica, mut to_replica) = tokio::io::split(far);
            tokio::spawn(async move {
                let broken = state.wait_for(|state| state.generation != generation);
                tokio::select! {
                    () = gate.relay(from_replica, to_peer) => {}
                    _ = tokio::io::copy(&mut from_peer, &mut to_replica) => {}
                    () = async { drop(broken.await) } => {}
                }
            });
            Ok(Box::new(near) as Box<dyn PeerStream>)
        })
    }
}
