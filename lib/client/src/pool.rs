//! Connection pool of a client, and the selection of a server for each attempt.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use trireme_atomic_file::KnownServers;
use trireme_sync::lock;

use crate::connect::{self, Dialer};
use crate::error::Error;

/// Minimum time between two failovers away from a server that is slow but still reports quorum. The limit is needed
/// because every server is slow in an overloaded cluster. Each failover costs a TLS handshake and restarts the client's
/// watches.
const MIN_SUSPICION_INTERVAL: Duration = Duration::from_secs(30);

/// A lazily established connection to one address.
pub(crate) struct Connection {
    pub address: String,
    pub channel: Channel,
    /// True if the server's last report on this connection was that it has no quorum.
    pub lacks_quorum: AtomicBool,
    /// Set to true when this connection's server lacks quorum and the client has found another server that has quorum.
    /// Calls that are pending on this connection will not succeed, so they stop waiting after a short grace period.
    pub abandoned: watch::Sender<bool>,
}

/// The addresses that a call may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The call may use any server: the addresses that the client was configured with, and the cluster members that it
    /// has discovered.
    Cluster,
    /// The call may use only the addresses that the client was configured with, and no discovered cluster members.
    Configured,
}

pub(crate) struct Pool {
    pub configured: Vec<String>,
    pub tls: Arc<rustls::ClientConfig>,
    pub dialer: Dialer,
    pub known: watch::Sender<KnownServers>,
    /// The connection to a server that currently reports quorum, if the client has found one. Calls with
    /// [`Scope::Cluster`] try this connection first.
    pub confirmed: watch::Sender<Option<Arc<Connection>>>,
    state: Mutex<State>,
    names: OnceLock<Box<InternedAddress>>,
}

struct State {
    /// The server address that new calls try first, as long as no server is known to have quorum.
    preferred: String,
    connections: BTreeMap<String, Arc<Connection>>,
    last_suspected_at: Option<Instant>,
}

/// A node of an append-only linked list of addresses. The list keeps each address alive for the life of the pool, so
/// that [`Pool::preferred`] can return a reference to it.
struct InternedAddress {
    address: String,
    next: OnceLock<Box<InternedAddress>>,
}

/// Returns the address that follows `address` in `all`, which must not be empty.
fn successor(all: &[String], address: &str) -> String {
    let position = all.iter().position(|candidate| candidate == address);
    all[position.map_or(0, |index| (index + 1) % all.len())].clone()
}

impl Pool {
    pub fn new(
        configured: Vec<String>,
        tls: Arc<rustls::ClientConfig>,
        dialer: Dialer,
        known: watch::Sender<KnownServers>,
    ) -> Result<Pool, Error> {
        let preferred = known.borrow().first(&configured).cloned();
        let Some(preferred) = preferred.filter(|_| !configured.is_empty()) else {
            return Err(Error::Request("no server addresses given".to_string()));
        };
        let pool = Pool {
            configured,
            tls,
            dialer,
            known,
            confirmed: watch::Sender::new(None),
            state: Mutex::new(State {
                preferred,
                connections: BTreeMap::new(),
                last_suspected_at: None,
            }),
            names: OnceLock::new(),
        };
        // Reject malformed addresses here rather than at the first call.
        for address in &pool.configured {
            pool.connection(address)?;
        }
        Ok(pool)
    }

    pub fn addresses(&self, scope: Scope) -> Vec<String> {
        match scope {
            Scope::Cluster => self.known.borrow().candidates(&self.configured),
            Scope::Configured => self.configured.clone(),
        }
    }

    /// Returns the address of the server that the next call will try first.
    pub fn preferred(&self) -> &str {
        let address = match self.current(Scope::Cluster) {
            Some(connection) => connection.address.clone(),
            None => lock(&self.state).preferred.clone(),
        };
        let mut slot = &self.names;
        loop {
            let name = slot.get_or_init(|| {
                let address = address.clone();
                let next = OnceLock::new();
                Box::new(InternedAddress { address, next })
            });
            if name.address == address {
                return &name.address;
            }
            slot = &name.next;
        }
    }

    /// Creates a new connection to `address` without adding it to the pool. Calls start to use it only after it is
    /// passed to [`Pool::confirm`].
    pub fn dial(&self, address: &str) -> Result<Arc<Connection>, Error> {
        let channel =
            connect::channel(address, self.tls.clone(), self.dialer.clone()).map_err(|error| {
                Error::Request(format!("invalid server address {address:?}: {error}"))
            })?;
        Ok(Arc::new(Connection {
            address: address.to_owned(),
            channel,
            lacks_quorum: AtomicBool::new(false),
            abandoned: watch::Sender::new(false),
        }))
    }

