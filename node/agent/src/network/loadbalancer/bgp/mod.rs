//! Advertises load balancer addresses with BGP, as BGPPeers and BGPAdvertisements specify.

mod message;
mod speaker;

use super::derive::owners;
use super::{virtual_ip, wait_until_served};
use crate::network::NodeNetwork;
use crate::network::services::endpoint_nodes;
use serde_json::Value;
pub(super) use speaker::{Routes, Speaker};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trireme_client::{Change, Informer, InformerOptions};
use trireme_model::metallb::IpAddressPool;
use trireme_model::metallb::bgp::{Advertisement, Peer};
use trireme_model::typed::Typed;
use trireme_model::{kinds, meta};
use trireme_network::{Cidr, segment};
use trireme_node_lifecycle::EventType;

/// How often the routes are derived while a BGPPeer exists.
pub(super) const SYNC_INTERVAL: Duration = Duration::from_millis(500);

type Objects = BTreeMap<(String, String), Value>;

fn apply(objects: &mut Objects, change: Change) {
    let key = |object: &Value| {
        (
            meta::namespace(object).to_owned(),
            meta::name(object).to_owned(),
        )
    };
    match change {
        Change::Upsert(object) => _ = objects.insert(key(&object), object),
        Change::Delete(object) => _ = objects.remove(&key(&object)),
        Change::Progress { .. } => {}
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

pub(crate) async fn run(network: Arc<NodeNetwork>) {
    wait_until_served(&network, kinds::BGP_PEER).await;
    let watch = |kind| {
        Informer::start(
            network.context.client.clone(),
            kind,
            InformerOptions::default(),
        )
    };
    let [mut peers, mut pools, mut advertisements] = <[Objects; 3]>::default();
    let (_peers, mut peer_changes) = watch(kinds::BGP_PEER);

    // A cluster without BGP needs no further watches.
    while peers.is_empty() {
        let Some(change) = peer_changes.recv().await else {
            return;
        };
        apply(&mut peers, change);
    }

    let (_pools, mut pool_changes) = watch(kinds::IP_ADDRESS_POOL);
    let (_advertisements, mut advertisement_changes) = watch(kinds::BGP_ADVERTISEMENT);
    let context = network.context.clone();
    let mut speaker = Speaker::new(move |message| {
        context.events.node(
            &context.config.name,
            EventType::Warning,
            "BGPSessionFailed",
            message,
        )
    });
    let mut syncs = tokio::time::interval(SYNC_INTERVAL);
    syncs.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(change) = peer_changes.recv() => apply(&mut peers, change),
            Some(change) = pool_changes.recv() => apply(&mut pools, change),
            Some(change) = advertisement_changes.recv() => apply(&mut advertisements, change),
            _ = syncs.tick() => speaker.advertise(desired_routes(&network, &peers, &pools, &advertisements).await),
        }
    }
}

async fn desired_routes(
    network: &NodeNetwork,
    peers: &Objects,
    pools: &Objects,
    advertisements: &Objects,
) -> BTreeMap<Peer, Routes> {
    let labels = network
        .context
        .node
        .borrow()
        .as_ref()
        .and_then(|node| node.metadata.labels.clone())
        .unwrap_or_default();
    let peers = usable_peers(peers.values().collect(), |peer, _| {
        Peer::selects(peer, &labels)
    })
    .await;
    if peers.is_empty() {
        return BTreeMap::new();
    }

    let api = virtual_ip::routes_of_local_server().await;
    let mut desired: BTreeMap<Peer, Routes> =
        peers.into_iter().map(|peer| (peer, api.clone())).collect();
    let name = network.context.config.name.as_str();
    if !network.candidates.borrow().contains_key(name) || network.rules_synced_at.borrow().is_none()
    {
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
        let addresses = served
            .keys()
            .filter(|address| covered.iter().any(|pool| pool.contains((**address).into())));
        for cidr in addresses.filter_map(|address| Cidr::new(*address, advertisement.prefix_length))
        {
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
