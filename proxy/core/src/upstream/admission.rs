//! Connection pool admission: decides whether a request gets a connection, waits or is rejected by the cluster's
//! circuit breakers. The rules are those of Envoy's connection pools. The pools themselves, with their sockets and idle
//! connections, are in the proxy's runtime crate.

use std::sync::Arc;

use super::cluster::ClusterState;
use super::host::{ActiveRequest, Host, OpenConnection};
use super::stats::ClusterStats;
use crate::circuit_breaker::{Permit, Resource};
use crate::config::Priority;
use crate::planted;

/// The current state of a connection pool. There is one pool per host, priority and protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolView {
    /// Whether a connection can accept a stream immediately.
    pub ready: bool,
    /// Number of requests that the connections still being opened will be able to carry at once. An HTTP/1 connection
    /// counts as one.
    pub connecting_capacity: u32,
    /// Number of pending requests.
    pub pending: u32,
    /// Number of connections that are open or being opened.
    pub connections: u32,
}

/// The admission decision for a request at a connection pool.
#[derive(Debug)]
pub enum Admission {
    /// The request gets a stream on a ready connection.
    Attach(Lease),
    /// The request is queued until a connection is available. If the `ConnectionPermit` is `Some`, the connection pool
    /// must also open a new connection.
    Wait(PendingPermit, Option<ConnectionPermit>),
    /// A circuit breaker rejects the request. The caller must fail the attempt with Envoy's `overflow` reset reason.
    Overflow,
}

/// An active request's circuit breaker slot, held until the attempt ends.
#[derive(Debug)]
#[must_use]
pub struct Lease {
    _request: Permit,
    _active: ActiveRequest,
}

/// A pending request's circuit breaker slot, dropped when the request gets a connection or fails.
#[derive(Debug)]
#[must_use]
pub struct PendingPermit(Permit);

impl PendingPermit {
    /// Releases the slot because the request was cancelled.
    pub fn cancel(self, cluster: &ClusterState) {
        ClusterStats::inc(&cluster.stats.upstream_rq_cancelled);
        self.0.cancel();
    }
}

/// A connection's circuit breaker slot, held until the connection is closed.
#[derive(Debug)]
#[must_use]
pub struct ConnectionPermit {
    _limit: Permit,
    _host: OpenConnection,
}

/// Decides whether a request is attached to a connection, queued or rejected.
pub fn admit(
    cluster: &ClusterState,
    host: &Arc<Host>,
    priority: Priority,
    pool: PoolView,
) -> Admission {
    if pool.ready {
        return match attach(cluster, host, priority) {
            Some(lease) => Admission::Attach(lease),
            None => Admission::Overflow,
        };
    }
    let Some(pending) = cluster.breaker.try_acquire(priority, Resource::Pending) else {
        ClusterStats::inc(&cluster.stats.upstream_rq_pending_overflow);
        return Admission::Overflow;
    };
    ClusterStats::inc(&cluster.stats.upstream_rq_pending_total);
    let after = PoolView {
        pending: pool.pending + 1,
        ..pool
    };
    Admission::Wait(
        PendingPermit(pending),
        connect(cluster, host, priority, after),
    )
}

/// Counts a request as active on an established connection to `host`. The returned `Lease` holds the request's circuit
/// breaker slot. Returns `None` if the cluster has reached `max_requests`.
#[must_use]
pub fn attach(cluster: &ClusterState, host: &Arc<Host>, priority: Priority) -> Option<Lease> {
    let Some(request) = cluster.breaker.try_acquire(priority, Resource::Requests) else {
        ClusterStats::inc(&cluster.stats.upstream_rq_active_overflow);
        return None;
    };
    ClusterStats::inc(&cluster.stats.upstream_rq_total);
    Some(Lease {
        _request: request,
        _active: ActiveRequest::new(host),
    })
}

/// Returns a permit if the pool should open a connection. A connection is opened if two conditions hold: there are more
/// pending requests than `pool.connecting_capacity`, and the circuit breaker limits allow another connection. A pool
/// without connections may open its first connection regardless of the limits, because its requests would otherwise
/// wait forever.
#[must_use]
pub fn connect(
    cluster: &ClusterState,
    host: &Arc<Host>,
    priority: Priority,
    pool: PoolView,
) -> Option<ConnectionPermit> {
    if pool.pending <= pool.connecting_capacity {
        return None;
    }
    let open = || {
        let per_host = cluster.breaker.max_connections_per_host();
        let host = OpenConnection::new(host, per_host)?;
        let limit = cluster
            .breaker
            .try_acquire(priority, Resource::Connections)?;
        Some(ConnectionPermit {
            _limit: limit,
            _host: host,
        })
    };

    let connection = open().or_else(|| {
        ClusterStats::inc(&cluster.stats.upstream_cx_overflow);
        let has_no_connections =
            pool.connections == 0 || planted::is_enabled(planted::Bug::HalfOpenStampede);
        if !has_no_connections {
            return None;
        }
        Some(ConnectionPermit {
            _limit: cluster
                .breaker
                .force_acquire(priority, Resource::Connections),
            _host: OpenConnection::new(host, None)?,
        })
    })?;
    ClusterStats::inc(&cluster.stats.upstream_cx_total);
    Some(connection)
}
