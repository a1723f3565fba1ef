//! Peer connections with latency, which can also be paused.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use trireme_raft::dial::Dialing;
use trireme_raft::{Dial, Member, PeerStream};

#[derive(Clone, Default)]
pub struct SlowLink(Arc<watch::Sender<Conditions>>);

#[derive(Default)]
struct Conditions {
    round_trip: Duration,
    paused: bool,
}

struct SlowDial(SlowLink, Arc<dyn Dial>);

impl SlowLink {
    pub fn wrap(&self, dial: Arc<dyn Dial>) -> Arc<dyn Dial> {
        Arc::new(SlowDial(self.clone(), dial))
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.0
            .send_modify(|conditions| conditions.round_trip = round_trip);
    }

    /// Stops delivering data on all connections that use this link for `duration`. The data is delivered afterwards.
    pub async fn pause(&self, duration: Duration) {
        self.0.send_modify(|conditions| conditions.paused = true);
        tokio::time::sleep(duration).await;
        self.0.send_modify(|conditions| conditions.paused = false);
    }

    /// Copies data from `from` to `to`, which is one direction of a connection. The data is delayed by half of the
    /// configured round-trip time, and held back while the link is paused.
    async fn relay(self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let (sent, mut in_flight) = mpsc::unbounded_channel();
        let mut conditions = self.0.subscribe();
        let read = async move {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                let arrival = Instant::now() + self.0.borrow().round_trip / 2;
                sent.send((arrival, buffer[..length].to_vec())).ok();
            }
        };
        let write = async move {
            while let Some((arrival, bytes)) = in_flight.recv().await {
                tokio::time::sleep_until(arrival).await;
                conditions
                    .wait_for(|conditions| !conditions.paused)
                    .await
                    .map(drop)
                    .ok();
                if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
                    break;
                }
            }
            to.shutdown().await.ok();
        };
        tokio::join!(read, write);
    }
}

impl Dial for SlowDial {
    fn dial(&self, id: u64, member: &Member) -> Dialing {
        let link = self.0.clone();
        let dialing = self.1.dial(id, member);
        Box::pin(async move {
            let (from_peer, to_peer) = tokio::io::split(dialing.await?);
            let (near, far) = tokio::io::duplex(64 << 10);
            let (from_replica, to_replica) = tokio::io::split(far);
            tokio::spawn(link.clone().relay(from_replica, to_peer));
            tokio::spawn(link.relay(from_peer, to_replica));
            Ok(Box::new(near) as Box<dyn PeerStream>)
        })
    }
}
