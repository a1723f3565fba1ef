//! One cluster as it runs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use rand_core::RngCore;

use super::host::Host;
use super::host_set::HostSet;
use super::stats::ClusterStats;
use crate::balance::{LbContext, Subsets};
use crate::circuit_breaker::{CircuitBreaker, Counts};
use crate::config::{Cluster, ClusterKind, Endpoint, Endpoints, Labels, Locality};
use crate::outlier_detection::{Detector, EjectionEvent, Outcome};
use crate::planted;
use crate::time::Nanos;

/// Hosts by original destination that a cluster remembers; past this, those without requests
/// are forgotten first (Envoy forgets those not used within its clean-up interval).
const MAX_ORIGINAL_DESTINATIONS: usize = 4096;

/// One cluster as it runs. A new version of its configuration or endpoints makes a new state that
/// shares hosts, counts, statistics and detector with the one before.
#[derive(Debug)]
pub struct ClusterState {
    /// The configuration.
    pub config: Arc<Cluster>,
    /// The limits.
    pub breaker: CircuitBreaker,
    /// Counters.
    pub stats: Arc<ClusterStats>,
    /// Hosts by priority and place.
    pub members: Arc<HostSet>,
    endpoints: Option<Arc<Endpoints>>,
    balancer: Subsets,
    detector: Option<Arc<Detector>>,
    /// Rises with every change of a host's health.
    generation: Arc<AtomicU64>,
    destinations: Arc<Mutex<BTreeMap<SocketAddr, Arc<Host>>>>,
}

impl ClusterState {
    /// The state of `config` with `endpoints`, taking over what it can from `before`.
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
            // Endpoints not (yet) known: what was known goes on, as in Envoy until a new
            // cluster is warm.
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
            // Nobody would ever bring them back.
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

    /// The configured endpoints that it runs with.
    #[must_use]
    pub fn endpoints(&self) -> Option<&Arc<Endpoints>> {
        self.endpoints.as_ref()
    }

    /// The outlier detector; none where detection is off.
    #[must_use]
    pub fn detector(&self) -> Option<&Arc<Detector>> {
        self.detector.as_ref()
    }

    /// Chooses a host; none where there is none to choose.
    pub fn choose(
        &self,
        context: &LbContext<'_>,
        now: Nanos,
        rng: &mut dyn RngCore,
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

    /// Tells the detector what happened; what it did.
    pub fn report(
        &self,
        host: &Arc<Host>,
        outcome: Outcome,
        now: Nanos,
        rng: &mut dyn RngCore,
    ) -> Option<EjectionEvent> {
        self.detector.as_ref()?.report(host, outcome, now, rng)
    }

    /// The host of a connection's original destination, made where it is new.
    fn destination(&self, address: SocketAddr, now: Nanos) -> Option<Arc<Host>> {
        let address = match self.config.original_dst_port {
            Some(port) => SocketAddr::new(address.ip(), port),
            None => address,
        };
        let mut cache = self
            .destinations
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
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
