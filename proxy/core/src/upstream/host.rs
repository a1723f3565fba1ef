//! An upstream host (one endpoint of a cluster). All worker threads share the same `Host`, and so do all versions of
//! the configuration in which the host appears.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};

use crate::config::{Endpoint, EndpointHealth, Labels, Locality};
use crate::outlier_detection::Monitor;
use crate::time::Nanos;

/// One host of a cluster.
#[derive(Debug)]
pub struct Host {
    /// The address of the host.
    pub address: SocketAddr,
    /// The hostname that replaces the request's authority if the route sets Envoy's `auto_host_rewrite`.
    pub hostname: Option<Arc<str>>,
    /// The endpoint labels.
    pub labels: Arc<Labels>,
    /// The locality of the host.
    pub locality: Arc<Locality>,
    /// The priority level of the host.
    pub priority: u32,
    /// When the host was added to the cluster. Slow start ramps up the host's traffic from this time.
    pub created: Nanos,
    /// The outlier detection state.
    pub monitor: Monitor,
    /// Request counters since the host was added.
    pub totals: HostTotals,
    weight: AtomicU32,
    health: AtomicU8,
    removed: AtomicBool,
    active: AtomicU64,
    connections: AtomicU32,
}

/// The request counters of a host.
#[derive(Debug, Default)]
pub struct HostTotals {
    /// Number of requests sent.
    pub requests: AtomicU64,
    /// Number of responses with a status below 500.
    pub successes: AtomicU64,
    /// Number of 5xx responses, resets and connection failures.
    pub errors: AtomicU64,
    /// Number of timeouts.
    pub timeouts: AtomicU64,
}

impl Host {
    /// Creates the host for an endpoint. Returns `None` if the endpoint is an unresolved hostname.
    #[must_use]
    pub fn new(
        endpoint: &Endpoint,
        locality: Arc<Locality>,
        priority: u32,
        created: Nanos,
    ) -> Option<Host> {
        Some(Host {
            address: endpoint.address.socket()?,
            hostname: endpoint.hostname.clone(),
            labels: endpoint.labels.clone(),
            locality,
            priority,
            created,
            monitor: Monitor::default(),
            totals: HostTotals::default(),
            weight: AtomicU32::new(endpoint.weight.max(1)),
            health: AtomicU8::new(endpoint.health as u8),
            removed: AtomicBool::new(false),
            active: AtomicU64::new(0),
            connections: AtomicU32::new(0),
        })
    }

    /// Returns the load balancing weight, which is at least 1.
    #[must_use]
    pub fn weight(&self) -> u32 {
        self.weight.load(Ordering::Relaxed)
    }

    /// Returns the number of active requests.
    #[must_use]
    pub fn active(&self) -> u64 {
        self.active.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that are open or being opened.
    #[must_use]
    pub fn connections(&self) -> u32 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns true if outlier detection has ejected the host.
    #[must_use]
    pub fn is_ejected(&self) -> bool {
        self.monitor.is_ejected()
    }

    /// Returns true if the host was removed from the configuration. Active requests to the host may finish, but no new
    /// requests may start.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Returns the health status that the control plane reported.
    #[must_use]
    pub fn configured_health(&self) -> EndpointHealth {
        match self.health.load(Ordering::Relaxed) {
            1 => EndpointHealth::Degraded,
            2 => EndpointHealth::Unhealthy,
            3 => EndpointHealth::Draining,
            4 => EndpointHealth::Timeout,
            _ => EndpointHealth::Healthy,
        }
    }

    /// Returns true if the host is healthy and not ejected.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        !self.is_ejected() && self.configured_health() == EndpointHealth::Healthy
    }

    /// Returns true if the host is degraded and not ejected.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        !self.is_ejected() && self.configured_health() == EndpointHealth::Degraded
    }

    /// Updates the weight and health, which can change without replacing the host.
    pub(super) fn refresh(&self, endpoint: &Endpoint) {
        self.weight.store(endpoint.weight.max(1), Ordering::Relaxed);
        self.health.store(endpoint.health as u8, Ordering::Relaxed);
    }

    /// Returns true if `endpoint` has the same priority, locality, hostname and labels as this host, so that the host
    /// can be reused. Weight and health may differ.
    pub(super) fn matches_endpoint(
        &self,
        endpoint: &Endpoint,
        locality: &Locality,
        priority: u32,
    ) -> bool {
        self.priority == priority
            && *self.locality == *locality
            && self.hostname == endpoint.hostname
            && *self.labels == *endpoint.labels
    }

    pub(super) fn mark_removed(&self) {
        self.removed.store(true, Ordering::Relaxed);
    }
}

/// A guard that counts as one active request to a host until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct ActiveRequest(Arc<Host>);

impl ActiveRequest {
    /// Registers an active request to `host`.
    pub fn new(host: &Arc<Host>) -> ActiveRequest {
        host.active.fetch_add(1, Ordering::Relaxed);
        host.totals.requests.fetch_add(1, Ordering::Relaxed);
        ActiveRequest(host.clone())
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A guard that counts as one connection to a host until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct OpenConnection(Arc<Host>);

impl OpenConnection {
    /// Registers a connection to `host`. Returns `None` if the host already has `max` connections.
    pub fn new(host: &Arc<Host>, max: Option<u32>) -> Option<OpenConnection> {
        host.connections
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |current| {
                max.is_none_or(|max| current < max)
                    .then(|| current.saturating_add(1))
            })
            .ok()?;
        Some(OpenConnection(host.clone()))
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