    /// Returns the shared connection to an address.
    pub fn connection(&self, address: &str) -> Result<Arc<Connection>, Error> {
        let mut state = lock(&self.state);
        if let Some(connection) = state.connections.get(address) {
            return Ok(connection.clone());
        }
        let connection = self.dial(address)?;
        let connections = &mut state.connections;
        connections.insert(address.to_owned(), connection.clone());
        Ok(connection)
    }

    fn current(&self, scope: Scope) -> Option<Arc<Connection>> {
        match scope {
            Scope::Cluster => self.confirmed.borrow().clone(),
            Scope::Configured => None,
        }
    }

    /// Returns the connection for the first attempt of a call.
    pub fn first(&self, scope: Scope) -> Result<Arc<Connection>, Error> {
        if let Some(connection) = self.current(scope) {
            return Ok(connection);
        }
        let preferred = lock(&self.state).preferred.clone();
        match scope == Scope::Cluster || self.configured.contains(&preferred) {
            true => self.connection(&preferred),
            false => self.connection(&self.configured[0]),
        }
    }

    /// Returns the connection for a call's next attempt, after the attempt on `failed` did not succeed.
    ///
    /// If a server is known to have quorum, the call tries that server once, and `tried` records that it did. Later
    /// attempts rotate through all addresses. This rotation does not change the server that other calls use.
    pub fn next(
        &self,
        scope: Scope,
        failed: &Arc<Connection>,
        tried: &mut Option<Arc<Connection>>,
    ) -> Result<Arc<Connection>, Error> {
        let all = self.addresses(scope);
        let next = successor(&all, &failed.address);
        let Some(confirmed) = self.current(scope) else {
            let mut state = lock(&self.state);
            if state.preferred == failed.address {
                state.preferred.clone_from(&next);
            }
            // Retry on the pool's preferred address, which a concurrent call may already have changed to a working
            // server.
            let preferred = Some(state.preferred.clone()).filter(|address| all.contains(address));
            drop(state);
            return self.connection(&preferred.unwrap_or(next));
        };
        let before = tried.replace(confirmed.clone());
        let is_used = |connection: &Arc<Connection>| Arc::ptr_eq(connection, &confirmed);
        match is_used(failed) || before.as_ref().is_some_and(is_used) {
            true => self.connection(&next),
            false => Ok(confirmed),
        }
    }

    /// Returns all addresses in the order in which to look for a server with quorum.
    pub fn search_order(&self) -> Vec<String> {
        let mut all = self.addresses(Scope::Cluster);
        let preferred = lock(&self.state).preferred.clone();
        let start = all.iter().position(|address| *address == preferred);
        all.rotate_left(start.unwrap_or(0));
        let known = self.known.borrow();
        all.sort_by_key(|address| {
            (
                !known.others.contains(address),
                !known.members.contains(address),
            )
        });
        all
    }

    /// Makes `connection`, whose server has reported quorum, the connection that new calls and watches use. The pool's
    /// other connections close once they are idle.
    pub fn confirm(&self, connection: &Arc<Connection>) {
        let mut state = lock(&self.state);
        state.preferred.clone_from(&connection.address);
        let only = BTreeMap::from([(connection.address.clone(), connection.clone())]);
        for other in std::mem::replace(&mut state.connections, only).values() {
            if other.lacks_quorum.load(Ordering::Relaxed) {
                other.abandoned.send_replace(true);
            }
        }
        self.confirmed.send_replace(Some(connection.clone()));
    }

    /// Waits until the client has found a server with quorum, which may replace the current one.
    pub async fn next_confirmation(&self) {
        let mut confirmed = self.confirmed.subscribe();
        while confirmed.changed().await.is_ok() && confirmed.borrow().is_none() {}
    }

    /// Stops preferring this connection's server. If new calls currently try its address first, they try the next
    /// address in the list first from now on.
    pub fn leave(&self, connection: &Connection) {
        let next = successor(&self.addresses(Scope::Cluster), &connection.address);
        let mut state = lock(&self.state);
        if state.preferred == connection.address {
            state.preferred = next;
        }
    }

    /// Fails over from a server that did not respond in time, even if it reports quorum.
    pub fn suspect(&self, connection: &Arc<Connection>) {
        if let Some(confirmed) = self.current(Scope::Cluster) {
            let mut state = lock(&self.state);
            let is_recent = |at: Instant| at.elapsed() < MIN_SUSPICION_INTERVAL;
            if !Arc::ptr_eq(&confirmed, connection)
                || state.last_suspected_at.is_some_and(is_recent)
            {
                return;
            }
            state.last_suspected_at = Some(Instant::now());
            // Remove the slow connection from the pool. If its address is a load balancer, only a new connection can
            // reach a different server.
            state.connections.remove(&connection.address);
            drop(state);
            self.leave(connection);
            self.confirmed.send_replace(None);
        } else {
            self.leave(connection);
        }
    }
}
