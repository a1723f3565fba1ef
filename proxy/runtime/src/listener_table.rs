//! The active listeners of one worker, indexed by name and address. As in Envoy, an update drains only the
//! connections of the filter chains that it changes or removes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trireme_http_codec::Drain;
use trireme_proxy_core::config::{
    Filter, FilterChain, HttpConnectionManager, Listener, Snapshot, TrafficDirection,
};

use crate::net::ListenOptions;

/// How long connections of a changed or removed filter chain may keep running. Istio configures Envoy with the same 45 s.
const DRAIN_TIME: Duration = Duration::from_secs(45);

/// An active listener and the drain signals of its connections.
pub struct ActiveListener {
    /// The listener's configuration.
    pub listener: Arc<Listener>,
    /// The configuration as it was received. It equals `listener`, but does not share the state of older filter chains.
    received: Arc<Listener>,
    /// The drain signal of each filter chain, in the order of [`Listener::all_chains`].
    drains: Vec<Drain>,
}

impl ActiveListener {
    /// Activates `listener`. Each filter chain that is the same as in `previous` keeps its connections, and the other
    /// chains of `previous` are drained.
    fn new(listener: &Arc<Listener>, previous: Option<&ActiveListener>, parent: &Drain) -> Self {
        let Some(previous) = previous else {
            return ActiveListener {
                listener: listener.clone(),
                received: listener.clone(),
                drains: listener.all_chains().map(|_| parent.child()).collect(),
            };
        };

        // The policies of a newly declared inbound port must also reach the connections that a catch-all chain accepted.
        let has_new_ports = listener.direction == TrafficDirection::Inbound
            && !chain_ports(listener).is_subset(&chain_ports(&previous.listener));
        let mut unused: Vec<_> = previous
            .listener
            .all_chains()
            .zip(&previous.drains)
            .collect();
        let received = listener.clone();
        let mut listener = Listener::clone(listener);
        let mut drains = Vec::new();
        let chains = listener.filter_chains.iter_mut();
        for chain in chains.chain(&mut listener.default_filter_chain) {
            let may_keep = !has_new_ports || chain.matches.destination_port.is_some();
            let same = unused
                .iter()
                .position(|(old, _)| may_keep && **old == *chain);
            match same.map(|index| unused.swap_remove(index)) {
                Some((old, drain)) => {
                    // Old and new connections must share the chain's state, such as its rate limit buckets.
                    chain.clone_from(old);
                    drains.push(drain.clone());
                }
                None => drains.push(parent.child()),
            }
        }

        start_draining(unused.into_iter().map(|(_, drain)| drain.clone()).collect());
        ActiveListener {
            listener: Arc::new(listener),
            received,
            drains,
        }
    }

    /// Returns the drain signal for the connections of `chain`, which must be borrowed from this listener.
    pub fn drain_of(&self, chain: &FilterChain) -> Option<&Drain> {
        let mut chains = self.listener.all_chains();
        self.drains
            .get(chains.position(|own| std::ptr::eq(own, chain))?)
    }
}

fn chain_ports(listener: &Listener) -> BTreeSet<u16> {
    let chains = listener.filter_chains.iter();
    chains
        .filter_map(|chain| chain.matches.destination_port)
        .collect()
}

#[derive(Default)]
struct Tables {
    by_name: BTreeMap<Arc<str>, Rc<ActiveListener>>,
    /// Listeners that bind a socket, by socket address.
    bound: BTreeMap<SocketAddr, Rc<ActiveListener>>,
    /// Virtual listeners, which bind no socket and receive redirected connections, keyed by original destination.
    virtual_listeners: BTreeMap<SocketAddr, Rc<ActiveListener>>,
    sockets: BTreeMap<SocketAddr, CancellationToken>,
}

/// The listeners of one worker.
#[derive(Default)]
pub struct Listeners(RefCell<Tables>);

fn addresses(listener: &Listener) -> impl Iterator<Item = SocketAddr> + '_ {
    std::iter::once(listener.address).chain(listener.additional_addresses.iter().copied())
}

