//! Addresses of load balancers that are this node's turn to answer for: who is to do so, and the thread that does it.

mod announcer;
mod derive;
mod message;

use crate::network::NodeNetwork;
use announcer::{Announcer, News};
pub(crate) use derive::Candidates;
use derive::{Candidate, Links, Owner, Wishes, orders, owners};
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
const GATHER: Duration = Duration::from_millis(20);
/// This machine's links are looked at this often: they come and go without a word.
const RESYNC: Duration = Duration::from_secs(10);
/// Pause between questions whether the API knows of pools.
const RETRY: Duration = Duration::from_secs(5);
/// News that wait to be told: more than an outage of the API brings up at a node with all addresses of a pool.
const NEWS_MAX: usize = 256;

/// Takes note of a change of a node; true if that matters here.
pub(crate) fn take_node(candidates: &mut Candidates, change: &Change) -> bool {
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
fn take<T: Typed>(all: &mut BTreeMap<String, T>, change: Change) -> bool {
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
                    tracing::warn!(key, %error, "an object about address pools cannot be read");
                    false
                }
            }
        }
        Change::Delete(object) => all.remove(&key(&object)).is_some(),
        Change::Progress { .. } => false,
    }
}

/// Waits for an API that knows of pools: where a server of an older release answers, there are none.
async fn served(network: &NodeNetwork) {
    let options = ListOptions::default();
    while let Err(error) = network
        .context
        .client
        .list(kinds::L2_ADVERTISEMENT, &options)
        .await
    {
        tracing::debug!(%error, "address pools cannot be listed");
        tokio::time::sleep(RETRY).await;
    }
}

/// What was asked of this machine's links, and the answer.
#[derive(Clone, Default)]
struct Looked {
    addresses: BTreeSet<Ipv4Addr>,
    names: BTreeSet<String>,
    links: Links,
    at: Option<Instant>,
}

impl Looked {
    /// Looks again where something else is asked, or the answer is old.
    async fn look(
        &mut self,
        addresses: BTreeSet<Ipv4Addr>,
        names: BTreeSet<String>,
    ) -> Result<(), String> {
        let is_fresh = self.at.is_some_and(|at| at.elapsed() < RESYNC);
        if is_fresh && addresses == self.addresses && names == self.names {
            return Ok(());
        }
        let asked = (addresses.clone(), names.clone());
        let look = move || -> Result<Links, NetworkError> {
            Ok(Links {
                near: segment::links_to(asked.0)?,
                named: segment::links_named(asked.1)?,
            })
        };
        let links = tokio::task::spawn_blocking(look).await;
        let links = links.map_err(|error| error.to_string())?;
        *self = Looked {
            addresses,
            names,
            links: links.map_err(|error| error.to_string())?,
            at: Some(Instant::now()),
        };
        Ok(())
    }
}

/// Keeps the announcer told of what is this node's turn, until `shutdown`.
pub(crate) async fn follow(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    tokio::select! {
        () = served(&network) => {}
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
    let (news, mut heard) = mpsc::channel(NEWS_MAX);
    let announcer = Announcer {
        address: SocketAddr::new(own, network.context.config.listen.port()),
        orders: receiver,
        news,
    };
    let runtime = Handle::current();
    let thread = std::thread::Builder::new().name("announcer".to_owned());
    let thread = match thread.spawn(move || announcer.run(&runtime)) {
        Ok(thread) => thread,
        Err(error) => {
            tracing::error!(%error, "no load balancer's address is announced from here");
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
    let mut wishes = Wishes::default();
    let mut owned: BTreeMap<Ipv4Addr, Owner> = BTreeMap::new();
    let mut looked = Looked::default();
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
                Some(change) => take(&mut wishes.pools, change),
                None => break,
            },
            change = advertisements.recv() => match change {
                Some(change) => take(&mut wishes.advertisements, change),
                None => break,
            },
            Some(news) = heard.recv() => {
                tell(&network, &owned, news);
                false
            }
            () = tokio::time::sleep_until(due) => {
                due = Instant::now() + RESYNC;
                let view = services.borrow_and_update().clone();
                // Half a list would take away addresses that are answered for.
                if view.complete() {
                    owned = owners(&view);
                    let nodes = candidates.borrow_and_update().clone();
                    let asked = asked(&owned, &nodes, &wishes);
                    if let Err(error) = looked.look(asked.0, asked.1).await {
                        tracing::warn!(error, "this machine's links are not known");
                    }
                    let name = &network.context.config.name;
                    let new = orders(&owned, &view, &nodes, &wishes, &looked.links, name);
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
            due = due.min(Instant::now() + GATHER);
        }
    }
    // Without orders the thread ends.
    drop(sender);
    let ended = tokio::task::spawn_blocking(move || thread.join()).await;
    if !matches!(ended, Ok(Ok(()))) {
        tracing::error!("the thread that announces addresses failed");
    }
}

/// What has to be known of this machine's links: nothing where no Service has an address out of a pool.
fn asked(
    owned: &BTreeMap<Ipv4Addr, Owner>,
    nodes: &Candidates,
    wishes: &Wishes,
) -> (BTreeSet<Ipv4Addr>, BTreeSet<String>) {
    if owned.is_empty() {
        return Default::default();
    }
    let neighbours = nodes.values().filter_map(|node| match node.address {
        SocketAddr::V4(address) => Some(*address.ip()),
        SocketAddr::V6(_) => None,
    });
    let names = wishes.advertisements.values();
    let names = names.flat_map(|it| it.spec.interfaces.iter().cloned());
    (
        neighbours.chain(owned.keys().copied()).collect(),
        names.collect(),
    )
}

/// Leaves word in the events of the Service that has the address.
fn tell(network: &NodeNetwork, owned: &BTreeMap<Ipv4Addr, Owner>, news: News) {
    let (News::Began(address) | News::Contested(address, _)) = news;
    let services = network.services.borrow().clone();
    let service = owned.get(&address);
    let Some(service) = service.and_then(|owner| services.services.get(&owner.key)) else {
        return;
    };
    let node = &network.context.config.name;
    match news {
        News::Began(_) => network.context.events.service(
            service,
            EventType::Normal,
            "nodeAssigned",
            format!("{address} is announced by node {node}"),
        ),
        News::Contested(_, hardware) => {
            let hardware = hardware.map(|byte| format!("{byte:02x}")).join(":");
            network.context.events.service(
                service,
                EventType::Warning,
                "AddressConflict",
                format!(
                    "{address} is in use by another machine, whose hardware address is {hardware}"
                ),
            );
        }
    }
}
