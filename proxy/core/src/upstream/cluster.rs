//! Runtime state of one cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use rand_core::Rng;
use trireme_sync::lock;

use super::host::Host;
use super::host_set::HostSet;
use super::stats::ClusterStats;
use crate::balance::{LbContext, Subsets};
use crate::circuit_breaker::{CircuitBreaker, Counts};
use crate::config::{Cluster, ClusterKind, Endpoint, Endpoints, Labels, Locality};
use crate::outlier_detection::{Detector, EjectionEvent, Outcome};
use crate::planted;
use crate::time::Nanos;

/// Maximum number of hosts that an Envoy `ORIGINAL_DST` cluster caches, one per destination address. At the limit, idle
/// hosts are evicted. Envoy instead evicts hosts that were not used within its cleanup interval.
const MAX_ORIGINAL_DESTINATIONS: usize = 4096;

/// The runtime state of one upstream cluster. Each configuration or endpoint update creates a new `ClusterState`. The
/// new value takes over the hosts, circuit breaker counts, statistics and outlier detector of the previous one.
#[derive(Debug)]
pub struct ClusterState {
    /// The cluster configuration.
    pub config: Arc<Cluster>,
    /// The circuit breaker.
    pub breaker: CircuitBreaker,
    /// The cluster statistics.
    pub stats: Arc<ClusterStats>,
    /// The hosts, grouped by priority and locality.
    pub members: Arc<HostSet>,
    endpoints: Option<Arc<Endpoints>>,
    balancer: Subsets,
    detector: Option<Arc<Detector>>,
    /// Incremented whenever the health of a host changes.
    generation: Arc<AtomicU64>,
    destinations: Arc<Mutex<BTreeMap<SocketAddr, Arc<Host>>>>,
}

impl ClusterState {
    /// Creates the state for `config` and `endpoints`, reusing as much of `previous` as possible.
    #[must_use]
    pub fn new(
        config: Arc<Cluster>,
        endpoints: Option<Arc<Endpoints>>,
        previous: Option<&ClusterState>,
        now: Nanos,
    ) -> ClusterState {
        let members = match (&endpoints, previous) {
            (Some(endpoints), Some(previous))
                if planted::is_enabled(planted::Bug::StaleEndpointAfterDrain)
                    && previous.members.len()
                        > endpoints.localities.iter().map(|l| l.endpoints.len()).sum() =>
            {
                previous.members.clone()
            }
            (Some(endpoints), _) => Arc::new(HostSet::new(
                endpoints,
                previous.map(|previous| &*previous.members),
                now,
            )),
            // The endpoints are not known yet. Keep the previous hosts, as Envoy does while a cluster is warming.
            (None, Some(previous)) if previous.config.kind == config.kind => {
                previous.members.clone()
            }
            (None, _) => Arc::new(HostSet::default()),
        };

        let generation = previous.map_or_else(Arc::default, |previous| previous.generation.clone());
        let detector = config.outlier.map(|settings| {
            let hosts: Vec<Arc<Host>> = members.iter().cloned().collect();
            match previous.and_then(|previous| previous.detector.as_ref()) {
                Some(detector) if *detector.config() == settings => {
                    detector.set_hosts(hosts);
                    detector.clone()
                }
                _ => Arc::new(Detector::new(settings, hosts, generation.clone(), now)),
            }
        });
        if detector.is_none() {
            // Outlier detection is disabled, so un-eject all hosts now. Without a detector, they would stay ejected
            // forever.
            members.iter().for_each(|host| host.monitor.release());
        }

        let counts: Arc<Counts> =
            previous.map_or_else(Arc::default, |previous| previous.breaker.counts().clone());
        ClusterState {
            breaker: CircuitBreaker::new(config.thresholds, counts),
            stats: previous.map_or_else(Arc::default, |previous| previous.stats.clone()),
            balancer: Subsets::new(&config, members.clone()),
            destinations: previous
                .map_or_else(Arc::default, |previous| previous.destinations.clone()),
            members,
            endpoints,
            detector,
            generation,
            config,
        }
    }

    /// Returns the endpoint assignment from which the hosts were built.
    #[must_use]
    pub fn endpoints(&self) -> Option<&Arc<Endpoints>> {
        self.endpoints.as_ref()
    }

    /// Returns the outlier detector, or `None` if outlier detection is disabled.
    #[must_use]
    pub fn detector(&self) -> Option<&Arc<Detector>> {
        self.detector.as_ref()
    }

    /// Selects a host, or returns `None` if none is available.
    pub fn choose(
        &self,
        context: &LbContext<'_>,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<Arc<Host>> {
        let host = if self.config.kind == ClusterKind::OriginalDst {
            self.destination(context.destination?, now)
        } else {
            self.balancer
                .choose(context, &self.generation, &self.stats, now, rng)
        };
        if host.is_none() {
            ClusterStats::inc(&self.stats.upstream_cx_none_healthy);
        }
        host
    }

    /// Reports a result to the outlier detector. Returns the ejection event if the result caused an ejection.
    pub fn report(
        &self,
        host: &Arc<Host>,
        outcome: Outcome,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<EjectionEvent> {
        self.detector.as_ref()?.report(host, outcome, now, rng)
    }

    /// Returns the host that an `ORIGINAL_DST` cluster uses for the client's original destination `address`. Creates
    /// the host if it is not cached.
    fn destination(&self, address: SocketAddr, now: Nanos) -> Option<Arc<Host>> {
        let address = match self.config.original_dst_port {
            Some(port) => SocketAddr::new(address.ip(), port),
            None => address,
        };
        let mut cache = lock(&self.destinations);
        if let Some(host) = cache.get(&address) {
            return Some(host.clone());
        }
        if cache.len() >= MAX_ORIGINAL_DESTINATIONS {
            cache.retain(|_, host| host.active() > 0 || host.connections() > 0);
        }
        let endpoint = Endpoint::new(address, Arc::new(Labels::default()));
        let host = Arc::new(Host::new(&endpoint, Arc::new(Locality::default()), 0, now)?);
        if cache.len() < MAX_ORIGINAL_DESTINATIONS {
            cache.insert(address, host.clone());
        }
        Some(host)
    }
}
