//! Advertises load balancer addresses with BGP, as BGPPeers and BGPAdvertisements specify.

mod message;
mod notification;
mod session;
mod speaker;

use super::derive::{Candidate, owners};
use super::wait_until_served;
use crate::network::NodeNetwork;
use crate::network::services::endpoint_nodes;
use serde_json::Value;
pub(crate) use session::{Connection, Routes, SessionState};
pub(crate) use speaker::{Connections, Speaker};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use trireme_client::{Change, Informer, InformerOptions};
use trireme_model::metallb::bgp::{Advertisement, Peer};
use trireme_model::metallb::{IpAddressPool, selects_node};
use trireme_model::typed::Typed;
use trireme_model::{kinds, meta};
use trireme_network::{Cidr, segment};
use trireme_node_lifecycle::EventType;

/// How often the routes are derived while a BGPPeer exists.
pub(crate) const SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// The routes to advertise to each peer.
pub(crate) type PeerRoutes = BTreeMap<Peer, Routes>;

/// The objects of one kind, by namespace and name.
#[derive(Default)]
struct Objects {
    by_name: BTreeMap<(String, String), Value>,
    is_listed: bool,
}

impl Objects {
    fn apply(&mut self, change: Change) {
        let key = |object: &Value| {
            (
                meta::namespace(object).to_owned(),
                meta::name(object).to_owned(),
            )
        };
        match change {
            Change::Upsert(object) => _ = self.by_name.insert(key(&object), object),
            Change::Delete(object) => _ = self.by_name.remove(&key(&object)),
            Change::Progress { .. } => self.is_listed = true,
        }
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        self.by_name.values()
    }
}

/// Returns the peers that this machine connects to. `applies` receives a BGPPeer, and whether it is in a local subnet.
pub(super) async fn usable_peers(
    objects: Vec<&Value>,
    applies: impl Fn(&Value, bool) -> bool,
) -> Vec<Peer> {
    let mut peers: Vec<_> = objects
        .into_iter()
        .filter_map(|object| Some((object, Peer::parse(object).ok()?)))
        .collect();
    let addresses: Vec<_> = peers.iter().map(|(_, peer)| *peer.address.ip()).collect();
    let links =
        tokio::task::spawn_blocking(move || segment::links_to(addresses).unwrap_or_default())
            .await
            .unwrap_or_default();
    peers.retain(|(object, peer)| {
        let is_on_link = links.contains_key(peer.address.ip());
        (is_on_link || peer.is_multihop) && applies(object, is_on_link)
    });
    peers.into_iter().map(|(_, peer)| peer).collect()
}

/// Keeps the data plane informed of the routes to advertise, and records the `failures` of its sessions as events.
pub(crate) async fn run(network: Arc<NodeNetwork>, mut failures: mpsc::Receiver<String>) {
    wait_until_served(&network, kinds::BGP_PEER).await;
    let context = &network.context;
    let watch = |kind| Informer::start(context.client.clone(), kind, InformerOptions::default());
    let publish = |desired: PeerRoutes| {
        let routes = &network.data_plane.routes;
        if *routes.borrow() != desired {
            routes.send_replace(desired);
        }
    };
    let [mut peers, mut pools, mut advertisements] = <[Objects; 3]>::default();
    let (_peers, mut peer_changes) = watch(kinds::BGP_PEER);

    // A cluster without BGP needs no further watches.
    while peers.by_name.is_empty() {
        if peers.is_listed {
            publish(PeerRoutes::new());
        }
        let Some(change) = peer_changes.recv().await else {
            return;
        };
        peers.apply(change);
    }

    let (_pools, mut pool_changes) = watch(kinds::IP_ADDRESS_POOL);
    let (_advertisements, mut advertisement_changes) = watch(kinds::BGP_ADVERTISEMENT);
    let mut syncs = tokio::time::interval(SYNC_INTERVAL);
    syncs.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(change) = peer_changes.recv() => peers.apply(change),
            Some(change) = pool_changes.recv() => pools.apply(change),
            Some(change) = advertisement_changes.recv() => advertisements.apply(change),
            Some(failure) = failures.recv() => {
                context.events.node(&context.config.name, EventType::Warning, "BGPSessionFailed", failure);
            }
            _ = syncs.tick() => {
                // With a partial list, the node would withdraw routes that it has taken over at its start.
                let is_synced = [&peers, &pools, &advertisements].iter().all(|objects| objects.is_listed)
                    && network.nodes.borrow().is_some()
                    && network.has_synced_rules();
                if is_synced {
                    publish(desired_routes(&network, &peers, &pools, &advertisements).await);
                }
            }
        }
    }
}

async fn desired_routes(
    network: &NodeNetwork,
    peers: &Objects,
    pools: &Objects,
    advertisements: &Objects,
) -> PeerRoutes {
    let labels = network
        .context
        .node
        .borrow()
        .as_ref()
        .and_then(|node| node.metadata.labels.clone())
        .unwrap_or_default();
    let peers = usable_peers(peers.values().collect(), |peer, _| {
        selects_node(peer, &labels)
    })
    .await;
    let mut desired: PeerRoutes = peers
        .into_iter()
        .map(|peer| (peer, Routes::new()))
        .collect();
    let name = network.context.config.name.as_str();
    let nodes = network.nodes.borrow().clone().unwrap_or_default();
    let is_candidate = nodes.get(name).and_then(Candidate::of).is_some();
    if desired.is_empty() || !is_candidate {
        return desired;
    }

    let services = network.services.borrow().clone();
    let mut served = owners(&services);
    served.retain(|_, owner| !owner.local || endpoint_nodes(&services, &owner.key).contains(name));
    let pools: Vec<_> = pools
        .values()
        .cloned()
        .flat_map(IpAddressPool::read)
        .collect();
    for advertisement in advertisements
        .values()
        .flat_map(Advertisement::parse)
        .filter(|advertisement| advertisement.scope.allows(&labels))
    {
        let covered: Vec<_> = pools
            .iter()
            .filter(|pool| advertisement.scope.covers(pool))
            .collect();
        let route_to = |address: &Ipv4Addr| {
            let pool = covered
                .iter()
                .find(|pool| pool.contains((*address).into()))?;
            Cidr::new(
                *address,
                pool.route_length(*address, advertisement.prefix_length)?,
            )
        };
        for cidr in served.keys().filter_map(route_to) {
            for (_, routes) in desired.iter_mut().filter(|(peer, _)| {
                advertisement.peers.is_empty() || advertisement.peers.contains(&peer.name)
            }) {
                let attributes = routes.entry(cidr.subnet()).or_default();
                attributes.local_pref = attributes
                    .local_pref
                    .max(advertisement.attributes.local_pref);
                attributes
                    .communities
                    .extend(advertisement.attributes.communities.iter().cloned());
            }
        }
    }
    desired
}
