//! Addresses of load balancers that are this node's turn to answer for: who is to do so, and the thread that does it.

mod announcer;
mod derive;
mod message;

use crate::network::NodeNetwork;
use announcer::{Announcer, AnnouncerEvent};
pub(crate) use derive::Candidates;
use derive::{Candidate, L2Config, Links, Owner, assignments, owners};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Informer, InformerOptions, ListOptions};
use trireme_model::typed::Typed;
use trireme_model::{kinds, meta};
use trireme_network::{NetworkError, segment};
use trireme_node_lifecycle::EventType;

/// How long changes are gathered: a list of services comes as one.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
/// This machine's links are looked at this often: they come and go without a word.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Pause between questions whether the API knows of pools.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// News that wait to be told: more than an outage of the API brings up at a node with all addresses of a pool.
const EVENT_QUEUE_CAPACITY: usize = 256;

/// Takes note of a change of a node; true if that matters here.
pub(crate) fn apply_node_change(candidates: &mut Candidates, change: &Change) -> bool {
    match change {
        Change::Upsert(node) => {
            let (name, new) = (meta::name(node), Candidate::read(node));
            let changed = candidates.get(name) != new.as_ref();
            match new {
                Some(new) => candidates.insert(name.to_owned(), new),
                None => candidates.remove(name),
            };
            changed
        }
        Change::Delete(node) => candidates.remove(meta::name(node)).is_some(),
        Change::Progress { .. } => false,
    }
}

/// Takes note of a pool or an advertisement; true if it can be read.
fn apply_change<T: Typed>(all: &mut BTreeMap<String, T>, change: Change) -> bool {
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
        Change::Progress { .. } => false,
    }
}

