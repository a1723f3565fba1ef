//! L2 announcement of load balancer IPs, compatible with MetalLB. This module computes the IPs that this node can
//! announce. The [data plane](super::data_plane) runs the thread that announces them with ARP.

mod announcer;
pub(crate) mod bgp;
mod derive;
mod message;
pub(crate) mod virtual_ip;

use crate::network::NodeNetwork;
pub(crate) use announcer::{Announcer, AnnouncerEvent, Assignments};
pub(crate) use derive::Assignment;
use derive::{Candidates, L2Config, Links, Owner, assignments, candidates, owners};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Informer, InformerOptions, ListOptions};
use trireme_model::typed::Typed;
use trireme_model::{kinds, meta};
use trireme_network::{NetworkError, segment};
use trireme_node_lifecycle::EventType;

/// Debounce delay, so that a burst of changes is processed in one batch.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
/// Interval for polling the host's interfaces, whose changes are not watched.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks of whether the API server serves the MetalLB resources yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A failure to query the host's network interfaces.
#[derive(Debug, thiserror::Error)]
enum LinkQueryError {
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Applies a change of an IPAddressPool or L2Advertisement. Returns true if the map was updated, or has become complete.
fn apply_change<T: Typed>(
    all: &mut BTreeMap<String, T>,
    is_listed: &mut bool,
    change: Change,
) -> bool {
    let key = |object: &Value| format!("{}/{}", meta::namespace(object), meta::name(object));
    match change {
        Change::Upsert(object) => {
            let key = key(&object);
            match T::read(object) {
                Ok(object) => {
                    all.insert(key, object);
                    true
                }
                Err(error) => {
                    tracing::warn!(key, %error, "failed to parse an IPAddressPool or L2Advertisement");
                    false
                }
            }
        }
        Change::Delete(object) => all.remove(&key(&object)).is_some(),
        Change::Progress { .. } => !std::mem::replace(is_listed, true),
    }
}

/// Waits until the API server serves a kind. API servers that run older Trireme releases do not serve this
/// resource.
async fn wait_until_served(network: &NodeNetwork, kind: &kinds::Kind) {
    let options = ListOptions::default();
    while let Err(error) = network.context.client.list(kind, &options).await {
        tracing::debug!(%error, "failed to list a load balancer resource");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The most recent query of the host's interfaces, and its result.
#[derive(Clone, Default)]
struct LinkCache {
    addresses: BTreeSet<Ipv4Addr>,
    names: BTreeSet<String>,
    links: Links,
    at: Option<Instant>,
}

impl LinkCache {
    /// Looks up the host's network interfaces by subnet for `addresses` and by name for `names`. Skips the lookup if
    /// the cached result is recent and was made for the same arguments.
    async fn refresh(
        &mut self,
        addresses: BTreeSet<Ipv4Addr>,
        names: BTreeSet<String>,
    ) -> Result<(), LinkQueryError> {
        let is_fresh = self.at.is_some_and(|at| at.elapsed() < RESYNC_INTERVAL);
        if is_fresh && addresses == self.addresses && names == self.names {
            return Ok(());
        }
        let query = (addresses.clone(), names.clone());
        let lookup = move || -> Result<Links, NetworkError> {
            Ok(Links {
                on_link: segment::links_to(query.0)?,
                by_name: segment::links_named(query.1)?,
            })
        };
        let links = tokio::task::spawn_blocking(lookup).await??;
        *self = LinkCache {
            addresses,
            names,
            links,
            at: Some(Instant::now()),
        };
        Ok(())
    }
}

/// Keeps the data plane informed of the IPs that this node can announce, and records its `events`, until `shutdown`.
pub(crate) async fn run(
    network: Arc<NodeNetwork>,
    mut events: mpsc::Receiver<AnnouncerEvent>,
    shutdown: CancellationToken,
) {
    tokio::select! {
        () = wait_until_served(&network, kinds::L2_ADVERTISEMENT) => {}
        () = shutdown.cancelled() => return,
    }

    let config = &network.context.config;
    // Address pools and the election protocol support only IPv4.
    if config.internal_ip.is_ipv6() && config.second_ip.is_none() {
        return;
    }

    let start = |kind| {
        Informer::start(
            network.context.client.clone(),
            kind,
            InformerOptions::default(),
        )
    };
    let (_pools, mut pools) = start(kinds::IP_ADDRESS_POOL);
    let (_advertisements, mut advertisements) = start(kinds::L2_ADVERTISEMENT);
    let mut services = network.services.clone();
    let mut nodes = network.nodes.clone();
    let mut l2_config = L2Config::default();
    let mut pools_listed = false;
    let mut advertisements_listed = false;
    let mut ip_owners: BTreeMap<Ipv4Addr, Owner> = BTreeMap::new();
    let mut link_cache = LinkCache::default();
    let mut due = Instant::now();
    loop {
        let changed = tokio::select! {
            changed = services.changed() => match changed {
                Ok(()) => true,
                Err(_) => break,
            },
            Ok(()) = nodes.changed() => true,
            change = pools.recv() => match change {
                Some(change) => apply_change(&mut l2_config.pools, &mut pools_listed, change),
                None => break,
            },
            change = advertisements.recv() => match change {
                Some(change) => apply_change(&mut l2_config.advertisements, &mut advertisements_listed, change),
                None => break,
            },
            Some(event) = events.recv() => {
                record_event(&network, &ip_owners, event);
                false
            }
            () = tokio::time::sleep_until(due) => {
                due = Instant::now() + RESYNC_INTERVAL;
                let view = services.borrow_and_update().clone();
                let nodes = nodes.borrow_and_update().as_deref().map(candidates);
                // With a partial list, the node would stop announcing addresses that it has taken over at its start.
                if let Some(nodes) = nodes.filter(|_| view.is_synced() && pools_listed && advertisements_listed) {
                    ip_owners = owners(&view);
                    let query = link_query(&ip_owners, &nodes, &l2_config);
                    if let Err(error) = link_cache.refresh(query.0, query.1).await {
                        tracing::warn!(error = error.to_string(), "failed to query the host's network interfaces");
                    }
                    let name = &network.context.config.name;
                    let new = assignments(&ip_owners, &view, &nodes, &l2_config, &link_cache.links, name);
                    network.data_plane.assignments.send_if_modified(|old| {
                        let changed = **old != new;
                        if changed {
                            *old = Arc::new(new);
                        }
                        changed
                    });
                }
                false
            }
            () = shutdown.cancelled() => break,
        };
        if changed {
            due = due.min(Instant::now() + DEBOUNCE_DELAY);
        }
    }
}

/// Returns the IP addresses and the interface names for which the host's network interfaces must be looked up. Both
/// sets are empty if no Service has a load balancer IP from a pool.
fn link_query(
    ip_owners: &BTreeMap<Ipv4Addr, Owner>,
    nodes: &Candidates,
    l2_config: &L2Config,
) -> (BTreeSet<Ipv4Addr>, BTreeSet<String>) {
    if ip_owners.is_empty() {
        return Default::default();
    }
    let neighbours = nodes.values().filter_map(|node| match node.address {
        SocketAddr::V4(address) => Some(*address.ip()),
        SocketAddr::V6(_) => None,
    });
    let names = l2_config.advertisements.values();
    let names = names.flat_map(|advertisement| advertisement.spec.interfaces.iter().cloned());
    (
        neighbours.chain(ip_owners.keys().copied()).collect(),
        names.collect(),
    )
}

/// Records an announcer event on the Service that owns the address.
fn record_event(
    network: &NodeNetwork,
    ip_owners: &BTreeMap<Ipv4Addr, Owner>,
    event: AnnouncerEvent,
) {
    let (AnnouncerEvent::Started(address) | AnnouncerEvent::Conflict(address, _)) = event;
    let services = network.services.borrow().clone();
    let Some(Owner { key, .. }) = ip_owners.get(&address) else {
        return;
    };
    let Some(service) = services.services.get(key) else {
        return;
    };
    let node = &network.context.config.name;
    match event {
        AnnouncerEvent::Started(_) => network.context.events.service(
            key,
            &service.uid,
            EventType::Normal,
            "nodeAssigned",
            format!("{address} is announced by node {node}"),
        ),
        AnnouncerEvent::Conflict(_, mac) => {
            let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
            network.context.events.service(
                key,
                &service.uid,
                EventType::Warning,
                "AddressConflict",
                format!("{address} is in use by another host with MAC address {mac}"),
            );
        }
    }
}
