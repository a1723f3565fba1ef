//! A BGP speaker that only advertises. The router withdraws a session's routes when the session ends or times out.

use super::session::{self, Connection, Routes};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;
use trireme_model::metallb::bgp::Peer;

/// The established sessions.
pub(crate) type Connections = BTreeMap<Peer, Connection>;

type FailureHandler = Arc<dyn Fn(String) + Send + Sync>;

/// Maintains a session with each peer. Dropping it abandons the sessions without ending them.
pub(crate) struct Speaker {
    /// The routes of each peer. Dropping a sender makes its task end the session.
    routes: BTreeMap<Peer, watch::Sender<Routes>>,
    tasks: JoinSet<()>,
    connections: watch::Sender<Connections>,
    on_failure: FailureHandler,
}

impl Speaker {
    pub fn new(on_failure: impl Fn(String) + Send + Sync + 'static) -> Speaker {
        Speaker {
            routes: BTreeMap::new(),
            tasks: JoinSet::new(),
            connections: watch::Sender::default(),
            on_failure: Arc::new(on_failure),
        }
    }

    /// Continues a session that another process has established.
    pub fn resume(&mut self, peer: Peer, connection: Connection, routes: Routes) {
        self.connections
            .send_modify(|all| drop(all.insert(peer.clone(), connection.clone())));
        self.start(peer, Some(connection), routes);
    }

    /// Sets the routes of all peers. A session opens with its first route, so that it does not compete with MetalLB's.
    pub fn advertise(&mut self, desired: BTreeMap<Peer, Routes>) {
        while self.tasks.try_join_next().is_some() {}
        self.routes.retain(|peer, _| desired.contains_key(peer));
        for (peer, routes) in desired {
            match self.routes.get(&peer) {
                Some(sender) if *sender.borrow() != routes => drop(sender.send_replace(routes)),
                None if !routes.is_empty() => self.start(peer, None, routes),
                _ => {}
            }
        }
    }

    pub fn connections(&self) -> watch::Receiver<Connections> {
        self.connections.subscribe()
    }

    /// Stops reading and writing, so that another process can continue the sessions.
    pub async fn suspend(&mut self) {
        self.tasks.shutdown().await;
    }

    fn start(&mut self, peer: Peer, connection: Option<Connection>, routes: Routes) {
        let (sender, routes) = watch::channel(routes);
        let task = PeerTask {
            peer: peer.clone(),
            routes,
            connections: self.connections.clone(),
            on_failure: self.on_failure.clone(),
        };
        self.tasks.spawn(task.run(connection));
        self.routes.insert(peer, sender);
    }
}

impl Drop for Speaker {
    fn drop(&mut self) {
        // A task that saw its sender disappear would send a Cease.
        self.tasks.abort_all();
    }
}

struct PeerTask {
    peer: Peer,
    routes: watch::Receiver<Routes>,
    connections: watch::Sender<Connections>,
    on_failure: FailureHandler,
}

impl PeerTask {
    async fn run(mut self, mut resumed: Option<Connection>) {
        let mut last_failure = String::new();
        while self.is_configured() || resumed.is_some() {
            let connection = match resumed.take() {
                Some(connection) => Ok(connection),
                None => session::connect(&self.peer).await.inspect(|_| {
                    tracing::info!(peer = self.peer.name, "established a BGP session");
                    last_failure.clear();
                }),
            };
            let error = match connection {
                Ok(connection) => self.exchange(connection).await,
                Err(error) => error,
            };
            if !self.is_configured() {
                return;
            }

            let Peer { name, address, .. } = &self.peer;
            let failure = format!("the BGP session with {name} at {address} failed: {error}");
            if failure != last_failure {
                tracing::warn!("{failure}");
                last_failure.clone_from(&failure);
                (self.on_failure)(failure);
            }
            tokio::time::sleep(self.peer.connect_time).await;
        }
    }

    fn is_configured(&self) -> bool {
        self.routes.has_changed().is_ok()
    }

    async fn exchange(&mut self, connection: Connection) -> session::SessionError {
        let socket = connection.socket.clone();
        let publish = |connection: &Connection| {
            self.connections.send_if_modified(|all| {
                let previous = all.insert(self.peer.clone(), connection.clone());
                previous.is_none_or(|previous| {
                    previous.state != connection.state || !Arc::ptr_eq(&previous.socket, &socket)
                })
            });
        };
        let Err(error) = session::exchange(connection, &self.peer, &mut self.routes, publish).await;

        // The peer may have been removed and added again, and have a new connection already.
        self.connections
            .send_modify(|all| all.retain(|_, other| !Arc::ptr_eq(&other.socket, &socket)));
        error
    }
}
