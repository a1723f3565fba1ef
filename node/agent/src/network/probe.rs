//! Probes the pod network, to find networks that drop pod addresses and nodes that their peers cannot reach.
//!
//! Once a second, a node sends two UDP probes to each of a few peers: one between the nodes' own addresses, and one between
//! the first addresses of their pod CIDRs. Only peers that answer the first probe count, so a peer that is down, runs an
//! earlier release or filters the port causes no finding.

use super::NodeNetwork;
use serde_json::json;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use trireme_model::pod_network::{DEGRADED, TUNNEL_LABEL, UNAVAILABLE};
use trireme_network::firewall::PROBE_PORT;
use trireme_network::{Address, AddressPool, PeerRoute, segment};

const INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive failed rounds after which a node tries a tunnel.
const TUNNEL_ROUNDS: u32 = 3;
/// The number of consecutive failed rounds after which a node reports a condition, and gives up a tunnel that did not help.
const CONDITION_ROUNDS: u32 = 15;

/// A probe consists of a nonce, flags, and the source address that the responder saw. A reply is no larger than its request.
type Message = [u8; 13];
const IS_REPLY: u8 = 1;
/// The responder has a route to the sender's pods.
const HAS_ROUTE: u8 = 2;
/// The responder's own probes reach the pod network of some node.
const IS_CONNECTED: u8 = 4;

/// The name and the pod network address of each peer, by its node address.
pub(super) type Peers = BTreeMap<Ipv4Addr, (String, Ipv4Addr)>;

pub(super) fn peers<'a>(routes: impl Iterator<Item = &'a PeerRoute>) -> Peers {
    routes
        .filter_map(|route| {
            Some((
                Address::from_ip(route.addresses.first)?,
                (route.node.clone(), AddressPool::node_address(route.ipv4?)?),
            ))
        })
        .collect()
}

/// The result of probing a peer that responded at its node address.
struct Sample {
    name: String,
    address: Ipv4Addr,
    flags: u8,
    seen_as: Ipv4Addr,
    reaches_pods: bool,
}

struct Prober {
    network: Arc<NodeNetwork>,
    address: Ipv4Addr,
    /// The sockets at the node's address and in the pod network.
    sockets: [UdpSocket; 2],
    is_connected: bool,
    direct_failures: u32,
    failures: u32,
    /// True from trying a tunnel until a probe within the subnet succeeds.
    has_tried_tunnel: bool,
    relabelling: Option<AbortOnDropHandle<()>>,
}

pub(crate) async fn run(network: Arc<NodeNetwork>) {
    let pod_address = network.pod_cidr().await.and_then(AddressPool::node_address);
    let (IpAddr::V4(address), Some(pod_address)) =
        (network.context.config.internal_ip, pod_address)
    else {
        return;
    };
    let mut routed = network.routed_peers.subscribe();
    routed.mark_changed();
    while routed.changed().await.is_ok() {
        if routed.borrow_and_update().is_empty() {
            continue;
        }
        let bind = |ip: Ipv4Addr| UdpSocket::bind((ip, PROBE_PORT));
        match tokio::try_join!(bind(address), bind(pod_address)) {
            Ok(sockets) => {
                let prober = Prober {
                    network,
                    address,
                    sockets: sockets.into(),
                    is_connected: false,
                    direct_failures: 0,
                    failures: 0,
                    has_tried_tunnel: false,
                    relabelling: None,
                };
                return prober.run().await;
            }
            Err(error) => {
                tracing::warn!(port = PROBE_PORT, %error, "failed to listen for network probes")
            }
        }
    }
}

async fn receive(socket: &UdpSocket) -> io::Result<(Message, SocketAddr)> {
    let mut message = Message::default();
    let (length, from) = socket.recv_from(&mut message).await?;
    (length == message.len())
        .then_some((message, from))
        .ok_or(io::ErrorKind::InvalidData.into())
}

impl Prober {
    async fn run(mut self) {
        let nonces = RandomState::new();
        let mut far = Ipv4Addr::UNSPECIFIED;
        for round in 0..u64::MAX {
            let targets = self.targets(&mut far);
            let samples = self
                .probe(targets, nonces.hash_one(round).to_be_bytes())
                .await;
            self.is_connected = samples.iter().any(|sample| sample.reaches_pods);
            self.select_tunnel(&samples).await;
            self.report(&samples);
        }
    }

    /// Returns the two peers with the closest addresses, which probably share the subnet, and each other peer in turn.
    fn targets(&self, cursor: &mut Ipv4Addr) -> Peers {
        let peers = self.network.routed_peers.borrow();
        let next = peers
            .range(*cursor..)
            .find(|&(address, _)| address > cursor)
            .or(peers.first_key_value());
        *cursor = next.map_or(*cursor, |(address, _)| *address);
        let chosen = [
            peers.range(..self.address).next_back(),
            peers.range(self.address..).next(),
            next,
        ];
        chosen
            .into_iter()
            .flatten()
            .map(|(address, peer)| (*address, peer.clone()))
            .collect()
    }