impl Listeners {
    /// Replaces this worker's listeners with those in the configuration `snapshot`. Returns the listening addresses
    /// that are new, for which the caller must open sockets.
    pub(crate) fn swap(
        &self,
        snapshot: &Snapshot,
        drain: &Drain,
        inbound_drain: &Drain,
    ) -> Vec<(SocketAddr, ListenOptions, CancellationToken)> {
        let mut tables = self.0.borrow_mut();
        let mut next = Tables::default();
        let mut opening = Vec::new();
        for (name, listener) in snapshot.listeners.iter() {
            let active = match tables.by_name.remove(name) {
                Some(old)
                    if Arc::ptr_eq(&old.received, listener) || *old.received == **listener =>
                {
                    old
                }
                old => {
                    let parent = match listener.direction {
                        TrafficDirection::Inbound => inbound_drain,
                        TrafficDirection::Outbound | TrafficDirection::Unspecified => drain,
                    };
                    Rc::new(ActiveListener::new(listener, old.as_deref(), parent))
                }
            };
            for address in addresses(listener) {
                if listener.bind_to_port {
                    let token = match tables.sockets.remove(&address) {
                        Some(open) => open,
                        None => {
                            let token = CancellationToken::new();
                            let options = ListenOptions {
                                original_destination: listener.use_original_dst
                                    || listener.listener_filters.original_dst,
                                transparent: listener.transparent,
                            };
                            opening.push((address, options, token.clone()));
                            token
                        }
                    };
                    next.sockets.insert(address, token);
                    next.bound.insert(address, active.clone());
                } else {
                    next.virtual_listeners.insert(address, active.clone());
                }
            }
            next.by_name.insert(name.clone(), active);
        }

        for removed in tables.by_name.values() {
            start_draining(removed.drains.clone());
        }
        for socket in tables.sockets.values() {
            socket.cancel();
        }
        *tables = next;
        opening
    }

    /// Returns the connection manager, with its drain signal, that has replaced `manager` of the listener `old`: that of the current chain with the
    /// same match and TLS settings.
    pub(crate) fn successor(
        &self,
        old: &ActiveListener,
        manager: &Arc<HttpConnectionManager>,
    ) -> Option<(Arc<HttpConnectionManager>, Drain)> {
        let mut old_chains = old.listener.all_chains();
        let old_chain = old_chains.find(
            |chain| matches!(&chain.filter, Filter::Http(own) if Arc::ptr_eq(own, manager)),
        )?;
        let tables = self.0.borrow();
        let active = tables.by_name.get(&old.listener.name)?;
        let mut chains = active.listener.all_chains();
        let chain = chains
            .find(|chain| chain.matches == old_chain.matches && chain.tls == old_chain.tls)?;
        match &chain.filter {
            Filter::Http(current) if !Arc::ptr_eq(current, manager) => {
                Some((current.clone(), active.drain_of(chain)?.clone()))
            }
            Filter::Http(_) | Filter::Tcp(_) | Filter::Close => None,
        }
    }

    /// Returns true if a listener is configured to bind `address`.
    pub fn binds(&self, address: SocketAddr) -> bool {
        self.0.borrow().sockets.contains_key(&address)
    }

    /// Returns the listener that binds `address`.
    pub(crate) fn at_socket(&self, address: SocketAddr) -> Option<Rc<ActiveListener>> {
        self.0.borrow().bound.get(&address).cloned()
    }

    /// Finds the listener for a redirected connection among the virtual listeners, which have no socket of their own. A
    /// listener on the exact original `destination` is preferred over one on the wildcard address with the same port.
    pub(crate) fn at_destination(&self, destination: SocketAddr) -> Option<Rc<ActiveListener>> {
        let tables = self.0.borrow();
        let any = match destination {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        let any = SocketAddr::new(any, destination.port());
        tables
            .virtual_listeners
            .get(&destination)
            .or_else(|| tables.virtual_listeners.get(&any))
            .cloned()
    }

    /// Stops accepting connections on all sockets.
    pub fn close(&self) {
        for socket in self.0.borrow().sockets.values() {
            socket.cancel();
        }
    }
}

fn start_draining(drains: Vec<Drain>) {
    if drains.is_empty() {
        return;
    }
    drains.iter().for_each(Drain::start);
    tokio::task::spawn_local(async move {
        tokio::time::sleep(DRAIN_TIME).await;
        drains.iter().for_each(Drain::close);
    });
}
