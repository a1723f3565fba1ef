//! Keeps a server that has lost its data directory from creating a second cluster.
//!
//! Such a server knows nothing about its cluster, but the other servers still know its address, and keep connecting to
//! its Raft port. The server therefore listens on that port before it bootstraps. If the other servers are down at that
//! time, it notices them when they return.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rustls::server::{Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_rustls::LazyConfigAcceptor;
use trireme_model::kinds;
use trireme_raft::Replica;
use trireme_state::RangeRequest;

use crate::storage::directory::{Directory, NEW_CLUSTER_MARKER};
use crate::storage::stored;

/// The prefix of the ALPN protocol with which a server names its cluster when it connects to a Raft port. The protocol
/// is never selected. It is visible before the handshake, which fails between different clusters.
const CLUSTER_PROTOCOL_PREFIX: &str = "trireme-cluster/";
/// How long a new cluster gives way to an existing one. The other cluster cannot be authenticated, so the time is limited
/// to what the other machines need to boot after a power failure.
const DUPLICATE_DETECTION_PERIOD: Duration = Duration::from_secs(3600);

/// Returns the ALPN protocol that names a cluster.
pub fn cluster_protocol(cluster: &str) -> Vec<u8> {
    format!("{CLUSTER_PROTOCOL_PREFIX}{cluster}").into_bytes()
}

/// Looks for a cluster that this machine belongs to, for at most `timeout`. Returns a description of the evidence.
/// `endpoints` are the API addresses (`host:port`) at which that cluster would accept connections.
pub async fn find(
    raft_port: TcpListener,
    endpoints: &[String],
    timeout: Duration,
) -> Option<String> {
    let mut connections: FuturesUnordered<_> = endpoints
        .iter()
        .map(|endpoint| async move { TcpStream::connect(endpoint).await.map(|_| endpoint) })
        .collect();
    let mut handshakes = FuturesUnordered::new();

    let searching = async {
        loop {
            tokio::select! {
                Ok((stream, peer)) = raft_port.accept() => handshakes.push(async move {
                    is_raft_client(stream).await.then_some(peer.ip().to_canonical())
                }),
                Some(peer) = handshakes.next() => if let Some(peer) = peer {
                    return format!("the server at {peer} connects to this machine's Raft port");
                },
                Some(endpoint) = connections.next() => if let Ok(endpoint) = endpoint {
                    return format!("a server accepts connections at {endpoint}");
                },
                else => std::future::pending().await,
            }
        }
    };
    tokio::time::timeout(timeout, searching).await.ok()
}

/// Returns true if the client starts a TLS handshake for HTTP/2, as the servers of all releases do.
async fn is_raft_client(stream: TcpStream) -> bool {
    let Ok(handshake) = LazyConfigAcceptor::new(Acceptor::default(), stream).await else {
        return false;
    };
    let hello = handshake.client_hello();
    let mut protocols = hello.alpn().into_iter().flatten();
    protocols.any(|protocol| protocol == b"h2")
}

/// The certificate resolver of the Raft port. It reports the connections from servers of other clusters.
#[derive(Debug)]
pub struct OtherClusterDetector {
    pub certificate: Arc<dyn ResolvesServerCert>,
    /// The [`cluster_protocol`] of this server's cluster.
    pub own_protocol: Vec<u8>,
    pub detected: Arc<Notify>,
}

impl ResolvesServerCert for OtherClusterDetector {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_other_cluster = hello.alpn().into_iter().flatten().any(|protocol| {
            protocol.starts_with(CLUSTER_PROTOCOL_PREFIX.as_bytes())
                && protocol != self.own_protocol
        });
        if is_other_cluster {
            self.detected.notify_one();
        }
        self.certificate.resolve(hello)
    }
}

/// Completes if this server has just created its cluster, no machine has joined it, and a server of another cluster
/// connects to its Raft port. Otherwise, never completes.
pub async fn wait_until_duplicate(directory: &Directory, replica: &Replica, detected: &Notify) {
    if directory.path(NEW_CLUSTER_MARKER).exists() {
        let is_detected =
            tokio::time::timeout(DUPLICATE_DETECTION_PERIOD, detected.notified()).await;
        if is_detected.is_ok() && is_unused(replica).unwrap_or(false) {
            return;
        }
        if let Err(error) = directory.remove(NEW_CLUSTER_MARKER) {
            tracing::warn!(%error, "failed to record that the cluster is established");
        }
    }
    std::future::pending().await
}

/// Returns true if no other server and no node has joined the cluster.
fn is_unused(replica: &Replica) -> Result<bool> {
    let (start, end) = stored::prefix_range(&kinds::NODE.prefix(None));
    let nodes = replica.range(&RangeRequest {
        start,
        end,
        limit: 1,
        ..RangeRequest::default()
    })?;
    Ok(nodes.kvs.is_empty() && replica.status().members.len() == 1)
}
