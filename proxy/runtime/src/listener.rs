//! Manages the proxy's listeners and sets up accepted connections. A listening socket stays open as long as any
//! configured listener uses its address, so updating a listener drops no connections. An open connection keeps the
//! listener configuration with which it was accepted until the connection is drained.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio_util::sync::CancellationToken;
use trireme_http_codec::Drain;
use trireme_http_codec::h1::Transport;
use trireme_proxy_core::config::{
    ClientCertDetails, Filter, FilterChain, Listener, MetricOverride, Snapshot, TrafficDirection,
};
use trireme_proxy_core::exchange::PeerCertificate;
use trireme_proxy_core::planted::{self, Bug};

use crate::net::{Accepted, ListenOptions, Prefixed, Stream};
use crate::proxy_protocol::ConnectionAddresses;
use crate::worker::Worker;
use crate::{filter_chain, http, inspect, network_rbac, peer_cert, tcp, tls};

/// How long connections of a changed or removed listener may keep running. Istio configures Envoy with the same 45 s.
pub const DRAIN_TIME: Duration = Duration::from_secs(45);
/// Delay after a failed `accept`, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Delay before a failed bind is retried.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Envoy's default timeout for downstream TLS handshakes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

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
    fn swap(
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

    fn at_socket(&self, address: SocketAddr) -> Option<Rc<ActiveListener>> {
        self.0.borrow().bound.get(&address).cloned()
    }

    /// Finds the listener for a redirected connection among the virtual listeners, which have no socket of their own. A
    /// listener on the exact original `destination` is preferred over one on the wildcard address with the same port.
    fn at_destination(&self, destination: SocketAddr) -> Option<Rc<ActiveListener>> {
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

/// Applies a snapshot's listeners. Completes when every socket is either listening or has failed its first bind
/// attempt. Failed binds are retried in the background.
pub async fn apply(worker: &Rc<Worker>, snapshot: &Snapshot) {
    for (address, options, token) in worker.listeners.swap(snapshot, &worker.drain) {
        match worker.net.listen(address, options).await {
            Ok(listener) => {
                worker.listening(address, true);
                tokio::task::spawn_local(accept(worker.clone(), address, listener, token));
            }
            Err(error) => {
                tracing::warn!(%address, %error, "failed to bind the listener");
                worker.listening(address, false);
                let worker = worker.clone();
                tokio::task::spawn_local(async move {
                    while !token.is_cancelled() {
                        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
                        if let Ok(listener) = worker.net.listen(address, options).await {
                            worker.listening(address, true);
                            return accept(worker, address, listener, token).await;
                        }
                    }
                });
            }
        }
    }
}

async fn accept(
    worker: Rc<Worker>,
    address: SocketAddr,
    listener: Box<dyn crate::net::Listener>,
    token: CancellationToken,
) {
    let inbound = worker
        .listeners
        .at_socket(address)
        .is_some_and(|active| active.listener.direction == TrafficDirection::Inbound);
    loop {
        let accepted = tokio::select! {
            biased;
            () = token.cancelled() => return,
            () = worker.drain.accept_stopped(inbound) => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok(accepted) => {
                let Some(active) = worker.listeners.at_socket(address) else {
                    continue;
                };
                let worker = worker.clone();
                tokio::task::spawn_local(async move {
                    let _counted = worker.connections.count();
                    connection(&worker, active, accepted).await;
                });
            }
            Err(error) => {
                tracing::debug!(%address, %error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Properties of a downstream connection.
pub struct Downstream {
    /// The listener that accepted the connection.
    pub active: Rc<ActiveListener>,
    /// The client's address.
    pub peer: SocketAddr,
    /// The original destination address.
    pub destination: SocketAddr,
    /// True if the proxy terminates TLS on this connection.
    pub tls: bool,
    /// The client's verified certificate.
    pub certificate: Option<Arc<PeerCertificate>>,
    /// The identity in the certificate that the proxy presented.
    pub own_identity: Option<Arc<str>>,
    /// The matched filter chain's customizations of Istio's standard metrics.
    pub metrics: Arc<[MetricOverride]>,
    /// SNI sent by the client.
    pub server_name: Option<String>,
    /// The filter chain's name.
    pub chain: Arc<str>,
    /// Connection ID.
    pub id: u64,
}

impl Downstream {
    /// Returns the connection's source and original destination.
    #[must_use]
    pub fn addresses(&self) -> ConnectionAddresses {
        ConnectionAddresses {
            peer: self.peer,
            destination: self.destination,
        }
    }
}

async fn connection(worker: &Rc<Worker>, bound: Rc<ActiveListener>, accepted: Accepted) {
    let destination = accepted.original.unwrap_or(accepted.local);
    let active = if bound.listener.use_original_dst {
        worker
            .listeners
            .at_destination(destination)
            .unwrap_or(bound)
    } else {
        bound
    };

    let mut transport = Transport::new(accepted.stream, BytesMut::new());
    let inspectors = inspect::needed_inspectors(&active.listener, destination);
    let inspection = match inspect::inspect(&mut transport, &active.listener, inspectors).await {
        Ok(inspection) => inspection,
        Err(error) => {
            tracing::trace!(peer = %accepted.peer, %error, "listener filters failed");
            return;
        }
    };
    let skip_tls = planted::is_enabled(Bug::PlaintextAccepted)
        && !inspection.tls
        && active.listener.direction == TrafficDirection::Inbound;
    let properties = filter_chain::Connection {
        destination,
        source: accepted.peer,
        server_name: inspection.server_name.as_deref(),
        tls: inspection.tls || skip_tls,
        protocols: &inspection.protocols,
    };

    let Some(selected) = filter_chain::choose(&active.listener, &properties) else {
        worker.no_filter_chain(&active, accepted.peer, destination, &inspection);
        return;
    };
    let Some(secured) = terminate_tls(worker, selected, accepted.peer, transport, skip_tls).await
    else {
        return;
    };

    let mut transport = secured.transport;
    let protocol = secured.protocol;
    let downstream = Downstream {
        active: active.clone(),
        peer: accepted.peer,
        destination,
        tls: selected.tls.is_some(),
        certificate: secured.certificate,
        own_identity: secured.own_identity,
        metrics: selected.metrics.clone(),
        server_name: inspection.server_name,
        chain: selected.name.clone(),
        id: worker.next_connection(),
    };
    if let Some(details) = network_rbac::denial_reason(worker, selected, &downstream).await {
        tracing::debug!(peer = %downstream.peer, %destination, details, "connection denied by authorization");
        if let Filter::Tcp(proxy) = &selected.filter {
            tcp::log_denied(worker, &downstream, proxy, &details);
        }
        return;
    }

    match &selected.filter {
        Filter::Http(manager) => {
            http::serve(worker, downstream, manager, transport, protocol).await
        }
        Filter::Tcp(proxy) => tcp::serve(worker, downstream, proxy, transport).await,
        Filter::Close => {
            let _ = std::future::poll_fn(|context| transport.poll_shutdown(context)).await;
        }
    }
}

/// A connection after optional TLS termination.
struct TlsTermination {
    transport: Transport,
    /// The negotiated ALPN protocol.
    protocol: Option<Vec<u8>>,
    certificate: Option<Arc<PeerCertificate>>,
    own_identity: Option<Arc<str>>,
}

/// Performs the server-side TLS handshake if the filter chain requires TLS. `skip_tls` is false in normal operation. It
/// is true only when the deliberate `PlaintextAccepted` bug is enabled to check that the simulator detects it.
async fn terminate_tls(
    worker: &Rc<Worker>,
    chain: &FilterChain,
    from: SocketAddr,
    transport: Transport,
    skip_tls: bool,
) -> Option<TlsTermination> {
    let Some(tls) = chain.tls.as_ref().filter(|_| !skip_tls) else {
        return Some(TlsTermination {
            transport,
            protocol: None,
            certificate: None,
            own_identity: None,
        });
    };

    let server_tls = match worker.server_tls(tls) {
        Ok(server_tls) => server_tls,
        Err(error) => {
            tracing::warn!(chain = %chain.name, %error, "failed to build the downstream TLS configuration");
            return None;
        }
    };
    let (io, input, _) = transport.into_parts();
    let acceptor = tokio_rustls::TlsAcceptor::from(server_tls.config.clone());
    let accepting = acceptor.accept(Prefixed::new(io, input));
    let timeout = chain.handshake_timeout.unwrap_or(HANDSHAKE_TIMEOUT);
    match tokio::time::timeout(timeout, accepting).await {
        Ok(Ok(stream)) => {
            let session = stream.get_ref().1;
            let protocol = session.alpn_protocol().map(<[u8]>::to_vec);
            let details = match &chain.filter {
                Filter::Http(manager) => manager.client_cert_details,
                Filter::Tcp(_) | Filter::Close => ClientCertDetails::default(),
            };
            let presented = session.peer_certificates().and_then(<[_]>::first);
            let certificate =
                presented.map(|presented| peer_cert::client(presented, details, &server_tls.uris));
            // Close the connection if the client certificate cannot be parsed.
            let certificate = certificate.transpose().ok()?.map(Arc::new);
            Some(TlsTermination {
                transport: Transport::new(Box::new(stream) as Stream, BytesMut::new()),
                protocol,
                certificate,
                own_identity: server_tls.uris.first().map(|uri| uri.as_str().into()),
            })
        }
        Ok(Err(error)) => {
            match tls::rejection_reason(&error) {
                Some(reason) if worker.may_log(reason) => {
                    tracing::warn!(chain = %chain.name, peer = %from, reason, %error, "rejected a downstream TLS connection");
                }
                _ => {
                    tracing::debug!(chain = %chain.name, %error, "downstream TLS handshake failed")
                }
            }
            None
        }
        Err(_) => None,
    }
}
