//! Binds the proxy's listeners and sets up accepted connections. A listening socket stays open as long as any
//! configured listener uses its address, so updating a listener drops no connections. An open connection keeps the
//! listener configuration with which it was accepted until the connection is drained.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio_util::sync::CancellationToken;
use trireme_http_codec::h1::Transport;
use trireme_proxy_core::config::{
    ClientCertDetails, Filter, FilterChain, Snapshot, TrafficDirection,
};
use trireme_proxy_core::peer_certificate::{PeerCertificate, TlsSession};
use trireme_proxy_core::planted::{self, Bug};

use crate::downstream::Downstream;
use crate::listener_table::ActiveListener;
use crate::net::{Accepted, Prefixed, Stream};
use crate::proxy_protocol::ConnectionAddresses;
use crate::worker::Worker;
use crate::{filter_chain, http, inspect, network_rbac, peer_cert, proxy_protocol, tcp, tls};

/// Delay after a failed `accept`, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Delay before a failed bind is retried.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Envoy's default timeout for downstream TLS handshakes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// Applies a snapshot's listeners. Completes when every socket is either listening or has failed its first bind
/// attempt. Failed binds are retried in the background.
pub async fn apply(worker: &Rc<Worker>, snapshot: &Snapshot) {
    for (address, options, token) in
        worker
            .listeners
            .swap(snapshot, &worker.drain, &worker.inbound_drain)
    {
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
    let mut addresses = ConnectionAddresses {
        peer: accepted.peer,
        destination,
    };
    if active.listener.listener_filters.proxy_protocol {
        match proxy_protocol::read(&mut transport).await {
            Ok(reported) => addresses = reported.unwrap_or(addresses),
            Err(error) => {
                if error.kind() == std::io::ErrorKind::InvalidData
                    && worker.may_log("PROXY protocol")
                {
                    tracing::warn!(peer = %accepted.peer, %error, "rejected a connection");
                }
                return;
            }
        }
    }
    let ConnectionAddresses { peer, destination } = addresses;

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
        source: peer,
        server_name: inspection.server_name.as_deref(),
        tls: inspection.tls || skip_tls,
        protocols: &inspection.protocols,
    };

    let Some(selected) = filter_chain::choose(&active.listener, &properties) else {
        worker.no_filter_chain(&active, peer, destination, &inspection);
        return;
    };
    let Some(secured) = terminate_tls(worker, selected, peer, transport, skip_tls).await else {
        return;
    };
    // A client may have delayed its first bytes until the chain, and with it the policies, were replaced.
    let Some(drain) = active.drain_of(selected).filter(|drain| !drain.is_closed()) else {
        return;
    };

    let mut transport = secured.transport;
    let protocol = secured.protocol;
    // The box keeps the copies that moves leave behind out of the task, which lives as long as the connection.
    let downstream = Box::new(Downstream {
        active: active.clone(),
        drain: drain.clone(),
        peer,
        direct_peer: accepted.peer,
        destination,
        tls: selected.tls.is_some(),
        tls_session: secured.session,
        certificate: secured.certificate,
        own_identity: secured.own_identity,
        metrics: selected.metrics.clone(),
        server_name: inspection.server_name,
        chain: selected.name.clone(),
        id: worker.next_connection(),
    });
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
        Filter::Tcp(proxy) => tcp::serve(worker, *downstream, proxy, transport).await,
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
    session: Option<TlsSession>,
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
            session: None,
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
                session: tls::session(session),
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