/// Waits for an API that knows of pools: where a server of an older release answers, there are none.
async fn wait_until_served(network: &NodeNetwork) {
    let options = ListOptions::default();
    while let Err(error) = network
        .context
        .client
        .list(kinds::L2_ADVERTISEMENT, &options)
        .await
    {
        tracing::debug!(%error, "failed to list L2Advertisements");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// What was asked of this machine's links, and the answer.
#[derive(Clone, Default)]
struct LinkCache {
    addresses: BTreeSet<Ipv4Addr>,
    names: BTreeSet<String>,
    links: Links,
    at: Option<Instant>,
}

impl LinkCache {
    /// Looks again where something else is asked, or the answer is old.
    async fn refresh(
        &mut self,
        addresses: BTreeSet<Ipv4Addr>,
        names: BTreeSet<String>,
    ) -> Result<(), String> {
        let is_fresh = self.at.is_some_and(|at| at.elapsed() < RESYNC_INTERVAL);
        if is_fresh && addresses == self.addresses && names == self.names {
            return Ok(());
        }
        let query = (addresses.clone(), names.clone());
        let lookup = move || -> Result<Links, NetworkError> {
            Ok(Links {
                on_link: segment::links_to(query.0)?,
                named: segment::links_named(query.1)?,
            })
        };
        let links = tokio::task::spawn_blocking(lookup).await;
        let links = links.map_err(|error| error.to_string())?;
        *self = LinkCache {
            addresses,
            names,
            links: links.map_err(|error| error.to_string())?,
            at: Some(Instant::now()),
        };
        Ok(())
    }
}

/// Keeps the announcer told of what is this node's turn, until `shutdown`.
pub(crate) async fn run(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    tokio::select! {
        () = wait_until_served(&network) => {}
        () = shutdown.cancelled() => return,
    }
    // Pools are of IPv4, and so is what nodes say to each other about them.
    let mut own = [network.context.config.internal_ip]
        .into_iter()
        .chain(network.context.config.second_ip);
    let Some(own) = own.find(IpAddr::is_ipv4) else {
        return;
    };
    let (sender, receiver) = watch::channel(Arc::new(BTreeMap::new()));
    let (event, mut events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let announcer = Announcer {
        address: SocketAddr::new(own, network.context.config.listen.port()),
        assignments: receiver,
        events: event,
    };
    let runtime = Handle::current();
    let thread = std::thread::Builder::new().name("announcer".to_owned());
    let thread = match thread.spawn(move || announcer.run(&runtime)) {
        Ok(thread) => thread,
        Err(error) => {
            tracing::error!(%error, "failed to start the announcer thread; this node cannot announce load balancer IPs");
            return;
        }
    };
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
    let mut candidates = network.candidates.subscribe();
    let mut l2_config = L2Config::default();
    let mut owned: BTreeMap<Ipv4Addr, Owner> = BTreeMap::new();
    let mut link_cache = LinkCache::default();
    let mut due = Instant::now();
    loop {
        let changed = tokio::select! {
            changed = services.changed() => match changed {
                Ok(()) => true,
                Err(_) => break,
            },
            // The sender is the agent's own, which outlives this.
            _ = candidates.changed() => true,
            change = pools.recv() => match change {
                Some(change) => apply_change(&mut l2_config.pools, change),
                None => break,
            },
            change = advertisements.recv() => match change {
                Some(change) => apply_change(&mut l2_config.advertisements, change),
                None => break,
            },
            Some(event) = events.recv() => {
                record_event(&network, &owned, event);
                false
            }
            () = tokio::time::sleep_until(due) => {
                due = Instant::now() + RESYNC_INTERVAL;
                let view = services.borrow_and_update().clone();
                // Half a list would take away addresses that are answered for.
                if view.is_synced() {
                    owned = owners(&view);
                    let nodes = candidates.borrow_and_update().clone();
                    let query = link_query(&owned, &nodes, &l2_config);
                    if let Err(error) = link_cache.refresh(query.0, query.1).await {
                        tracing::warn!(error, "failed to query the host's network interfaces");
                    }
                    let name = &network.context.config.name;
                    let new = assignments(&owned, &view, &nodes, &l2_config, &link_cache.links, name);
                    sender.send_if_modified(|old| {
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
    // Without orders the thread ends.
    drop(sender);
    let ended = tokio::task::spawn_blocking(move || thread.join()).await;
    if !matches!(ended, Ok(Ok(()))) {
        tracing::error!("the load balancer announcer thread failed");
    }
}

/// What has to be known of this machine's links: nothing where no Service has an address out of a pool.
fn link_query(
    owned: &BTreeMap<Ipv4Addr, Owner>,
    nodes: &Candidates,
    l2_config: &L2Config,
) -> (BTreeSet<Ipv4Addr>, BTreeSet<String>) {
    if owned.is_empty() {
        return Default::default();
    }
    let neighbours = nodes.values().filter_map(|node| match node.address {
        SocketAddr::V4(address) => Some(*address.ip()),
        SocketAddr::V6(_) => None,
    });
    let names = l2_config.advertisements.values();
    let names = names.flat_map(|it| it.spec.interfaces.iter().cloned());
    (
        neighbours.chain(owned.keys().copied()).collect(),
        names.collect(),
    )
}

/// Leaves word in the events of the Service that has the address.
fn record_event(network: &NodeNetwork, owned: &BTreeMap<Ipv4Addr, Owner>, event: AnnouncerEvent) {
    let (AnnouncerEvent::Started(address) | AnnouncerEvent::Conflict(address, _)) = event;
    let services = network.services.borrow().clone();
    let service = owned.get(&address);
    let Some(service) = service.and_then(|owner| services.services.get(&owner.key)) else {
        return;
    };
    let node = &network.context.config.name;
    match event {
        AnnouncerEvent::Started(_) => network.context.events.service(
            service,
            EventType::Normal,
            "nodeAssigned",
            format!("{address} is announced by node {node}"),
        ),
        AnnouncerEvent::Conflict(_, mac) => {
            let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
            network.context.events.service(
                service,
                EventType::Warning,
                "AddressConflict",
                format!("{address} is in use by another host with MAC address {mac}"),
            );
        }
    }
}
