//! The active listeners of one worker, indexed by name and address. A listener that is changed or removed is drained.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trireme_http_codec::Drain;
use trireme_proxy_core::config::{Listener, Snapshot};

use crate::net::ListenOptions;

/// How long connections of a changed or removed listener may keep running. Istio configures Envoy with the same 45 s.
const DRAIN_TIME: Duration = Duration::from_secs(45);

/// An active listener and the drain signal of its connections.
pub struct ActiveListener {
    /// The listener's configuration.
    pub listener: Arc<Listener>,
    /// Drain signal for the listener's connections.
    pub drain: Drain,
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
    ) -> Vec<(SocketAddr, ListenOptions, CancellationToken)> {
        let mut tables = self.0.borrow_mut();
        let mut next = Tables::default();
        let mut opening = Vec::new();
        for (name, listener) in snapshot.listeners.iter() {
            let active = match tables.by_name.remove(name) {
                Some(old)
                    if Arc::ptr_eq(&old.listener, listener) || *old.listener == **listener =>
                {
                    old
                }
                old => {
                    if let Some(old) = old {
                        start_draining(&old);
                    }
                    Rc::new(ActiveListener {
                        listener: listener.clone(),
                        drain: drain.child(),
                    })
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
            start_draining(removed);
        }
        for socket in tables.sockets.values() {
            socket.cancel();
        }
        *tables = next;
        opening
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

fn start_draining(active: &Rc<ActiveListener>) {
    active.drain.start();
    let drain = active.drain.clone();
    tokio::task::spawn_local(async move {
        tokio::time::sleep(DRAIN_TIME).await;
        drain.close();
    });
}