    /// Runs one round, and answers the probes of other nodes in the meantime.
    async fn probe(&self, targets: Peers, nonce: [u8; 8]) -> Vec<Sample> {
        let request = [&nonce[..], &[0; 5]].concat();
        for (address, (_, pod_address)) in &targets {
            for (socket, to) in self.sockets.iter().zip([address, pod_address]) {
                let _ = socket.try_send_to(&request, (*to, PROBE_PORT).into());
            }
        }

        let deadline = Instant::now() + INTERVAL;
        let mut replies = BTreeMap::new();
        let [outer, inner] = &self.sockets;
        loop {
            let (socket, received) = tokio::select! {
                received = receive(outer) => (outer, received),
                received = receive(inner) => (inner, received),
                () = tokio::time::sleep_until(deadline) => break,
            };
            let Ok(([id @ .., flags, a, b, c, d], SocketAddr::V4(from))) = received else {
                continue;
            };
            if flags & IS_REPLY == 0 {
                let has_route = self.network.routed_peers.borrow().contains_key(from.ip());
                let flags = IS_REPLY
                    | (u8::from(has_route) * HAS_ROUTE)
                    | (u8::from(self.is_connected) * IS_CONNECTED);
                let _ = socket.try_send_to(
                    &[&id[..], &[flags], &from.ip().octets()].concat(),
                    from.into(),
                );
            } else if id == nonce {
                replies.insert(*from.ip(), (flags, Ipv4Addr::new(a, b, c, d)));
            }
        }

        let samples = targets
            .into_iter()
            .filter_map(|(address, (name, pod_address))| {
                let (flags, seen_as) = *replies.get(&address)?;
                Some(Sample {
                    name,
                    address,
                    flags,
                    seen_as,
                    reaches_pods: replies.contains_key(&pod_address),
                })
            });
        samples
            .filter(|sample| sample.flags & HAS_ROUTE != 0 || sample.seen_as != self.address)
            .collect()
    }

    /// Labels this node for tunnelling if it reaches the pods of no peer in its own subnet.
    async fn select_tunnel(&mut self, samples: &[Sample]) {
        let Some(settings) = self
            .network
            .settings()
            .filter(|settings| settings.backend == "auto")
        else {
            return;
        };
        if self.direct_failures == 0 && samples.iter().all(|sample| sample.reaches_pods) {
            return;
        }

        let addresses: Vec<_> = samples.iter().map(|sample| sample.address).collect();
        let Ok(Ok(links)) = tokio::task::spawn_blocking(move || segment::links_to(addresses)).await
        else {
            return;
        };
        let neighbours = samples
            .iter()
            .filter(|sample| links.contains_key(&sample.address));
        match neighbours.map(|sample| sample.reaches_pods).max() {
            None => return,
            Some(true) => (self.direct_failures, self.has_tried_tunnel) = (0, false),
            Some(false) => self.direct_failures += 1,
        }

        let label = match (settings.is_tunnelled, self.direct_failures) {
            (false, TUNNEL_ROUNDS..CONDITION_ROUNDS) => Some("true"),
            (true, CONDITION_ROUNDS..) if self.has_tried_tunnel => None,
            _ => return,
        };
        self.has_tried_tunnel = label.is_some();
        tracing::warn!(
            tunnel = label.is_some(),
            "pod traffic within the subnet is dropped; changing its path"
        );

        let network = self.network.clone();
        self.relabelling = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = network
                .patch_metadata(json!({"labels": {TUNNEL_LABEL: label}}))
                .await
            {
                tracing::warn!(%error, "failed to label the node");
            }
        })));
    }

    fn report(&mut self, samples: &[Sample]) {
        self.failures = if self.is_connected || samples.is_empty() {
            0
        } else {
            self.failures + 1
        };
        let witness = samples
            .iter()
            .max_by_key(|sample| sample.flags & IS_CONNECTED);
        let finding = witness.filter(|_| self.failures >= CONDITION_ROUNDS).map(|peer| {
            if peer.seen_as != self.address {
                return (UNAVAILABLE, format!("node {} sees this node as {}, not {}: nodes must reach each other without NAT", peer.name, peer.seen_as, self.address));
            }
            // If no peer is connected either, only the probes may be blocked, and tainting every node would stop the cluster.
            let condition = if peer.flags & IS_CONNECTED != 0 { UNAVAILABLE } else { DEGRADED };
            (condition, format!("node {} responds, but not through the pod network: allow the pod CIDR, UDP port 8472 (VXLAN) and UDP port 51820 (WireGuard) between the nodes", peer.name))
        });
        // Keep the first message, so that probing each peer in turn does not update the Node every second.
        if finding.as_ref().is_none_or(|finding| {
            self.network
                .condition(UNAVAILABLE)
                .or(self.network.condition(finding.0))
                .is_none()
        }) {
            self.network.set_finding("PeersUnreachable", finding);
        }
    }
}
